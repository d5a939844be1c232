//! Encodes `--flag VALUE` and `NEW instead of OLD` in the hint of an `ApiError`, from which netctl builds a command.

use std::fmt::Display;

use super::HintLine;

const INSTEAD_OF: &str = " instead of ";

/// Encodes a [`HintLine::Substitution`].
pub fn encode_substitution(new: &dyn Display, old: &dyn Display) -> String {
    format!("{new}{INSTEAD_OF}{old}")
}

/// Classifies a line of a hint. Advice can look like a flag or a substitution, so the caller must check that the
/// result fits the user's command.
pub fn decode_hint_line(line: &str) -> HintLine<'_> {
    if let Some((new, old)) = line.split_once(INSTEAD_OF) {
        return HintLine::Substitution { new, old };
    }
    if !line.starts_with("--") {
        return HintLine::Text;
    }

    match line.split_once(' ') {
        None => HintLine::Flag {
            name: line,
            value: None,
        },
        Some((_, rest)) if rest.trim().contains(' ') => HintLine::Text,
        Some((name, value)) => HintLine::Flag {
            name,
            value: Some(value),
        },
    }
}
