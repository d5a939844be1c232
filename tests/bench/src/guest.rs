//! Runs this benchmark on another kernel.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::figure::Figure;

/// How long a guest may take for the whole bench.
const LIMIT: Duration = Duration::from_secs(60 * 60);

/// Runs the program `bench` in a guest, with the flags of this process, and reads its figures. `boot` passes on the
/// guest's lines and returns its status.
pub(super) fn rerun(
    bench: &Path,
    boot: impl FnOnce(&Path, &[&str], Duration, &mut dyn FnMut(&str)) -> anyhow::Result<i32>,
) -> anyhow::Result<Vec<Figure>> {
    let flags = Vec::from_iter(std::env::args().skip(1).filter(|flag| flag != "--json"));
    let words = Vec::from_iter(flags.iter().map(String::as_str).chain(["--json", "--inside"]));
    let mut figures = Vec::new();
    let status = boot(bench, &words, LIMIT, &mut |line| {
        // JSON objects are figures; other lines are for the user.
        if line.starts_with('{') {
            figures.push(serde_json::from_str(line).with_context(|| format!("reading the guest's figure {line}")));
        } else {
            eprintln!("{line}");
        }
    })?;
    ensure!(status == 0, "the bench ended with {status}; see the output above");
    figures.into_iter().collect()
}
