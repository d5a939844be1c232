//! Reads and quotes command lines, so that a hint can repeat the user's command in a form that can be
//! pasted.

/// Returns the arguments after `netctl`.
pub(crate) fn typed_arguments() -> Vec<String> {
    let words = std::env::args_os().skip(1);
    words.map(|word| word.to_string_lossy().into_owned()).collect()
}

/// Returns the index of `--`, after which a task's command follows, or the number of words if there is none.
pub(crate) fn end_of_options(words: &[String]) -> usize {
    words.iter().position(|word| word == "--").unwrap_or(words.len())
}

/// Joins words into a line that a POSIX shell splits into the same words.
pub(crate) fn quoted(words: &[String]) -> String {
    words.iter().map(|word| quote_word(word)).collect::<Vec<_>>().join(" ")
}

fn quote_word(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./:=@,+%".contains(c));
    if is_plain {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
