//! Tests that netctl accepts every command that a message suggests.

use std::path::{Path, PathBuf};

use clap::CommandFactory;

use super::*;

mod manual;

/// Packages with user-facing messages. Those below `netd` count too.
const SOURCES: &[&str] = &[
    "clients/netctl",
    "clients/runner",
    "netd",
    "model",
    "mesh",
    "overlay",
    "kernel",
    "dns",
];
/// Sample values for placeholders.
const VALUES: &[&str] = &[
    "web",
    "80",
    "10.1.0.0/16",
    "node-grace=10s",
    "web=2",
    "10s",
    "web.1",
    "worker",
    "--subnet",
    "--lb=maglev",
    "add",
    "operate",
    "192.0.2.1",
];

fn files(folder: &Path, out: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && name != "tests" {
            files(&path, out);
        } else if name.ends_with(".rs") && name != "tests.rs" && name != "fixture.rs" {
            out.push(path);
        }
    }
}

/// String literals in Rust source, with line numbers. Skips a test module at the end of the file.
fn literals(source: &str) -> Vec<(usize, String)> {
    let end = source.find("\n#[cfg(test)]\nmod tests {").unwrap_or(source.len());
    let source: Vec<char> = source[..end].chars().collect();
    let at = |i: usize| source.get(i).copied().unwrap_or('\n');
    let (mut out, mut i, mut line) = (Vec::new(), 0, 1);
    while i < source.len() {
        match (at(i), at(i + 1)) {
            ('/', '/') => {
                while at(i) != '\n' {
                    i += 1;
                }
                continue;
            }
            // A quote in a character literal starts no string.
            ('\'', '"') => i += 2,
            ('\'', '\\') => i += 3,
            ('"', _) => {
                let (begun, raw) = (line, i > 0 && matches!(at(i - 1), 'r' | '#'));
                let mut text = String::new();
                i += 1;
                while i < source.len() && at(i) != '"' {
                    match (at(i), at(i + 1)) {
                        ('\\', 'n') if !raw => {
                            text.push('\n');
                            i += 1;
                        }
                        ('\\', '\n') if !raw => {
                            line += 1;
                            i += 1;
                            while at(i + 1).is_whitespace() {
                                line += usize::from(at(i + 1) == '\n');
                                i += 1;
                            }
                        }
                        ('\\', c) if !raw => {
                            text.push(c);
                            i += 1;
                        }
                        (c, _) => {
                            line += usize::from(c == '\n');
                            text.push(c);
                        }
                    }
                    i += 1;
                }
                out.push((begun, text));
            }
            ('\n', _) => line += 1,
            _ => {}
        }
        i += 1;
    }
    out
}

/// Extracts netctl commands from a text. Each ends with its line, or where the prose resumes.
fn commands(text: &str) -> Vec<String> {
    let nouns: Vec<String> = Cli::command()
        .get_subcommands()
        .map(|c| c.get_name().to_owned())
        .collect();
    let mut out = Vec::new();
    for (at, word) in text.match_indices("netctl ") {
        let rest = &text[at + word.len()..];
        let noun = rest
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
            .next()
            .unwrap_or_default();
        if !nouns.iter().any(|n| n == noun) {
            continue;
        }
        let ends = [
            "
",
            "; ",
            ", ",
            ". ",
            ": ",
            " (",
            ")",
            "`",
            "   ",
            "\"",
            " > ",
            " < ",
            " [OPTIONS]",
        ];
        let end = ends.iter().filter_map(|e| rest.find(e)).min().unwrap_or(rest.len());
        out.push(rest[..end].trim_end_matches(['.', ',', ';', ':']).to_owned());
    }
    out
}

