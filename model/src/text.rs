//! Decodes text files as editors save them: UTF-8 or UTF-16, with or without a byte order mark, with any line ends.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// Reason why bytes are not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// Line with bytes of another encoding.
    #[error("line {0} is not UTF-8: save the file as UTF-8")]
    Encoding(usize),
    /// UTF-16 that is cut off or has a lone surrogate.
    #[error("its UTF-16 is damaged: save the file as UTF-8")]
    Utf16,
    #[error("it is not text: it has zero bytes; if it is UTF-16, save the file as UTF-8")]
    Binary,
}

/// Text of a file without its byte order mark. All line ends become `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    decode_verbatim(bytes).map(|text| unify_line_ends(&text))
}

/// Like [`decode`], but keeps the line ends.
pub fn decode_verbatim(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if is_malformed && encoding != UTF_8 {
        return Err(NotText::Utf16);
    }
    if text.contains('\0') {
        return Err(NotText::Binary);
    }
    if is_malformed {
        let valid = bytes.iter().take(Encoding::utf8_valid_up_to(bytes));
        return Err(NotText::Encoding(valid.filter(|byte| **byte == b'\n').count() + 1));
    }
    Ok(text)
}

/// Whether `bytes` begin with a byte order mark of UTF-16.
pub fn is_utf16(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some_and(|(encoding, _)| encoding != UTF_8)
}

fn unify_line_ends(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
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
        assert_eq!(decode(b"\xef\xbb\xbf\xef\xbf\xbd\n\n\xfc"), Err(NotText::Encoding(3)));
        assert_eq!(decode(b"\xfe\xff\xd8\0\0a"), Err(NotText::Utf16));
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
