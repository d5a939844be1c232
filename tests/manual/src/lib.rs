//! Keeps the generated blocks of the manual equal to the code.
//!
//! A page in `docs/reference` marks a block with two comments:
//!
//! ```text
//! <!-- begin generated: NAME -->
//! <!-- end generated -->
//! ```
//!
//! The package that defines the commands, settings, labels, metrics, checks or routes has a unit test named
//! `generated_reference_is_current`. That test renders the package's own table, and passes the text to [`check`].
//! After a change of such a table, this command rewrites all blocks:
//!
//! ```text
//! UPDATE_MANUAL=1 cargo test --workspace --exclude=netd-all --tests generated_reference
//! ```

mod commands;
mod table;

use std::{fs::File, io, io::Read, path::Path};

pub use commands::describe_program;
pub use table::{Table, code, escape};

const UPDATE_VARIABLE: &str = "UPDATE_MANUAL";
const END_MARKER: &str = "<!-- end generated -->";

/// Compares the block `name` of a page in `docs/reference` with `text`. If the variable `UPDATE_MANUAL` is set, writes
/// `text` into the block instead.
///
/// # Panics
///
/// Panics if the block differs, or if the page has no such block.
#[track_caller]
pub fn check(page: &str, name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/reference")
        .join(page);
    let should_update = std::env::var_os(UPDATE_VARIABLE).is_some_and(|value| value == "1");
    if let Err(error) = compare_or_update(&path, name, text, should_update) {
        panic!("block {name:?} of docs/reference/{page}: {error}");
    }
}

fn compare_or_update(path: &Path, name: &str, text: &str, should_update: bool) -> io::Result<()> {
    // The tests of several packages share a page, and may run at the same time.
    let mut file = File::open(path)?;
    file.lock()?;
    let mut current = String::new();
    file.read_to_string(&mut current)?;

    let wanted = replace_block(&current, name, text).ok_or_else(|| io::Error::other("its comments are missing"))?;
    if wanted == current {
        return Ok(());
    }
    if should_update {
        return std::fs::write(path, wanted);
    }

    let mut line_pairs = current.lines().zip(wanted.lines());
    let (on_page, in_code) = line_pairs.find(|(old, new)| old != new).unwrap_or_default();
    Err(io::Error::other(format!(
        "it differs from the code\n\
         page: {on_page}\n\
         code: {in_code}\n\
         try: {UPDATE_VARIABLE}=1 cargo test --workspace --exclude=netd-all --tests generated_reference"
    )))
}

/// Returns `page` with `text` as the content of the block `name`, or `None` if the page has no such block.
fn replace_block(page: &str, name: &str, text: &str) -> Option<String> {
    let begin_marker = format!("<!-- begin generated: {name} -->");
    let (before, rest) = page.split_once(&begin_marker)?;
    let (_, after) = rest.split_once(END_MARKER)?;
    Some(format!(
        "{before}{begin_marker}\n\n{}\n\n{END_MARKER}{after}",
        text.trim_end()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_block_fails_until_it_is_updated() {
        let path = std::env::temp_dir().join(format!("manual-blocks-{}.md", std::process::id()));
        let block = |name, text| format!("<!-- begin generated: {name} -->\n\n{text}\n\n{END_MARKER}\n");
        std::fs::write(&path, block("a", "old") + "prose\n" + &block("b", "other")).unwrap();

        let error = compare_or_update(&path, "a", "new", false).unwrap_err().to_string();
        assert!(error.contains("page: old\ncode: new"), "{error}");
        assert!(compare_or_update(&path, "missing", "new", true).is_err());

        compare_or_update(&path, "a", "new", true).unwrap();
        compare_or_update(&path, "a", "new", false).unwrap();
        let page = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert_eq!(page, block("a", "new") + "prose\n" + &block("b", "other"));
    }
}
