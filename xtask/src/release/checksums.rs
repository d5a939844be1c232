//! Writes and checks `SHA256SUMS`, the signed list of a version's files.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use super::signing::Key;
use crate::process::output;

const LIST: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.asc";

pub(super) fn write(version_dir: &Path, key: &Key) -> anyhow::Result<()> {
    fs::write(version_dir.join(LIST), compute(version_dir)?)?;
    key.sign_detached(&version_dir.join(LIST), &version_dir.join(SIGNATURE))
}

/// Fails unless every entry of `releases` is a directory with exactly the files that `key` has signed.
///
/// The earlier versions come back from a web server, and a new index would vouch for whatever happened to them there.
pub(super) fn verify_all(releases: &Path, key: &Key, scratch: &Path) -> anyhow::Result<()> {
    if !releases.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(releases).with_context(|| format!("listing {}", releases.display()))? {
        let path = entry?.path();
        verify(&path, key, scratch).with_context(|| {
            format!(
                "{} is not a release as the key {} has signed it\n  try: restore it from your own copy, or move it away",
                path.display(),
                key.fingerprint()
            )
        })?;
    }
    Ok(())
}

fn verify(version_dir: &Path, key: &Key, scratch: &Path) -> anyhow::Result<()> {
    key.verify(&version_dir.join(LIST), &version_dir.join(SIGNATURE), scratch)?;
    let signed = fs::read_to_string(version_dir.join(LIST))?;
    ensure!(
        compute(version_dir)? == signed,
        "a file was changed, added or removed since {LIST} was signed"
    );

    // The directory's name enters the indexes and install.sh too.
    let name = version_dir.file_name().unwrap_or_default().to_string_lossy();
    ensure!(
        super::parse_version(&name).is_some() && signed.contains(&format!("  netd-{name}-")),
        "its name is not the version of its files"
    );
    Ok(())
}

/// Returns what the list must be for the files that the directory has now.
fn compute(version_dir: &Path) -> anyhow::Result<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(version_dir)? {
        names.push(entry?.file_name());
    }
    names.retain(|name| name != LIST && name != SIGNATURE);
    names.sort();
    output(Command::new("sha256sum").arg("--").args(names).current_dir(version_dir))
}
