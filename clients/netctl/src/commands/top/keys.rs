//! Turns a terminal's bytes into keys.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Quit,
    Suspend,
    Sort,
    Backends,
    Pause,
    Lines(isize),
    Pages(isize),
}

/// Skips unknown keys.
pub(crate) fn parse(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while !bytes.is_empty() {
        let length = match bytes {
            // ECMA-48, 5.4: a control sequence ends with a byte from `@` on.
            [0x1b, b'[' | b'O', rest @ ..] => rest.iter().position(|b| *b >= b'@').map_or(bytes.len(), |at| at + 3),
            _ => 1,
        };
        let (sequence, rest) = bytes.split_at(length);
        keys.extend(key(sequence));
        bytes = rest;
    }
    keys
}

fn key(sequence: &[u8]) -> Option<Key> {
    Some(match sequence {
        b"q" | b"\x03" | b"\x04" => Key::Quit,
        b"\x1a" => Key::Suspend,
        b"s" => Key::Sort,
        b"b" => Key::Backends,
        b"p" => Key::Pause,
        b"k" | b"\x1b[A" | b"\x1bOA" => Key::Lines(-1),
        b"j" | b"\x1b[B" | b"\x1bOB" => Key::Lines(1),
        b"\x1b[5~" => Key::Pages(-1),
        b" " | b"\x1b[6~" => Key::Pages(1),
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
