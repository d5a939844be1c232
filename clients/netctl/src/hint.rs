//! Turns the hints of errors into complete commands.
//!
//! Each line of a hint is a command, a flag to add (`--subnet 10.1.0.0/16`), a substitution (`@2 instead of n2`), or
//! advice. Only lines that parse as a command appear after `try:`.

use clap::Parser;
use model::{PortSpec, hint::is_command};

use crate::{commands::Cli, shell_words::quoted};

/// Renders a hint. `typed` holds the arguments after `netctl`.
pub(crate) fn show(hint: &str, typed: &[String]) -> String {
    let mut text = String::new();
    let mut flagged = Flagged::new(typed);
    for line in hint.lines().map(str::trim).filter(|l| !l.is_empty()) {
        if line.starts_with("--") && flagged.take(line, &mut text) {
            continue;
        }
        flagged.end(&mut text);
        let instead = line
            .split_once(" instead of ")
            .and_then(|(new, old)| instead(new, old, typed));
        match instead.filter(|words| parses(words)) {
            Some(words) => text.push_str(&format!("try: netctl {}\n", quoted(&words))),
            None if is_command(line) => text.push_str(&format!("try: {line}\n")),
            None => text.push_str(&format!("hint: {line}\n")),
        }
    }
    flagged.end(&mut text);
    text
}

/// The typed command plus a hint's flags. Different flags combine; a repeated flag starts an alternative.
struct Flagged<'a> {
    typed: &'a [String],
    words: Vec<String>,
    flags: Vec<String>,
}

impl<'a> Flagged<'a> {
    fn new(typed: &'a [String]) -> Self {
        Flagged {
            typed,
            words: typed.to_vec(),
            flags: Vec::new(),
        }
    }

    /// Whether the command takes this flag.
    fn take(&mut self, line: &str, text: &mut String) -> bool {
        let flag = line.split(' ').next().unwrap_or(line).to_owned();
        if self.flags.contains(&flag) {
            self.end(text);
        }
        let words = with_flag(line, &self.words).filter(|words| parses(words));
        let Some(words) = words else {
            return false;
        };
        self.words = words;
        self.flags.push(flag);
        true
    }

    fn end(&mut self, text: &mut String) {
        if !self.flags.is_empty() {
            text.push_str(&format!("try: netctl {}\n", quoted(&self.words)));
        }
        *self = Flagged::new(self.typed);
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
fn instead(new: &str, old: &str, typed: &[String]) -> Option<Vec<String>> {
    let own = typed.iter().position(|w| w == "--").unwrap_or(typed.len());
    let port = |w: &str| w.parse::<PortSpec>().ok().map(|p| (p.published, p.proto));
    let same = |w: &str| w == old || (old.contains('/') && port(w).is_some_and(|p| port(old) == Some(p)));
    let mut words = typed.to_vec();
    for word in words.iter_mut().take(own) {
        let value = match word.split_once('=') {
            Some((flag, value)) if flag.starts_with("--") => Some((flag.len() + 1, value)),
            _ => None,
        };
        let at = match value {
            Some((at, value)) if same(value) => at,
            _ if same(word) => 0,
            _ => continue,
        };
        word.truncate(at);
        word.push_str(new);
        return Some(words);
    }
    None
}

/// The typed command with a flag added, or with its value replaced.
fn with_flag(line: &str, typed: &[String]) -> Option<Vec<String>> {
    let (flag, value) = match line.split_once(' ') {
        Some((flag, value)) => (flag, Some(value.trim())),
        None => (line, None),
    };
    if !flag.starts_with("--") || value.is_some_and(|v| v.contains(' ')) {
        return None;
    }
    let mut words = typed.to_vec();
    let own = words.iter().position(|w| w == "--").unwrap_or(words.len());
    let assigned = format!("{flag}=");
    let given = words
        .iter()
        .take(own)
        .position(|w| w == flag || w.starts_with(&assigned));
    match given {
        Some(at) => {
            let end = match words.get(at).is_some_and(|w| w == flag) && value.is_some() {
                true => at + 2,
                false => at + 1,
            };
            words.splice(at..end.min(words.len()), line.split(' ').map(str::to_owned));
        }
        None => {
            words.splice(own..own, line.split(' ').map(str::to_owned));
        }
    }
    Some(words)
}

#[cfg(test)]
mod tests;
