//! Starts the comparison of network behaviours with Swarm, which tests/behaviours/README.md explains.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Lab, Tool, until};

const PYTHON: &str = "/usr/bin/python3";
const PROBE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/behaviours/probe.py");
const COMPARE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/behaviours/compare.py");
const SYSTEMD_RESOLVED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/behaviours/systemd-resolved.sh");
/// Selects the rows whose titles contain its value.
const CHOICE: &str = "NETD_LAB_BEHAVIOURS";
/// Enough for Swarm on emulated CPUs.
const LIMIT: Duration = Duration::from_secs(30 * 60);

/// Makes systemd-resolved the resolver of n2, as the rows of the part `direct` expect.
///
/// Call it after Docker is installed, which covers `/etc`, and before dockerd starts: it looks for the stub only then.
pub fn start_systemd_resolved(lab: &Lab) -> Result<()> {
    let node = lab.host("n2")?;
    let program = Tool::SystemdResolved.find()?;
    let server = lab.switch().v4().to_string();

    let mut process = node.spawn("systemd-resolved", &["sh", SYSTEMD_RESOLVED, &program, &server])?;
    process.line("ready", Duration::from_secs(60))?;
    node.keep(process)
}

/// Stores the answers of the lab's Swarm to the rows of `parts`, such as `balanced,ipv6`. Fails if one has changed.
pub fn record_swarm(lab: &Lab, parts: &str) -> Result<()> {
    run_rows(lab, ["swarm", parts])
}

/// Fails unless the lab's cluster answers as Swarm did, or as the manual says. `tasks` is `containers` or `processes`.
pub fn compare_netd(lab: &Lab, tasks: &str) -> Result<()> {
    run_rows(lab, [tasks, if crate::by_ipvs() { "ipvs" } else { "ebpf" }])
}

/// Prints each answer as it comes.
fn run_rows(lab: &Lab, arguments: [&str; 2]) -> Result<()> {
    for host in lab.nodes().iter().chain([lab.switch()]) {
        let mut probe = host.spawn("probe", &[PYTHON, "-S", PROBE, "host"])?;
        probe.line("ready", Duration::from_secs(60))?;
        host.keep(probe)?;
    }

    let choice = format!("{CHOICE}={}", std::env::var(CHOICE).unwrap_or_default());
    let mut command = vec!["env", &choice, PYTHON, "-BS", COMPARE];
    command.extend(arguments);
    let mut process = lab.switch().spawn("compare", &command)?;

    let mut shown = 0;
    let (code, _) = until("the last row", LIMIT, || {
        let ended = process.ended();
        let output = process.output();
        print!("{}", output.get(shown..).unwrap_or_default());
        shown = output.len();
        Ok(ended)
    })?;
    ensure!(code == 0, "the comparison with Swarm failed; see its output above");
    Ok(())
}
