//! Reruns xtask inside a guest, for benchmarks and the demo.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::uml;
use crate::build;
use crate::test_kernels::init::quoted;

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

/// Runs `cargo xtask` with `words` in a guest, calls `each` with every output line, and returns its status. `programs`
/// is the directory of built binaries.
pub(crate) fn own(words: &[&str], programs: &Path, limit: Duration, each: &mut dyn FnMut(&str)) -> anyhow::Result<i32> {
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    uml::run(&script(words, programs)?, &visible, limit, each)
}

/// The guest script for [`own`].
pub(in crate::test_kernels) fn script(words: &[&str], programs: &Path) -> anyhow::Result<String> {
    let exe = build::this()?;
    let mut script = environment(programs);
    script.push_str(&quoted(&exe.display().to_string()));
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
    Ok(all)
}
