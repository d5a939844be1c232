//! Turns the hints of errors into complete commands.
//!
//! Each line of a hint is a command, a flag to add (`--subnet 10.1.0.0/16`), a substitution (`@2 instead of n2`), or
//! advice. Only lines that parse as a command appear after `try:`.

use clap::Parser;
use model::{
    PortSpec,
    hint::is_command,
    reasons::{HintLine, hints},
};
use netd_util::shell::quote_words;

use crate::{commands::Cli, shell_words::end_of_options};

/// Renders a hint. `typed` holds the arguments after `netctl`.
pub(crate) fn render(hint: &str, typed: &[String]) -> String {
    let mut text = String::new();
    let mut suggestion = SuggestedCommand::new(typed);
    for line in hint.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let decoded = hints::decode_hint_line(line);
        if let HintLine::Flag { name, value } = decoded
            && suggestion.try_add_flag(name, value, &mut text)
        {
            continue;
        }
        suggestion.flush(&mut text);

        let instead = match decoded {
            HintLine::Substitution { new, old } => with_substitution(new, old, typed),
            _ => None,
        };
        match instead.filter(|words| parses(words)) {
            Some(words) => text.push_str(&format!("try: netctl {}\n", quote_words(&words))),
            None if is_command(line) => text.push_str(&format!("try: {line}\n")),
            None => text.push_str(&format!("hint: {line}\n")),
        }
    }
    suggestion.flush(&mut text);
    text
}

/// The typed command plus a hint's flags. Different flags combine; a repeated flag starts an alternative.
struct SuggestedCommand<'a> {
    typed: &'a [String],
    /// `typed` with the flags added so far.
    words: Vec<String>,
    /// The names of those flags.
    flags: Vec<String>,
}

impl<'a> SuggestedCommand<'a> {
    fn new(typed: &'a [String]) -> Self {
        SuggestedCommand {
            typed,
            words: typed.to_vec(),
            flags: Vec::new(),
        }
    }

    /// Adds a flag. Returns `false` if the command would not parse with it.
    fn try_add_flag(&mut self, name: &str, value: Option<&str>, text: &mut String) -> bool {
        let flag = name.to_owned();
        if self.flags.contains(&flag) {
            self.flush(text);
        }

        let words = with_flag(name, value, &self.words);
        if !parses(&words) {
            return false;
        }
        self.words = words;
        self.flags.push(flag);
        true
    }

    /// Appends the suggestion to `text`, if it has any flag, and starts again from the typed command.
    fn flush(&mut self, text: &mut String) {
        if !self.flags.is_empty() {
            text.push_str(&format!("try: netctl {}\n", quote_words(&self.words)));
        }
        *self = SuggestedCommand::new(self.typed);
    }
}

/// Parses `words` as a netctl command line.
pub(crate) fn parse(words: &[String]) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("netctl").chain(words.iter().map(String::as_str)))
}

fn parses(words: &[String]) -> bool {
    parse(words).is_ok()
}

/// The typed command with `old` replaced by `new`, as an argument or as a flag's value.
fn with_substitution(new: &str, old: &str, typed: &[String]) -> Option<Vec<String>> {
    let mut words = typed.to_vec();
    for word in words.iter_mut().take(end_of_options(typed)) {
        *word = match word.split_once('=') {
            Some((flag, value)) if flag.starts_with("--") && is_same_value(value, old) => format!("{flag}={new}"),
            _ if is_same_value(word, old) => new.to_owned(),
            _ => continue,
        };
        return Some(words);
    }
    None
}

/// Whether a hint's value refers to a typed one. `80/tcp` refers to any spelling of that port, such as `80:8080`.
fn is_same_value(typed: &str, hinted: &str) -> bool {
    if typed == hinted {
        return true;
    }
    if !hinted.contains('/') {
        return false;
    }
    match (typed.parse::<PortSpec>(), hinted.parse::<PortSpec>()) {
        (Ok(typed), Ok(hinted)) => typed.published == hinted.published && typed.proto == hinted.proto,
        _ => false,
    }
}

/// The typed command with a flag added, or with its value replaced.
fn with_flag(flag: &str, value: Option<&str>, typed: &[String]) -> Vec<String> {
    let end = end_of_options(typed);
    let prefix = format!("{flag}=");
    let existing = typed[..end]
        .iter()
        .position(|word| word == flag || word.starts_with(&prefix));
    let replaced = match existing {
        // The old value is a word of its own.
        Some(index) if typed[index] == flag && value.is_some() => index..(index + 2).min(typed.len()),
        Some(index) => index..index + 1,
        None => end..end,
    };

    let mut words = typed.to_vec();
    words.splice(replaced, std::iter::once(flag).chain(value).map(str::to_owned));
    words
}

#[cfg(test)]
mod tests;
