//! Decodes UTF-8, or UTF-16 with a byte order mark.

use crate::error::{Error, Result, refuse};

/// Decodes a file into text with `\n` as its only line ending. Refuses control characters other than tabs.
/// Each error begins with `source`.
pub(crate) fn decode(bytes: &[u8], source: &str) -> Result<String> {
    let text = model::text::decode(bytes).map_err(|error| Error::new(format!("{source}: {error}")))?;
    let text = text.replace('\u{85}', "\n");

    let is_control = |c: char| c.is_control() && c != '\t';
    if let Some(index) = text.lines().position(|line| line.contains(is_control)) {
        refuse!(
            "{source}: line {}: control characters are not allowed; save the file as plain UTF-8",
            index + 1
        );
    }
    Ok(text)
}
