//! Reads a crate into modules of tokens, without comments, characters and raw strings. [`comments`] finds the comments.

use std::path::{Path, PathBuf};

pub(crate) struct Module {
    /// Empty for the root of the crate.
    pub(crate) path: Vec<String>,
    pub(crate) file: PathBuf,
    /// The tokens of submodules are not among them.
    pub(crate) tokens: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TestCode {
    Keep,
    Skip,
}

/// Returns the modules of the crate whose root is `file`. The root comes first.
pub(crate) fn read_crate(file: &Path, tests: TestCode) -> Vec<Module> {
    let source = std::fs::read_to_string(file).unwrap();
    parse_crate(file, &source, tests)
}

pub(crate) fn parse_crate(file: &Path, source: &str, tests: TestCode) -> Vec<Module> {
    split(&lex(source), Vec::new(), file, file.parent().unwrap(), tests)
}

/// `folder` holds the files of the submodules.
fn split(mut rest: &[&str], path: Vec<String>, file: &Path, folder: &Path, tests: TestCode) -> Vec<Module> {
    let (mut tokens, mut modules) = (Vec::new(), Vec::new());
    let child = |name: &str| [&path[..], &[name.to_owned()]].concat();
    loop {
        let length = match rest {
            [] => break,
            _ if tests == TestCode::Skip && is_test_item(rest) => item_length(rest),
            ["mod", name, ";", ..] => {
                let folder = folder.join(name);
                let files = [folder.with_extension("rs"), folder.join("mod.rs")];
                let file = files.iter().find(|file| file.exists());
                let file = file.unwrap_or_else(|| panic!("module {name} is in none of {files:?}"));
                let source = std::fs::read_to_string(file).unwrap();
                modules.extend(split(&lex(&source), child(name), file, &folder, tests));
                3
            }
            ["mod", name, "{", ..] => {
                let length = item_length(rest);
                modules.extend(split(
                    &rest[3..length - 1],
                    child(name),
                    file,
                    &folder.join(name),
                    tests,
                ));
                length
            }
            [token, ..] => {
                tokens.push((*token).to_owned());
                1
            }
        };
        rest = &rest[length..];
    }
    let file = file.to_owned();
    modules.insert(0, Module { path, file, tokens });
    modules
}

/// Counts the tokens of the first item, statement, field or arm.
pub(crate) fn item_length(tokens: &[&str]) -> usize {
    let (mut depth, mut ends_at_comma) = (0, true);
    for (i, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            (";", 0) | ("}", 1) => return i + 1,
            (",", 0) if ends_at_comma => return i + 1,
            (")" | "]" | "}", 0) => return i,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            ("fn" | "impl" | "struct" | "enum" | "type" | "const" | "static" | "let", 0) => ends_at_comma = false,
            _ => {}
        }
    }
    tokens.len()
}

pub(crate) fn is_word(token: &str) -> bool {
    token.starts_with(in_word)
}

fn in_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the comments of a file outside its test code. Adjacent lines form one comment.
pub(crate) fn comments(source: &str) -> Vec<String> {
    let tokens = lex_with_comments(source);
    let (mut rest, mut found) = (&tokens[..], Vec::new());
    while !rest.is_empty() {
        let lines = rest.iter().take_while(|token| is_comment(token)).count();
        let (comment, code) = rest.split_at(lines);
        let is_test = is_test_item(code);
        if lines > 0 && !is_test {
            let text = comment.iter().map(|line| line.trim_start_matches(['/', '!']).trim());
            found.push(Vec::from_iter(text).join(" "));
        }
        let length = if is_test { item_length(code) } else { 1 };
        rest = code.get(length..).unwrap_or_default();
    }
    found
}

fn is_test_item(tokens: &[&str]) -> bool {
    matches!(
        tokens,
        ["#", "[", "cfg", "(", "test", ")", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..]
    )
}

fn is_comment(token: &str) -> bool {
    token.starts_with("//") || token.starts_with("/*")
}

fn lex(text: &str) -> Vec<&str> {
    let mut tokens = lex_with_comments(text);
    tokens.retain(|token| !is_comment(token));
    tokens
}

fn lex_with_comments(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        if let Some(rest) = skip_comment_or_literal(text).or(text.strip_prefix(char::is_whitespace)) {
            if first == '"' || is_comment(text) {
                tokens.push(&text[..text.len() - rest.len()]);
            }
            text = rest;
            continue;
        }
        let length = match first {
            ':' if text.starts_with("::") => 2,
            _ if in_word(first) => text.find(|c| !in_word(c)).unwrap_or(text.len()),
            _ => first.len_utf8(),
        };
        tokens.push(&text[..length]);
        text = &text[length..];
    }
    tokens
}

fn skip_comment_or_literal(text: &str) -> Option<&str> {
    let after = |start: usize, end: &str| Some(text[start..].split_once(end).map_or("", |(_, rest)| rest));
    match text.as_bytes() {
        [b'/', b'/', ..] => after(2, "\n"),
        [b'/', b'*', ..] => after(2, "*/"),
        [b'\'', b'\\', ..] => after(3, "'"),
        [b'\'', ..] if text.chars().nth(2) == Some('\'') => after(1, "'"),
        [b'b' | b'c', b'r', b'#' | b'"', ..] => skip_comment_or_literal(&text[1..]),
        [b'r', ..] if text[1..].trim_start_matches('#').starts_with('"') => {
            let quote = text.find('"')?;
            after(quote + 1, &format!("\"{}", &text[1..quote]))
        }
        [b'"', ..] => {
            let mut chars = text[1..].chars();
            loop {
                match chars.next()? {
                    '"' => return Some(chars.as_str()),
                    '\\' => _ = chars.next(),
                    _ => {}
                }
            }
        }
        _ => None,
    }
}
