//! Makes text from elsewhere safe to show in a terminal or a log.
//!
//! Commands, labels and the output of tasks end up in netd's messages. A control character in them could move the
//! cursor or retitle a window, and a line break could forge a line of netd's own.
//!
//! The escapes have JSON's form, such as `\n` and `\u001b`, so escaping a JSON document does not change its value.
//! Backslashes stay as they are, so escaping twice equals escaping once.

use std::borrow::Cow;

/// Escapes all control characters except tabs, so that the text stays on one line.
pub fn line(text: &str) -> Cow<'_, str> {
    escape_where(text, is_unsafe)
}

/// Like [`line`], but keeps the line feeds.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape_where(text, |character| character != '\n' && is_unsafe(character))
}

/// Like [`lines`], but keeps each colour sequence (SGR of ECMA-48) whose parameters pass `is_allowed`.
///
/// The parameters of `ESC [ 1 ; 31 m` are `1;31`.
pub fn lines_with_colors(text: &str, is_allowed: impl Fn(&str) -> bool) -> String {
    const INTRODUCER: &str = "\x1b[";

    let mut parts = text.split(INTRODUCER);
    let mut escaped = lines(parts.next().unwrap_or_default()).into_owned();
    for part in parts {
        let is_color = part.split_once('m').is_some_and(|(parameters, _)| {
            parameters.bytes().all(|byte| byte.is_ascii_digit() || byte == b';') && is_allowed(parameters)
        });
        if is_color {
            escaped.push_str(INTRODUCER);
        } else {
            escaped.push_str(&lines(INTRODUCER));
        }
        escaped.push_str(&lines(part));
    }
    escaped
}

/// Whether a terminal may act on the character instead of showing it.
pub(crate) fn is_unsafe(character: char) -> bool {
    // Unicode's line separators, and the controls that reverse the direction of the text after them (UAX #9).
    let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    changes_layout || (character.is_control() && character != '\t')
}

fn escape_where(text: &str, must_escape: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&must_escape) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !must_escape(character) => escaped.push(character),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_left_that_a_terminal_acts_on() {
        for (text, shown) in [
            ("größer\tC:\\new", "größer\tC:\\new"),
            ("a\x1b[2J\r\nerror: b", r"a\u001b[2J\r\nerror: b"),
            ("\u{9b}2J\x7f\x07", r"\u009b2J\u007f\u0007"),
            ("\u{202e}gpj.exe", r"\u202egpj.exe"),
        ] {
            assert_eq!(line(text), shown);
            assert_eq!(line(shown), shown, "a second escape changes nothing");
        }
        assert_eq!(lines("a\x08\nb\n"), "a\\u0008\nb\n");
    }

    #[test]
    fn only_allowed_colors_pass() {
        for (text, shown) in [
            ("\x1b[31mred\x1b[0m\n", "\x1b[31mred\x1b[0m\n"),
            ("\x1b[8mhidden", r"\u001b[8mhidden"),
            ("\x1b[2Jmore", r"\u001b[2Jmore"),
            ("\x1b]0;title\x07\x1b[", r"\u001b]0;title\u0007\u001b["),
        ] {
            assert_eq!(lines_with_colors(text, |parameters| parameters != "8"), shown);
        }
    }
}
