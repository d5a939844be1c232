//! Keeps secrets out of the messages that quote a wrong setting, since those reach logs and bug reports.

/// Begins every join token, in either case. A hyphen follows, or in pasted text a typographic dash.
const TOKEN_PREFIX: &str = "NETD1";
/// The marks in which messages quote a value or a key.
const QUOTES: [char; 2] = ['"', '`'];

/// Replaces each join token, and the user and password of each URL, with `...`.
///
/// A damaged token may hold any character, so it is taken to last until the next quote or the end of `text`.
pub fn hide_secrets(text: &str) -> String {
    let mut shown = String::new();
    for piece in text.split_inclusive(QUOTES) {
        let mut value = piece.trim_end_matches(QUOTES).to_owned();
        let quote = &piece[value.len()..];

        if let Some(start) = find_token(&value) {
            value.replace_range(start.., "...");
        }
        if let Some(end) = value.rfind('@').filter(|end| is_login(&value[..*end])) {
            value.replace_range(..end, "...");
        }
        shown.push_str(&value);
        shown.push_str(quote);
    }
    shown
}

/// Whether the text before an `@` looks like `USER:PASSWORD`, with or without a scheme.
fn is_login(text: &str) -> bool {
    text.contains(':') && !text.contains(' ')
}

/// Returns the offset at which the first join token in `text` begins.
fn find_token(text: &str) -> Option<usize> {
    let upper = text.to_ascii_uppercase();
    let mut starts = upper.match_indices(TOKEN_PREFIX).map(|(start, _)| start);
    starts.find(|start| upper[start + TOKEN_PREFIX.len()..].starts_with(|c: char| c == '-' || !c.is_ascii()))
}
