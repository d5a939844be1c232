//! Compares the page of labels with the string literals of the product's code that begin with `netd.`.
//!
//! The page is generated from [`TABLE`], so this finds a label that the code uses without a row in that table.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::{has_extension, read_text_files, repository};

const PAGE: &str = "docs/reference/labels.md";
const TABLE: &str = "netd/deployments/src/guards/known_labels/table.rs";

/// Literals that only look like labels: names of files, and prefixes by which policy recognises a misspelt label.
const NOT_LABELS: [&str; 6] = [
    "netd.log",
    "netd.pulse",
    "netd.sock",
    "netd.toml",
    "netd.pol",
    "netd.allow-to",
];

/// Labels that the code names only by a prefix, since they end in a variable part.
const PREFIXED_LABELS: [&str; 1] = ["netd.tmpfs-owner"];

fn is_product_code(path: &Path) -> bool {
    let is_test = path
        .with_extension("")
        .iter()
        .any(|part| part.to_string_lossy().ends_with("tests"));
    has_extension(path, "rs") && !is_test && !path.starts_with("xtask") && path != Path::new(TABLE)
}

/// Returns the labels that stand between two `quote` characters, without a final placeholder such as `.NAME`.
fn quoted_labels(text: &str, quote: char) -> Vec<String> {
    let mut labels = Vec::new();
    for rest in text.split(&format!("{quote}netd.")).skip(1) {
        let name = rest.split(quote).next().unwrap();
        let is_prefix = name.is_empty() || name.ends_with('.');
        if !is_prefix && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c)) {
            let name = name.trim_end_matches(|c: char| c.is_ascii_uppercase() || c == '.');
            labels.push(format!("netd.{name}"));
        }
    }
    labels
}

fn labels_in_code() -> BTreeSet<String> {
    let mut labels = BTreeSet::from(PREFIXED_LABELS.map(str::to_owned));
    for (path, text) in read_text_files() {
        if is_product_code(&path) {
            // Inline tests end their file, and contain labels that are misspelt on purpose.
            let code = text.split("mod tests {").next().unwrap();
            labels.extend(quoted_labels(code, '"'));
        }
    }
    labels.retain(|label| !NOT_LABELS.contains(&label.as_str()));
    labels
}

/// Returns the labels in the first column of the page's tables.
fn labels_on_page() -> BTreeSet<String> {
    let page = fs::read_to_string(repository().join(PAGE)).unwrap();
    let first_cells = page.lines().filter_map(|row| row.split('|').nth(1));
    first_cells.flat_map(|cell| quoted_labels(cell, '`')).collect()
}

#[test]
fn the_page_lists_exactly_the_labels_of_the_code() {
    let in_code = labels_in_code();
    let on_page = labels_on_page();
    assert!(in_code.contains("netd.volumes"), "the search for labels is broken");

    let undocumented = Vec::from_iter(in_code.difference(&on_page));
    assert!(
        undocumented.is_empty(),
        "add {undocumented:?} to {TABLE}, or to NOT_LABELS"
    );

    let unknown = Vec::from_iter(on_page.difference(&in_code));
    assert!(unknown.is_empty(), "{PAGE} lists {unknown:?}, which no code uses");
}
