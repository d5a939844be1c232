//! Adds white space that YAML requires and Docker's parser does not, such as the indentation of a closing `]`.
//!
//! Files that Docker accepts must load here too. So after a syntax error, the reader calls [`repair`] and
//! parses the result again.

use yaml_rust2::ScanError;

/// Deeper than any key of a stack file. Indentation has no meaning inside brackets and quotes.
const INDENT: usize = 64;

/// Returns the text without this error, or `None` if Docker refuses it too. Line numbers stay the same.
pub(super) fn repair(text: &str, error: &ScanError) -> Option<String> {
    let lines_before = text.split_inclusive('\n').take(error.marker().line().checked_sub(1)?);
    let line_start: usize = lines_before.map(str::len).sum();
    let (column, _) = text[line_start..].char_indices().nth(error.marker().col())?;
    let (before, after) = text.split_at(line_start + column);

    let indent = " ".repeat(INDENT);
    // `ScanError` has no kinds, only a message.
    match error.info() {
        "invalid indentation"
        | "invalid indentation in flow construct"
        | "comments must be separated from other tokens by whitespace"
        | "':' must be followed by a valid YAML whitespace" => Some(format!("{before}{indent}{after}")),
        "invalid indentation in quoted scalar" => {
            let (quoted, rest) = after.split_at(find_closing_quote(after)?);
            let indented = quoted.replace('\n', &format!("\n{indent}"));
            (indented != quoted).then(|| format!("{before}{indented}{rest}"))
        }
        _ => None,
    }
}

/// Returns the offset of the quote that closes the one with which `text` begins.
fn find_closing_quote(text: &str) -> Option<usize> {
    let mut chars = text.char_indices();
    let (_, quote) = chars.next()?;
    let escape = if quote == '"' { "\\" } else { "''" };
    loop {
        let (offset, c) = chars.next()?;
        if text[offset..].starts_with(escape) {
            chars.next();
        } else if c == quote {
            return Some(offset);
        }
    }
}
