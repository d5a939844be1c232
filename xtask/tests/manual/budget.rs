//! Keeps the manual short, and keeps faults and limits on their own pages.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use crate::links::prose_lines;
use crate::{has_extension, read_text_files};

/// The most written words that all pages in `docs` may have together.
const MAX_WORDS: usize = 80_000;

/// The blocks that do not count, by their page in `docs/reference`. A test of the code keeps each equal to its source.
const GENERATED_BLOCKS: [(&str, &[&str]); 6] = [
    (
        "commands.md",
        &[
            "exit statuses",
            "netctl",
            "netd",
            "netd-run",
            "netd-docker-api",
            "netd-docker-driver",
            "netd-cni",
        ],
    ),
    ("configuration.md", &["node settings", "cluster settings"]),
    ("doctor.md", &["checks"]),
    (
        "labels.md",
        &[
            "labels of services",
            "labels of networks",
            "labels of nodes",
            "set by netd",
        ],
    ),
    ("metrics.md", &["metrics"]),
    ("routes.md", &["routes", "features"]),
];
const END_MARKER: &str = "<!-- end generated -->";

const FAULTS_PAGE: &str = "docs/reference/known-faults.md";
const LIMITS_PAGE: &str = "docs/reference/limits.md";

fn read_pages() -> Vec<(PathBuf, String)> {
    let mut files = read_text_files();
    files.retain(|(path, _)| path.starts_with("docs") && has_extension(path, "md"));
    files
}

/// Counts the words of a page as `wc -w` does, but without the first occurrence of each of its [`GENERATED_BLOCKS`].
fn count_written_words(path: &Path, page: &str) -> usize {
    let own_blocks = GENERATED_BLOCKS
        .iter()
        .filter(|(name, _)| path == Path::new("docs/reference").join(name))
        .flat_map(|(_, blocks)| *blocks);

    let mut written = page.to_owned();
    for block in own_blocks {
        if let Some((before, rest)) = written.split_once(&format!("<!-- begin generated: {block} -->")) {
            let (_, after) = rest.split_once(END_MARKER).expect("a generated block has no end");
            written = format!("{before} {after}");
        }
    }
    written.split_whitespace().count()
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
fn only_the_known_generated_blocks_are_free() {
    let page = "one | two\n<!-- begin generated: checks -->\nfree\n<!-- end generated -->\nfour\n";
    let doctor = Path::new("docs/reference/doctor.md");
    assert_eq!(count_written_words(doctor, page), 4);
    assert_eq!(count_written_words(Path::new("docs/reference/labels.md"), page), 14);
    assert_eq!(count_written_words(doctor, &page.replace("checks", "essay")), 14);
    assert_eq!(count_written_words(doctor, &page.repeat(2)), 18);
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
                .any(|heading| ["limits", "limitations", "caveats"].contains(&heading.as_str()))
        {
            pages.push(path);
        }
    }
    assert!(
        pages.is_empty(),
        "move faults to {FAULTS_PAGE}, and what is not offered to {LIMITS_PAGE}: {pages:#?}"
    );
}
