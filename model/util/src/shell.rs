//! Quotes text for a POSIX shell: in scripts, and in hints that a user pastes.

use std::fmt::{self, Display};

use crate::escape::is_unsafe;

/// Displays a value as one word of a command that a message suggests, as in
/// `format!("netctl node drain {}", Word(host))`.
///
/// Messages are split into lines and escaped, which would change a control character between plain quotes. So such a
/// character is written as `$'\012'` (POSIX.1-2024, section 2.2.4), which is harmless in a shell that lacks this form.
#[derive(Debug, Clone, Copy)]
pub struct Word<T>(pub T);

impl<T: Display> Display for Word<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut word = String::new();
        for character in quote_for_script(&self.0.to_string()).chars() {
            if is_unsafe(character) || character == '\t' {
                let octal = String::from_iter(character.to_string().bytes().map(|byte| format!("\\{byte:03o}")));
                word.push_str(&format!("'$'{octal}''"));
            } else {
                word.push(character);
            }
        }
        f.write_str(&word)
    }
}

/// Joins values into a line of which each is a [`Word`].
pub fn quote_words(words: impl IntoIterator<Item = impl Display>) -> String {
    Vec::from_iter(words.into_iter().map(|word| Word(word).to_string())).join(" ")
}

/// Returns `text` as one word of a script. It gets quotes only if a shell could interpret a part of it.
pub fn quote_for_script(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,+%".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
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
            "n3;id",
            "\t'\u{202e}\x1b7",
        ];
        let hint = quote_words(words);
        assert_eq!(crate::escape::line(&hint), hint);

        for (shell, line) in [("bash", hint), ("sh", words.map(quote_for_script).join(" "))] {
            let script = format!("printf '%s\\0' {line}");
            let output = Command::new(shell).args(["-c", &script]).output().unwrap();
            let printed = String::from_utf8(output.stdout).unwrap();
            assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words, "{shell}");
        }
    }

    #[test]
    fn a_plain_word_gets_no_quotes() {
        assert_eq!(Word("https://a.test/x=80").to_string(), "https://a.test/x=80");
    }
}
