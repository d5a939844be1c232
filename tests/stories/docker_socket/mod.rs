//! netd-docker-api's socket: the swarm and its nodes, the way to dockerd, and failures on both sides.

mod config_networks;
mod failures;
mod objects;
mod outages;
mod passing;
mod swarm;

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Process};
use tests::docker_api::{client, command, docker};

const LIMIT: Duration = Duration::from_secs(60);

/// The trimmed output of a docker command that must succeed.
fn said(host: &Host, line: &str) -> Result<String> {
    Ok(docker(host, line)?.ok()?.stdout.trim().to_owned())
}

fn says(host: &Host, line: &str, text: &str) -> Result<()> {
    let said = said(host, line)?;
    ensure!(said == text, "docker {line}: {said:?}, not {text:?}");
    Ok(())
}

fn refuses(host: &Host, line: &str, text: &str) -> Result<()> {
    let output = docker(host, line)?;
    ensure!(
        !output.success() && output.all().contains(text),
        "{output:?} lacks {text:?}"
    );
    Ok(())
}

fn spawn(host: &Host, name: &str, line: &str) -> Result<Process> {
    let line = format!("{} {line}", command(client()?)?);
    host.spawn(name, &line.split(' ').collect::<Vec<_>>())
}
