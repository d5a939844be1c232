//! Repairs TOML that was pasted from a web page or a word processor.

/// The part of the text that a character belongs to.
#[derive(Clone, Copy)]
enum Within {
    Syntax,
    Comment,
    /// Up to one of these.
    Text(&'static [char]),
    Escape,
}

const BASIC: &[char] = &['"'];
const LITERAL: &[char] = &['\''];
const CURLY_DOUBLE: &[char] = &['“', '”', '„', '«', '»', '"'];
const CURLY_SINGLE: &[char] = &['‘', '’', '‚', '\''];
const INVISIBLE: [char; 8] = [
    '\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}',
];

/// Makes blanks and quotes plain where TOML allows no others. The contents of strings stay, and so do the lines' numbers.
pub(crate) fn plain(text: &str) -> String {
    let mut within = Within::Syntax;
    let repair = |c: char| {
        let (next, out) = match within {
            Within::Syntax => match c {
                '#' => (Within::Comment, c),
                '"' => (Within::Text(BASIC), c),
                '\'' => (Within::Text(LITERAL), c),
                _ if CURLY_DOUBLE.contains(&c) => (Within::Text(CURLY_DOUBLE), '"'),
                _ if CURLY_SINGLE.contains(&c) => (Within::Text(CURLY_SINGLE), '\''),
                _ if INVISIBLE.contains(&c) => return None,
                _ if c.is_whitespace() && !c.is_ascii() => (within, ' '),
                _ => (within, c),
            },
            Within::Comment if c == '\n' => (Within::Syntax, c),
            Within::Text(ends) if ends.contains(&c) => (Within::Syntax, *ends.last()?),
            Within::Text(BASIC) if c == '\\' => (Within::Escape, c),
            Within::Escape => (Within::Text(BASIC), c),
            Within::Comment | Within::Text(_) => (within, c),
        };
        within = next;
        Some(out)
    };
    text.chars().filter_map(repair).collect()
}
