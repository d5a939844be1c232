//! Decodes text files as editors save them: UTF-8 or UTF-16, with or without a byte order mark, with any line ends.

/// Reason why bytes are not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// Line with bytes of another encoding.
    #[error("line {0} is not UTF-8: save the file as UTF-8")]
    Encoding(usize),
    /// UTF-16 that is cut off or has a lone surrogate.
    #[error("its UTF-16 is damaged: save the file as UTF-8")]
    Utf16,
    #[error("it is not text: it has zero bytes")]
    Binary,
}

/// Text of a file without its byte order mark. All line ends become `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    if text.contains('\0') {
        return Err(NotText::Binary);
    }
    Ok(match text.contains('\r') {
        true => text.replace("\r\n", "\n").replace('\r', "\n"),
        false => text,
    })
}

fn utf8(bytes: &[u8]) -> Result<String, NotText> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|e| {
        let before = bytes.get(..e.valid_up_to()).unwrap_or_default();
        match bytes.contains(&0) {
            true => NotText::Binary,
            false => NotText::Encoding(before.iter().filter(|b| **b == b'\n').count() + 1),
        }
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, NotText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().map(|p| unit(*p))).collect();
    text.ok().filter(|_| rest.is_empty()).ok_or(NotText::Utf16)
}

/// Removes whitespace and quotes around a value.
pub fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(text).trim()
}

/// Like [`decode`], but bytes that are not UTF-8, as in a comment in Latin-1, become U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, NotText> {
    match decode(bytes) {
        Err(NotText::Encoding(_)) => decode(String::from_utf8_lossy(bytes).as_bytes()),
        decoded => decoded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let text = "# Müller's hosts\n10.0.0.1\n";
        let windows = text.replace('\n', "\r\n");
        let units = |order: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(order).collect::<Vec<u8>>();
        for saved in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", windows.as_bytes()].concat(),
            text.replace('\n', "\r").into_bytes(),
            [b"\xff\xfe".to_vec(), units(u16::to_le_bytes)].concat(),
            [b"\xfe\xff".to_vec(), units(u16::to_be_bytes)].concat(),
        ] {
            assert_eq!(decode(&saved).unwrap(), text, "{saved:?}");
        }
    }

    #[test]
    fn what_is_no_text_is_named() {
        assert_eq!(decode(b"a\nM\xfcller"), Err(NotText::Encoding(2)));
        assert_eq!(decode(b"\x7fELF\x02\x01\x01\0\0\xff"), Err(NotText::Binary));
        assert_eq!(decode(b"a\0b"), Err(NotText::Binary));
        assert_eq!(decode(b"\xff\xfea"), Err(NotText::Utf16));
    }

    #[test]
    fn quotes_go_in_pairs() {
        for (text, want) in [
            (" \"a b\" ", "a b"),
            ("'a'", "a"),
            ("\"a'", "\"a'"),
            ("\"", "\""),
            ("a", "a"),
        ] {
            assert_eq!(unquoted(text), want);
        }
    }
}
