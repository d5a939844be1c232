//! Decodes UTF-8, or UTF-16 with a byte order mark.

use crate::error::{Error, Result, refuse};

/// Decodes a file into text with `\n` as its only line ending. Refuses control characters other than tabs.
/// Each error begins with `source`.
pub(crate) fn decode(bytes: &[u8], source: &str) -> Result<String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes, source)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes, source)?,
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => decode_utf8(rest, source)?,
    };
    let text = text.replace("\r\n", "\n").replace(['\r', '\u{85}'], "\n");

    let is_control = |c: char| c.is_control() && c != '\t';
    if let Some(index) = text.lines().position(|line| line.contains(is_control)) {
        refuse!(
            "{source}: line {}: control characters are not allowed; save the file as plain UTF-8",
            index + 1
        );
    }
    Ok(text)
}

fn decode_utf8(bytes: &[u8], source: &str) -> Result<String> {
    String::from_utf8(bytes.to_vec()).map_err(|error| {
        let valid = &bytes[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        Error::new(format!("{source}: line {line}: invalid UTF-8; save the file as UTF-8"))
    })
}

fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16, source: &str) -> Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    match char::decode_utf16(pairs.iter().copied().map(to_code_unit)).collect() {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => refuse!("{source}: incomplete UTF-16 character"),
    }
}
