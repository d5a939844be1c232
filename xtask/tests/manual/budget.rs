//! Keeps the manual short, and keeps faults and limits on their own pages.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use crate::links::prose_lines;
use crate::{has_extension, read_text_files};

/// The most written words that all pages in `docs` may have together.
const MAX_WORDS: usize = 80_000;

/// The pages whose generated blocks do not count. `tests/manual` keeps these blocks equal to the code.
const GENERATED_PAGES: [&str; 6] = [
    "docs/reference/commands.md",
    "docs/reference/configuration.md",
    "docs/reference/doctor.md",
    "docs/reference/labels.md",
    "docs/reference/metrics.md",
    "docs/reference/routes.md",
];
const BEGIN_MARKER: &str = "<!-- begin generated: ";
const END_MARKER: &str = "<!-- end generated -->";

const FAULTS_PAGE: &str = "docs/reference/known-faults.md";
const LIMITS_PAGE: &str = "docs/reference/limits.md";

fn read_pages() -> Vec<(PathBuf, String)> {
    let mut files = read_text_files();
    files.retain(|(path, _)| path.starts_with("docs") && has_extension(path, "md"));
    files
}

/// Counts the words of a page as `wc -w` does, but without the generated blocks of [`GENERATED_PAGES`].
fn count_written_words(path: &Path, page: &str) -> usize {
    let mut words = 0;
    let mut rest = page;
    if GENERATED_PAGES.map(Path::new).contains(&path) {
        while let Some((written, block)) = rest.split_once(BEGIN_MARKER) {
            words += written.split_whitespace().count();
            (_, rest) = block.split_once(END_MARKER).expect("a generated block has no end");
        }
    }
    words + rest.split_whitespace().count()
}

/// Returns the headings of a page in lower case.
fn headings(page: &str) -> Vec<String> {
    let lines = prose_lines(page).into_iter().filter(|line| line.starts_with('#'));
    lines
        .map(|line| line.trim_start_matches('#').trim().to_lowercase())
        .collect()
}

/// Recognises the heading of a list of faults. "Reproduce a fault" and "Defaults" are none.
fn is_about_faults(heading: &str) -> bool {
    let mut words = heading.split(|c: char| !c.is_alphabetic());
    words.any(|word| ["faults", "bugs"].contains(&word)) || heading.starts_with("known ")
}

#[test]
fn only_the_generated_blocks_of_the_six_pages_are_free() {
    let page = "one | two\n<!-- begin generated: a -->\nfree\n<!-- end generated -->\nfour";
    assert_eq!(count_written_words(Path::new("docs/reference/labels.md"), page), 4);
    assert_eq!(count_written_words(Path::new("docs/README.md"), page), 14);
}

#[test]
fn the_manual_keeps_its_budget() {
    let mut sizes = Vec::new();
    for (path, page) in read_pages() {
        sizes.push((count_written_words(&path, &page), path));
    }
    sizes.sort_by_key(|(words, _)| Reverse(*words));

    let total: usize = sizes.iter().map(|(words, _)| words).sum();
    let largest = sizes.iter().take(10);
    let largest = Vec::from_iter(largest.map(|(words, path)| format!("{words:>6} {}", path.display())));
    assert!(total > 0, "the search for pages is broken");
    assert!(
        total <= MAX_WORDS,
        "the manual has {total} written words, and may have {MAX_WORDS}. \
         Cut doubles, history and corners, but compress no sentence. The largest pages:\n{}",
        largest.join("\n")
    );
}

#[test]
fn faults_stand_on_one_page() {
    let mut pages = Vec::new();
    for (path, page) in read_pages() {
        if headings(&page).iter().any(|heading| is_about_faults(heading)) {
            pages.push(path);
        }
    }
    assert_eq!(
        pages,
        [Path::new(FAULTS_PAGE)],
        "only this page may have a heading about faults"
    );
}

#[test]
fn no_guide_or_reference_page_has_a_section_of_limits() {
    let mut pages = Vec::new();
    for (path, page) in read_pages() {
        let is_for_users = path.starts_with("docs/guides") || path.starts_with("docs/reference");
        // The title of the page of limits is the one exception.
        let skipped_headings = usize::from(path == Path::new(LIMITS_PAGE));
        if is_for_users
            && headings(&page)
                .iter()
                .skip(skipped_headings)
                .any(|heading| heading == "limits")
        {
            pages.push(path);
        }
    }
    assert!(
        pages.is_empty(),
        "move faults to {FAULTS_PAGE}, and what is not offered to {LIMITS_PAGE}: {pages:#?}"
    );
}
