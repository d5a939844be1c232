//! Reads the files of `--env-file`, by Docker's rules.

use std::{io, path::Path};

use model::{ApiError, Code, text};

use crate::{input, output::stderr};

/// Why a file of variables is refused. It quotes no line, since that may hold a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadEnvFile {
    #[error("line {0} starts with export, but no shell reads this file")]
    Export(usize),
    #[error("the name in line {0} is empty or has a blank")]
    Name(usize),
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

/// Returns a file's variables in order. Prints a note for each value that a shell would read differently.
pub(super) fn read(path: &Path) -> Result<Vec<(String, String)>, ApiError> {
    let text = input::read_text(path).map_err(BadEnvFile::from);
    let variables = text.and_then(|text| parse(&text, |name| std::env::var(name).ok()));
    for (name, value) in variables.iter().flatten() {
        if let Some(part) = part_a_shell_would_strip(value) {
            stderr(&format!(
                "note: {name} in {} keeps its {part}, as with Docker\n",
                path.display()
            ));
        }
    }

    variables.map_err(|why| {
        let message = format!("cannot read --env-file {}: {why}", path.display());
        ApiError::new(
            Code::Invalid,
            message,
            "give a text file with one NAME=VALUE on each line",
        )
    })
}

/// The part of a value that a shell would have removed.
fn part_a_shell_would_strip(value: &str) -> Option<&'static str> {
    if value.trim() != value {
        Some("outer blanks")
    } else if text::unquoted(value) != value {
        Some("quotes")
    } else if value.contains(" #") {
        Some("# and the text after it")
    } else {
        None
    }
}

/// Parses lines of `NAME=VALUE`. A bare `NAME` gets its value from `inherited`, or is skipped.
///
/// Values are literal, with their quotes and blanks.
pub(crate) fn parse(
    text: &str,
    inherited: impl Fn(&str) -> Option<String>,
) -> Result<Vec<(String, String)>, BadEnvFile> {
    let mut variables = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        // Concatenated files have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}').trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (line.trim_end(), inherited(line.trim_end())),
        };
        if name.starts_with("export ") {
            return Err(BadEnvFile::Export(number));
        }
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(BadEnvFile::Name(number));
        }
        variables.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_mean_what_they_mean_to_docker() {
        let text = "# note\n\n  A=\"x\" # y\nB=\nSET\nUNSET\nC=a=b";
        let found = parse(text, |name| (name == "SET").then(|| "1".into())).unwrap();
        let found: Vec<String> = found.iter().map(|(k, v)| format!("{k}:{v}")).collect();
        assert_eq!(found, ["A:\"x\" # y", "B:", "SET:1", "C:a=b"]);
        assert_eq!(
            ["a ", "'a'", "a # b", "a#b c"].map(|v| part_a_shell_would_strip(v).is_some()),
            [true, true, true, false]
        );
        for line in ["=hidden", "A = hidden", "export A=hidden", "A: hidden"] {
            let why = parse(&format!("B=1\n{line}"), |_| None).unwrap_err().to_string();
            assert!(why.contains("line 2") && !why.contains("hidden"), "{why}");
        }
    }
}
