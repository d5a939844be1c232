//! Decodes text files as editors save them.

pub use released_model::text::*;

/// Like [`decode`], but bytes that are not UTF-8, as in a comment in Latin-1, become U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, NotText> {
    match decode(bytes) {
        Err(NotText::Encoding(_)) => decode(String::from_utf8_lossy(bytes).as_bytes()),
        decoded => decoded,
    }
}