/// Splits a command into words. Format arguments become `{}`.
fn split(command: &str) -> Vec<String> {
    let (mut out, mut word, mut quote, mut filled) = (Vec::new(), None::<String>, false, false);
    for c in command.chars() {
        match c {
            '\'' => {
                quote = !quote;
                word.get_or_insert_default();
            }
            '{' if !quote => {
                filled = true;
                word.get_or_insert_default().push_str("{}");
            }
            '}' if !quote => filled = false,
            _ if filled => {}
            c if c.is_whitespace() && !quote => out.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    out.extend(word);
    out
}

/// Whether a word of capitals stands for something: `N`, `NAME`, `KEY=VALUE`.
fn is_placeholder(word: &str) -> bool {
    word == "N"
        || word.contains("{}")
        || (word.len() > 1 && word.chars().all(|c| c.is_ascii_uppercase() || matches!(c, '=' | '_')))
}

/// Whether netctl accepts the command for some values of its placeholders.
fn is_taken(words: &[String]) -> bool {
    let Some(at) = words.iter().position(|w| is_placeholder(w)) else {
        return parses(words);
    };
    VALUES.iter().any(|value| {
        let mut words = words.to_vec();
        words[at] = if words[at].contains("{}") {
            words[at].replacen("{}", value, 1)
        } else {
            (*value).to_owned()
        };
        is_taken(&words)
    })
}

#[test]
fn every_command_in_a_message_is_one() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut sources = Vec::new();
    for name in SOURCES {
        files(&root.join(name).join("src"), &mut sources);
    }
    for entry in std::fs::read_dir(root.join("netd")).unwrap() {
        let package = entry.unwrap().path();
        if package.join("Cargo.toml").exists() {
            files(&package.join("src"), &mut sources);
        }
    }
    assert!(sources.iter().any(|path| path.starts_with(root.join("netd/api"))));
    let mut bad = Vec::new();
    let mut seen = 0;
    for path in sources {
        let source = std::fs::read_to_string(&path).unwrap();
        let path = path.strip_prefix(root).unwrap().display().to_string();
        for (line, text) in literals(&source) {
            for command in commands(&text) {
                seen += 1;
                if !is_taken(&split(&command)) {
                    bad.push(format!("{path}:{line}: netctl {command}"));
                }
            }
            // A line that starts like a command is shown as one, so all of it must parse.
            let behind_try = text.match_indices("try: ").map(|(at, word)| &text[at + word.len()..]);
            for shown in text.lines().chain(behind_try.flat_map(|rest| rest.lines().next())) {
                let Some(command) = shown.strip_prefix("netctl ") else {
                    continue;
                };
                let typed = command.trim_end_matches(" < FILE");
                let usage = typed.contains('[') || commands(shown).is_empty();
                if !usage && !is_taken(&split(typed)) {
                    bad.push(format!("{path}:{line}: netctl {command}, as a whole"));
                }
            }
            let prose = ["netctl and ", "netctl or "].iter().any(|p| text.starts_with(p));
            // Other lines of a hint may be advice.
            let mut shown_as_commands = text.lines().filter(|line| is_command(line));
            let command_with_prose = is_command(&text)
                && !text.starts_with("net")
                && shown_as_commands.any(|line| [", ", "; ", " ("].iter().any(|p| line.contains(p)));
            if prose || command_with_prose {
                bad.push(format!("{path}:{line}: {text}"));
            }
            for (at, word) in text.match_indices("try: ") {
                let rest = &text[at + word.len()..];
                if !rest.is_empty() && !rest.starts_with('{') && !is_command(rest) {
                    bad.push(format!("{path}:{line}: try: {rest}"));
                }
            }
        }
    }
    assert!(seen > 150, "only {seen} commands were found");
    assert!(bad.is_empty(), "{} of {seen}:\n{}", bad.len(), bad.join("\n"));
}

#[test]
fn a_hint_becomes_the_command_that_was_meant() {
    for (hint, typed, shown) in [
        ("netctl node ls", "node drain x", "try: netctl node ls"),
        ("@3 instead of n2", "node drain n1 n2", "try: netctl node drain n1 @3"),
        (
            "16088:80/tcp instead of 8088:80/tcp",
            "service create api -p 8088:80/tcp -e A=b -- ./server 8088:80",
            "try: netctl service create api -p 16088:80/tcp -e A=b -- ./server 8088:80",
        ),
        (
            "192.0.2.1:8443:443/tcp instead of 192.0.2.1:443/tcp",
            "service publish api 443 --address 192.0.2.1",
            "try: netctl service publish api 192.0.2.1:8443:443/tcp --address 192.0.2.1",
        ),
        (
            "--subnet 10.2.0.0/16",
            "network create app --subnet 10.1.0.0/16 --ipv6",
            "try: netctl network create app --subnet 10.2.0.0/16 --ipv6",
        ),
        (
            "--replicas 2",
            "service create web -- sh -c 'a'",
            r"try: netctl service create web --replicas 2 -- sh -c ''\''a'\'''",
        ),
        ("--colour red", "node ls", "hint: --colour red"),
        (
            "start a manager that is down",
            "node ls",
            "hint: start a manager that is down",
        ),
    ] {
        let typed: Vec<String> = typed.split(' ').map(str::to_owned).collect();
        assert_eq!(render(hint, &typed), format!("{shown}\n"), "{hint}");
    }
    assert_eq!(render(" \n\n", &[]), "");
    let typed: Vec<String> = ["cluster", "init"].map(str::to_owned).to_vec();
    assert_eq!(
        render("--listen-addr 0.0.0.0:12377\n--gossip-port 17946\n--colour red", &typed),
        "try: netctl cluster init --listen-addr 0.0.0.0:12377 --gossip-port 17946\nhint: --colour red\n"
    );
    assert_eq!(
        render("--advertise-addr 192.0.2.1\n--advertise-addr 192.0.2.2", &typed),
        "try: netctl cluster init --advertise-addr 192.0.2.1\ntry: netctl cluster init --advertise-addr 192.0.2.2\n"
    );
}
