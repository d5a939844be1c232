//! Secrets, configs and jobs, with the real programs.

mod jobs;
mod secrets;

use anyhow::ensure;
use lab::Host;

/// Runs a netctl command that must fail with these words.
fn refused(host: &Host, line: &str, words: &str) -> anyhow::Result<()> {
    let said = host.netctl(line)?;
    ensure!(!said.success() && said.stderr.contains(words), "{line}: {}", said.all());
    Ok(())
}
