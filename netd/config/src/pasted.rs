//! Repairs TOML that was pasted from a web page or a word processor.
//!
//! Such text often has typographic quotes, non-breaking spaces and invisible characters. The configuration's
//! loader tries this repair only after the file has failed to parse.

/// The lexical context of a character.
#[derive(Clone, Copy)]
enum State {
    /// Outside strings and comments.
    Syntax,
    Comment,
    /// In a string that any of these quotes closes.
    Quoted(&'static [char]),
    /// After a backslash in a basic string.
    Escape,
}

// The quotes that close each kind of string. The last of each list is the ASCII one, which replaces the others.
const BASIC: &[char] = &['"'];
const LITERAL: &[char] = &['\''];
const CURLY_DOUBLE: &[char] = &['“', '”', '„', '«', '»', '"'];
const CURLY_SINGLE: &[char] = &['‘', '’', '‚', '\''];

/// The soft hyphen, zero-width characters, direction marks and the byte order mark.
const INVISIBLE: [char; 8] = [
    '\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}',
];

/// Replaces quotes and spaces with ASCII where TOML requires that. Strings' contents and line numbers are kept.
pub(crate) fn normalize(text: &str) -> String {
    let mut state = State::Syntax;
    let mut output = String::new();
    for c in text.chars() {
        if let Some((next_state, replacement)) = advance(state, c) {
            state = next_state;
            output.push(replacement);
        }
    }
    output
}

/// Returns the state after `c` and the character to write for it, or `None` to drop it.
fn advance(state: State, c: char) -> Option<(State, char)> {
    Some(match state {
        State::Syntax => match c {
            '#' => (State::Comment, c),
            '"' => (State::Quoted(BASIC), c),
            '\'' => (State::Quoted(LITERAL), c),
            _ if CURLY_DOUBLE.contains(&c) => (State::Quoted(CURLY_DOUBLE), '"'),
            _ if CURLY_SINGLE.contains(&c) => (State::Quoted(CURLY_SINGLE), '\''),
            _ if INVISIBLE.contains(&c) => return None,
            _ if c.is_whitespace() && !c.is_ascii() => (state, ' '),
            _ => (state, c),
        },
        State::Comment if c == '\n' => (State::Syntax, c),
        State::Quoted(ends) if ends.contains(&c) => (State::Syntax, *ends.last()?),
        State::Quoted(BASIC) if c == '\\' => (State::Escape, c),
        State::Escape => (State::Quoted(BASIC), c),
        State::Comment | State::Quoted(_) => (state, c),
    })
}
