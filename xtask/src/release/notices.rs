//! Collects the licences and copyright notices that must accompany the programs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Context;

use super::crates::Crate;

const INTRODUCTION: &str = "\
netd's programs contain the following works, unchanged. Rust's standard library is under MIT OR Apache-2.0.
The release's bill of materials has all versions. The sources are those that Debian and the crates' authors publish.
";

/// Debian's notices for the C library, and the licence that they refer to.
const C_LIBRARY: [&str; 2] = ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"];

/// Returns one text in which each licence file stands once, below the names of the works that have it.
pub(super) fn collect(crates: &[Crate]) -> anyhow::Result<String> {
    let mut works_by_text: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for file in C_LIBRARY {
        let works = works_by_text.entry(read(Path::new(file))?).or_default();
        works.push("The GNU C Library".to_owned());
    }

    for found in crates {
        let licence = found.licence.as_deref().unwrap_or("see the text");
        let work = format!("{} {} ({licence})", found.name, found.version);

        let mut texts = read_licence_files(&found.directory)?;
        if texts.is_empty() {
            texts.push("These crates name their licence, but come without its text.\n".to_owned());
        }
        for text in texts {
            works_by_text.entry(text).or_default().push(work.clone());
        }
    }

    let mut notices = INTRODUCTION.to_owned();
    for (text, works) in works_by_text {
        notices += &format!("\n{}\n{}\n\n{text}", "=".repeat(80), works.join("\n"));
    }
    Ok(notices)
}

/// Also searches subdirectories, because some crates include a C library with a licence of its own.
fn read_licence_files(directory: &Path) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    for file in crate::package::files(directory)? {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        let is_licence = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"]
            .iter()
            .any(|word| name.contains(word));
        if is_licence && !name.ends_with(".RS") {
            texts.push(read(&file)?);
        }
    }
    Ok(texts)
}

fn read(file: &Path) -> anyhow::Result<String> {
    let bytes = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
