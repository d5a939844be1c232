//! Splits a command into words. Unlike in POSIX, a backslash in double quotes escapes any character.
//!
//! Docker's client reads `"a\.b"` as `a.b`. The crate `shlex` follows POSIX, and would keep the backslash.

use crate::error::{Result, refuse};

/// Splits a `command` or `entrypoint` that is given as a string. Handles quotes, escapes and comments, and
/// expands nothing.
pub(crate) fn split(line: &str) -> Result<Vec<String>> {
    let mut words = Vec::new();
    // `None` between words. An empty word comes from a pair of quotes.
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = line.chars();

    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(open), _) if open == c => quote = None,
            (None | Some('"'), '\\') => match chars.next() {
                Some(escaped) => word.get_or_insert_default().push(escaped),
                None => refuse!("EOF found after escape character"),
            },
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => {
                let (_comment, rest) = chars.as_str().split_once('\n').unwrap_or_default();
                chars = rest.chars();
            }
            _ => word.get_or_insert_default().push(c),
        }
    }

    if quote.is_some() {
        refuse!("EOF found when expecting closing quote");
    }
    words.extend(word);
    Ok(words)
}
