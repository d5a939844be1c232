//! Checks the links between pages, and the paths of pages that code and messages name.

use std::fs;
use std::path::Path;

use crate::{has_extension, read_text_files, repository};

/// Returns the lines of a Markdown page that are outside its fenced code blocks.
pub(crate) fn prose_lines(page: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut in_fence = false;
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            in_fence = !in_fence;
        } else if !in_fence {
            lines.push(line);
        }
    }
    lines
}

/// Returns the targets of a page's relative links and images.
fn link_targets(page: &str) -> Vec<&str> {
    let mut targets = Vec::new();
    for line in prose_lines(page) {
        for (start, end) in [("](", ')'), ("src=\"", '"')] {
            targets.extend(line.split(start).skip(1).filter_map(|rest| rest.split(end).next()));
        }
    }
    targets.retain(|target| !target.contains("://"));
    targets
}

/// Returns the anchor that GitHub gives to a heading, or `None` if the line is no heading.
fn heading_anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    Some(anchor)
}

/// Returns whether a link in the file `source` leads to an existing file, and to a heading if it names one.
fn link_resolves(source: &Path, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let mut path = repository().join(source);
    if !file.is_empty() {
        path.pop();
        path.push(file);
    }
    if anchor.is_empty() {
        return path.exists();
    }

    let page = fs::read_to_string(path).unwrap_or_default();
    prose_lines(&page)
        .into_iter()
        .filter_map(heading_anchor)
        .any(|heading| heading == anchor)
}

#[test]
fn a_missing_file_or_heading_is_noticed() {
    let readme = Path::new("README.md");
    assert_eq!(
        link_targets("[a](b.md#c) <img src=\"d.png\"> [e](https://example.com)\n```\n[f](g)\n```"),
        ["b.md#c", "d.png"]
    );
    assert!(link_resolves(readme, "#netd"));
    assert!(!link_resolves(readme, "#no-such-heading"));
    assert!(!link_resolves(readme, "no-such-page.md"));
}

#[test]
fn every_relative_link_resolves() {
    let mut broken = Vec::new();
    for (path, text) in read_text_files() {
        if !has_extension(&path, "md") {
            continue;
        }
        for target in link_targets(&text) {
            if !link_resolves(&path, target) {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn every_page_that_a_file_names_exists() {
    let mut missing = Vec::new();
    for (path, text) in read_text_files() {
        for (start, _) in text.match_indices("docs/") {
            let mut words = text[start..].split(|c: char| !c.is_alphanumeric() && !"/-_.#".contains(c));
            let target = words.next().unwrap().trim_end_matches('.');
            if target.contains(".md") && !link_resolves(Path::new("README.md"), target) {
                missing.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(missing.is_empty(), "missing pages: {missing:#?}");
}

#[test]
fn the_index_lists_every_guide_and_reference_page() {
    let docs = repository().join("docs");
    let index = fs::read_to_string(docs.join("README.md")).unwrap();
    let targets = link_targets(&index);
    for directory in ["guides", "reference"] {
        for entry in fs::read_dir(docs.join(directory)).unwrap() {
            let page = format!("{directory}/{}", entry.unwrap().file_name().display());
            assert!(targets.contains(&page.as_str()), "docs/README.md lacks {page}");
        }
    }
}
