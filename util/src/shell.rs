//! Quotes text for a POSIX shell: in scripts, and in hints that a user pastes.

/// Returns `text` as one word. It gets quotes only if a shell could interpret a part of it.
pub fn quote_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,+%".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Joins words into a line that a shell splits into the same words.
pub fn quote_words(words: &[impl AsRef<str>]) -> String {
    Vec::from_iter(words.iter().map(|word| quote_word(word.as_ref()))).join(" ")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_the_same_words() {
        let words = [
            "plain",
            "",
            "two words",
            "it's",
            "$HOME",
            "`id`",
            "*",
            "~",
            "a\nb",
            "\\",
            "#",
            "é",
            "a=b",
        ];
        let script = format!("printf '%s\\0' {}", quote_words(&words));
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();

        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words);
    }

    #[test]
    fn a_plain_word_gets_no_quotes() {
        assert_eq!(quote_word("https://a.test/x=80"), "https://a.test/x=80");
    }
}
