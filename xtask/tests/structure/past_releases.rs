//! Only the gate and the module for stored data read a cluster's format, or name a release in a comment.
//!
//! All other code asks `format::is_finished`, or reads a flag of `cluster::stored::Rules`. This test sees no types, so
//! it knows the field `format` of `ClusterFields` by the name of its owner.

use std::{collections::BTreeSet, fs, path::Path};

use crate::layers::{Layer, layer_of};
use crate::packages::{self, repository};
use crate::tokens::{Module, TestCode, comments, item_length, parse_crate, read_crate};

const EXEMPT: [&str; 3] = [
    "model/src/format.rs",
    "netd/cluster/src/upgrade",
    "netd/cluster/src/stored",
];

/// The items of `model::format` that tell more than whether the upgrade is finished.
const FORMAT_READERS: [&str; 2] = ["of", "UNNAMED"];
/// How the name of a `ClusterFields` ends.
const FIELD_OWNERS: [&str; 4] = ["cluster", "fields", "before", "after"];

/// A number such as 0.5 is no release of netd if it follows one of these words.
const BEFORE_OTHER_NUMBERS: [&str; 4] = ["raft", "`raft`", "CNI", "e.g"];
/// Nor is it one if one of these words follows it, or the range that it begins.
const UNITS: [&str; 6] = ["s", "ms", "seconds", "%", "CPU", "CPUs"];

/// The modules of the product's libraries and programs, without those that may know the past.
fn checked_modules() -> Vec<Module> {
    let product = packages::all()
        .into_iter()
        .filter(|package| layer_of(&package.manifest_path) != Layer::Tools);
    let targets = product
        .flat_map(|package| package.targets)
        .filter(|target| !matches!(target.kind[0].as_str(), "test" | "bench" | "example"));
    let mut modules = Vec::from_iter(targets.flat_map(|target| read_crate(&target.src_path, TestCode::Skip)));

    for exempt in EXEMPT.map(|path| repository().join(path)) {
        let count = modules.len();
        modules.retain(|module| !module.file.starts_with(&exempt));
        assert!(modules.len() < count, "{} was not read", exempt.display());
    }
    modules
}

fn format_reads(module: &Module) -> Vec<String> {
    let tokens = Vec::from_iter(module.tokens.iter().map(String::as_str));
    let mut reads = Vec::new();
    for start in 0..tokens.len() {
        match &tokens[start..] {
            ["format", "::", path @ ..] => {
                let length = if path.starts_with(&["{"]) { item_length(path) } else { 1 };
                let readers = path.iter().take(length).filter(|item| FORMAT_READERS.contains(item));
                reads.extend(readers.map(|item| format!("format::{item}")));
            }
            // An assignment or a call of a method reads nothing.
            [_, ".", "format", "=", value, ..] if *value != "=" => {}
            [_, ".", "format", "(", ..] => {}
            [owner, ".", "format", ..] if FIELD_OWNERS.iter().any(|end| owner.ends_with(end)) => {
                reads.push(format!("{owner}.format"));
            }
            ["Release", "::", "read", ..] => reads.push("Release::read".to_owned()),
            ["Release", "(", "0", ",", minor, ..] => reads.push(format!("Release(0, {minor})")),
            _ => {}
        }
    }
    reads
}

/// Returns each number of a release or a format in `comment`, with the word before it. A number in backticks is a
/// value.
fn named_releases(comment: &str) -> Vec<String> {
    let is_digit = |text: &str| matches!(text.as_bytes(), [b'1'..=b'9']);
    let words = comment.split_whitespace().map(|word| {
        let word = word.trim_start_matches('(').trim_end_matches([',', '.', ':', ';', ')']);
        word.strip_suffix("'s").unwrap_or(word)
    });
    let words = Vec::from_iter([""].into_iter().chain(words));

    let mut named = Vec::new();
    for (index, pair) in words.windows(2).enumerate() {
        let (before, word) = (pair[0], pair[1]);
        let has_unit = match words[index + 2..] {
            ["to", _, unit, ..] | [unit, ..] => UNITS.contains(&unit),
            [] => false,
        };
        let is_other_number = has_unit || before.starts_with("--") || BEFORE_OTHER_NUMBERS.contains(&before);
        let is_release = word.strip_prefix("0.").is_some_and(is_digit) && !is_other_number;
        let is_format = is_digit(word) && matches!(before, "format" | "formats" | "Format" | "Formats");
        if is_format || is_release {
            named.push(format!("{before} {word}"));
        }
    }
    named
}

fn describe(file: &Path, findings: Vec<String>) -> String {
    let file = file.strip_prefix(repository()).unwrap().display();
    findings.iter().map(|finding| format!("{file}: {finding}\n")).collect()
}

#[test]
fn only_the_gate_and_the_module_for_stored_data_read_the_format() {
    let modules = checked_modules();
    let report = String::from_iter(
        modules
            .iter()
            .map(|module| describe(&module.file, format_reads(module))),
    );
    assert!(
        report.is_empty(),
        "ask format::is_finished, or add a flag to cluster::stored::Rules:\n{report}"
    );
}

#[test]
fn no_other_comment_names_a_release() {
    let mut report = String::new();
    for file in BTreeSet::from_iter(checked_modules().into_iter().map(|module| module.file)) {
        for comment in comments(&fs::read_to_string(&file).unwrap()) {
            report += &describe(&file, named_releases(&comment));
        }
    }
    assert!(
        report.is_empty(),
        "give the reason that holds today, such as \"a stored record may lack it\":\n{report}"
    );
}

#[test]
fn a_planted_read_is_found() {
    for (code, is_found) in [
        ("fn f() { model::format::of(intent) }", true),
        ("use model::format::{self, CURRENT, UNNAMED};", true),
        ("fn f() { intent.fields.cluster.format.is_none() }", true),
        ("fn f() { fields.format == None }", true),
        ("fn f() { fields.format = Some(CURRENT) }", false),
        ("const FIRST: Release = Release(0, 6);", true),
        ("use model::{format::{self, CURRENT}, other::of};", false),
        ("fn f() { format::is_finished(cluster) && args.format == Json }", false),
        ("struct S { #[since(0, 7)] field: bool }", false),
        ("#[cfg(test)] fn f() { fields.format = Some(Release(0, 6)) }", false),
    ] {
        let modules = parse_crate(Path::new("lib.rs"), code, TestCode::Skip);
        assert_eq!(!format_reads(&modules[0]).is_empty(), is_found, "{code}");
    }
}

#[test]
fn a_planted_comment_is_found() {
    for (code, is_found) in [
        ("// Release 0.4 lacks it.", true),
        ("/// Since 0.5.\nfn f() {}", true),
        ("fn f() { /* as in 0.3's log */ }", true),
        ("//! It holds from format\n//! 6 on.", true),
        ("#[cfg(test)] mod tests;\n// Before 0.6, it waits.", true),
        (
            "// It waits 0.5 s for 10.0.0.1, 0.0.0.0/0 and `--limit-cpu 0.5`.",
            false,
        ),
        ("// It takes 0.5 to 1 s, and a share such as `0.5`, e.g. 0.2.", false),
        ("// As `raft` 0.7 and Linux 6.1 do.", false),
        ("#[cfg(test)] mod tests { // Release 0.4 lacks it.\n }", false),
        ("const HELP: &str = \"// netd 0.7\";", false),
    ] {
        let named = Vec::from_iter(comments(code).iter().flat_map(|comment| named_releases(comment)));
        assert_eq!(!named.is_empty(), is_found, "{code}");
    }
}
