//! Reads a secret that holds environment variables, such as the credentials of a DNS provider.
//!
//! People write such files for a shell, for Compose or for Docker, or paste them from lego's manual. This reader
//! accepts all of these, and refuses a line that they would read in different ways. No error quotes the file.
//!
//! The crate `dotenvy` does not fit: it expands `$NAME` from the daemon's own environment, and its errors quote lines.

use std::collections::BTreeMap;

use model::text::{NotText, decode_lossy};

/// The variables of a file, by name. Of two assignments to one name, the later counts.
pub type Variables = BTreeMap<String, String>;

/// Why a file cannot be read. The text completes the sentence "the secret NAME ...". Lines count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EnvFileError {
    #[error("cannot be read: {0}")]
    NotText(#[from] NotText),
    #[error("sets no variable")]
    Empty,
    #[error("has no NAME=VALUE in line {0}")]
    NoAssignment(usize),
    #[error("opens a quote in line {0} that it never closes")]
    UnclosedQuote(usize),
    #[error("has more than one value in line {0}")]
    SecondValue(usize),
    #[error("has ${{ or $( in line {0}, which netd does not expand: write the value itself, in single quotes")]
    Expansion(usize),
    #[error("has typographic quotes in line {0}: replace them by plain ones")]
    TypographicQuotes(usize),
}

/// Parses lines of `NAME=VALUE`, with optional `export`, quotes and comments.
pub fn parse(bytes: &[u8]) -> Result<Variables, EnvFileError> {
    let text = decode_lossy(bytes)?;
    let mut lines = (1..).zip(text.lines());
    let mut variables = Variables::new();

    while let Some((number, line)) = lines.next() {
        // Concatenated files have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}').trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, rest) = split_assignment(line).ok_or(EnvFileError::NoAssignment(number))?;
        let value = match rest.trim_start().chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let following = lines.by_ref().map(|(_, line)| line);
                read_quoted(quote, &rest.trim_start()[1..], following, number)?
            }
            Some('“' | '„' | '‘' | '”') => return Err(EnvFileError::TypographicQuotes(number)),
            _ => read_unquoted(rest, number)?,
        };
        if value.contains(char::REPLACEMENT_CHARACTER) {
            return Err(NotText::Encoding(number).into());
        }
        variables.insert(name.to_owned(), value);
    }

    if variables.is_empty() {
        return Err(EnvFileError::Empty);
    }
    Ok(variables)
}

/// Returns the variable's name, and all that follows its `=`.
fn split_assignment(line: &str) -> Option<(&str, &str)> {
    let (left, rest) = line.split_once('=')?;
    let name = match Vec::from_iter(left.split_whitespace())[..] {
        [name] | ["export", name] => name,
        _ => return None,
    };
    is_variable_name(name).then_some((name, rest))
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Reads a value that ends with its line, or at a `#` after a blank.
fn read_unquoted(text: &str, number: usize) -> Result<String, EnvFileError> {
    let comment_at = text
        .match_indices('#')
        .map(|(at, _)| at)
        .find(|at| text[..*at].ends_with(char::is_whitespace));
    let value = text[..comment_at.unwrap_or(text.len())].trim();
    // The examples in lego's manual continue each line with a backslash.
    let value = value.strip_suffix(" \\").unwrap_or(value).trim_end();

    // A shell reads `A=1 B=2` as two variables, and Docker as one.
    let mut later_words = value.split_whitespace().skip(1);
    if later_words.any(|word| split_assignment(word).is_some()) {
        return Err(EnvFileError::SecondValue(number));
    }
    if value.contains("${") || value.contains("$(") {
        return Err(EnvFileError::Expansion(number));
    }
    Ok(value.to_owned())
}

/// Reads a value up to its closing `quote`, which may be in one of the `following` lines.
///
/// As in a shell, a backslash within double quotes escapes only `"`, `\`, `$` and `` ` ``.
fn read_quoted<'a>(
    quote: char,
    first_line: &'a str,
    following: impl Iterator<Item = &'a str>,
    number: usize,
) -> Result<String, EnvFileError> {
    let mut value = String::new();
    for line in [first_line].into_iter().chain(following) {
        let mut chars = line.chars();
        while let Some(c) = chars.next() {
            let rest = chars.as_str();
            match c {
                _ if c == quote => {
                    let rest = rest.trim();
                    if matches!(rest, "" | "\\" | ";") || rest.starts_with('#') {
                        return Ok(value);
                    }
                    return Err(EnvFileError::SecondValue(number));
                }
                '\\' if quote == '"' && rest.starts_with(['"', '\\', '$', '`']) => value.extend(chars.next()),
                '$' if quote == '"' && rest.starts_with(['{', '(']) => return Err(EnvFileError::Expansion(number)),
                _ => value.push(c),
            }
        }
        value.push('\n');
    }
    Err(EnvFileError::UnclosedQuote(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_read_as_people_write_it() {
        let files: [(&[u8], &str); 14] = [
            (b"A=x/y==", "x/y=="),
            (b"\xef\xbb\xbf# note\r\n\r\n  export A = x \r\n", "x"),
            (b"# M\xfcller's\nA=x # f\xfcr uns", "x"),
            (b"A=x#y", "x#y"),
            (b"A= # nothing", ""),
            (b"A=pa$$word", "pa$$word"),
            (b"A=two words", "two words"),
            (b"A=x \\\n", "x"),
            (b"A=\"x\" \\\n", "x"),
            (b"A='${x} # \\' # note", "${x} # \\"),
            (br#"A="say \"\$\n\"""#, r#"say "$\n""#),
            (b"A='{\n \"k\": 1\n}'", "{\n \"k\": 1\n}"),
            (b"A=old\nA=new", "new"),
            (b"\xff\xfeA\0=\0x\0", "x"),
        ];
        for (file, value) in files {
            let wanted = Variables::from([("A".to_owned(), value.to_owned())]);
            assert_eq!(parse(file), Ok(wanted), "{}", String::from_utf8_lossy(file));
        }
    }

    #[test]
    fn a_doubtful_line_is_refused_by_its_number() {
        for (line, error) in [
            ("just-a-token", EnvFileError::NoAssignment(2)),
            ("A: x", EnvFileError::NoAssignment(2)),
            ("A;touch x=1", EnvFileError::NoAssignment(2)),
            ("A='x\nC=1", EnvFileError::UnclosedQuote(2)),
            ("A=1 C=2", EnvFileError::SecondValue(2)),
            ("A='1' C=2", EnvFileError::SecondValue(2)),
            ("A=${TOKEN}", EnvFileError::Expansion(2)),
            ("A=\"$(cat token)\"", EnvFileError::Expansion(2)),
            ("A=“x”", EnvFileError::TypographicQuotes(2)),
        ] {
            assert_eq!(parse(format!("B=1\n{line}").as_bytes()), Err(error), "{line}");
        }
        assert_eq!(parse(b"A=M\xfcller"), Err(NotText::Encoding(1).into()));
        assert_eq!(parse(b"# nothing\n"), Err(EnvFileError::Empty));
    }
}
