//! Reads the user's command line, so that a hint can repeat it.

/// Returns the arguments after `netctl`.
pub(crate) fn typed_arguments() -> Vec<String> {
    let words = std::env::args_os().skip(1);
    words.map(|word| word.to_string_lossy().into_owned()).collect()
}

/// Returns the index of `--`, after which a task's command follows, or the number of words if there is none.
pub(crate) fn end_of_options(words: &[String]) -> usize {
    words.iter().position(|word| word == "--").unwrap_or(words.len())
}
