//! Checks the manual against the repository: its links resolve, its index and its page of labels are complete, and it
//! keeps its budget of words.
#![cfg(test)]

mod budget;
mod labels;
mod links;

use std::fs;
use std::path::{Path, PathBuf};

/// Directories that hold build results, or frozen copies of what older releases contained.
const SKIPPED_DIRECTORIES: [&str; 3] = [".git", "target", "tests/formats"];

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns each text file of the repository, with its path relative to the root.
fn read_text_files() -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(repository().join(&directory)).unwrap() {
            let entry = entry.unwrap();
            let path = directory.join(entry.file_name());
            let kind = entry.file_type().unwrap();

            if kind.is_dir() && !SKIPPED_DIRECTORIES.iter().any(|skipped| path.ends_with(skipped)) {
                directories.push(path);
            } else if kind.is_file()
                && let Ok(text) = fs::read_to_string(entry.path())
            {
                files.push((path, text));
            }
        }
    }
    files
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}
