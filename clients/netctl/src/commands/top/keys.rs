//! Decodes the bytes that a terminal in raw mode sends into the commands of `netctl top`.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Quit,
    Suspend,
    /// Sort by the next column.
    Sort,
    /// Show or hide the backends.
    Backends,
    Pause,
    /// Scroll down by this many lines, or up if it is negative.
    Lines(isize),
    Pages(isize),
}

/// Decodes the input of one read, and skips unknown keys.
pub(crate) fn parse(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while !bytes.is_empty() {
        let length = match bytes {
            // ECMA-48, 5.4: a control sequence ends with a byte from `@` on.
            [b'\x1b', b'[' | b'O', rest @ ..] => match rest.iter().position(|byte| *byte >= b'@') {
                Some(last) => b"\x1b[".len() + last + 1,
                None => bytes.len(),
            },
            _ => 1,
        };
        let (sequence, rest) = bytes.split_at(length);
        keys.extend(decode_key(sequence));
        bytes = rest;
    }
    keys
}

fn decode_key(sequence: &[u8]) -> Option<Key> {
    Some(match sequence {
        // Ctrl-C, Ctrl-D and Ctrl-Z arrive as plain bytes.
        b"q" | b"\x03" | b"\x04" => Key::Quit,
        b"\x1a" => Key::Suspend,
        b"s" => Key::Sort,
        b"b" => Key::Backends,
        b"p" => Key::Pause,
        // Up and Down.
        b"k" | b"\x1b[A" | b"\x1bOA" => Key::Lines(-1),
        b"j" | b"\x1b[B" | b"\x1bOB" => Key::Lines(1),
        // Page Up and Page Down.
        b"\x1b[5~" => Key::Pages(-1),
        b" " | b"\x1b[6~" => Key::Pages(1),
        // Home and End.
        b"g" | b"\x1b[H" | b"\x1bOH" | b"\x1b[1~" => Key::Lines(isize::MIN),
        b"G" | b"\x1b[F" | b"\x1bOF" | b"\x1b[4~" => Key::Lines(isize::MAX),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_unknown_sequence_is_no_key() {
        assert_eq!(
            parse(b"\x1b[B\x1bOq\x1b[6~s\x1b[1"),
            [Key::Lines(1), Key::Pages(1), Key::Sort]
        );
    }
}
