//! Runs a program inside a guest: the demo, or a benchmark.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;

use super::uml;
use crate::build;
use crate::process::quoted;

/// Environment variable with the labs' data path. It overrides the lane's default.
const DATAPATH: &str = "NETD_LAB_DATAPATH";

/// The mode that the lane is for.
const MODE: &str = "ipvs";

/// The data path for the labs' daemons.
fn datapath() -> String {
    std::env::var(DATAPATH).unwrap_or_else(|_| MODE.to_owned())
}

/// Script lines that export the directory of the programs under test, and their data path.
pub(super) fn environment(programs: &Path) -> String {
    let programs = quoted(&programs.display().to_string());
    let host = host();
    format!(
        "export NETD_BIN_DIR={programs} {DATAPATH}={}\n{host}",
        quoted(&datapath())
    )
}

/// A line of a script that hands on which kind of host a lab has.
pub(in crate::test_kernels) fn host() -> String {
    const HOST: &str = "NETD_LAB_HOST";
    let kind = std::env::var(HOST).ok();
    kind.map(|kind| format!("export {HOST}={}\n", quoted(&kind)))
        .unwrap_or_default()
}

/// Runs `program` in a guest, calls `each` with every output line, and returns its status. The binaries under test lie
/// beside it.
pub fn run_program(program: &Path, words: &[&str], limit: Duration, each: &mut dyn FnMut(&str)) -> anyhow::Result<i32> {
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    uml::run(&script(program, words)?, &visible, limit, each)
}

/// Like [`run_program`], for a command in a guest with a network card.
pub fn run_wired(wire: &uml::Wire, words: &[&str], limit: Duration, each: &mut dyn FnMut(&str)) -> anyhow::Result<i32> {
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    let script = Vec::from_iter(words.iter().map(|word| quoted(word))).join(" ");
    uml::boot(Some(wire), &script, &visible, limit, each)
}

/// The guest script for [`run_program`].
pub(in crate::test_kernels) fn script(program: &Path, words: &[&str]) -> anyhow::Result<String> {
    let mut script = environment(program.parent().context("the program is in no folder")?);
    script.push_str(&quoted(&program.display().to_string()));
    for word in words {
        let _ = write!(script, " {}", quoted(word));
    }
    Ok(script)
}

/// The folders of this machine that a guest's work needs.
pub(in crate::test_kernels) fn visible() -> anyhow::Result<Vec<PathBuf>> {
    let mut all = vec![build::root().to_owned(), build::target_dir()?];
    // This program may lie elsewhere than where cargo builds now.
    let exe = build::this()?;
    all.extend(
        exe.parent()
            .filter(|dir| !all.iter().any(|d| dir.starts_with(d)))
            .map(Path::to_owned),
    );
    all.extend(build::given_programs()?.filter(|dir| !all.iter().any(|d| dir.starts_with(d))));
    Ok(all)
}
