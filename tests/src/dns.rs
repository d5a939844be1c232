//! Steps that ask for names from inside a task's namespace.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use lab::{Host, Lab, Output, Process, SWITCH_V4, eventually, traffic::Queries};

const LIMIT: Duration = Duration::from_secs(30);

/// Starts the resolver that the hosts of the lab use.
pub fn start_resolver(lab: &Lab) -> anyhow::Result<()> {
    let address = format!("{SWITCH_V4}:53");
    lab.switch()
        .serve("names", &["lab-tool", "names", "--listen", &address])
}

/// Asks netd's resolver. Options in `words` override the time limit and the number of tries.
pub fn dig(host: &Host, netns: &str, words: &str) -> anyhow::Result<Output> {
    host.sh_in(Some(netns), &format!("dig @127.0.0.11 +time=3 +tries=2 {words}"))
}

/// Returns the data of the answer's records.
pub fn resolve(host: &Host, netns: &str, words: &str) -> anyhow::Result<BTreeSet<String>> {
    let answer = dig(host, netns, &format!("+short {words}"))?;
    Ok(answer.stdout.lines().map(str::to_owned).collect())
}

/// Finds the response code, such as `NXDOMAIN`, in the output of dig.
pub fn rcode_in(output: &str) -> &str {
    let rest = output.split("status: ").nth(1);
    rest.and_then(|r| r.split(',').next()).unwrap_or("no answer")
}

/// Queries at a steady rate from one namespace.
pub struct QueryLoad {
    process: Process,
    names: PathBuf,
}

impl QueryLoad {
    /// `flags` are those of `lab-tool queries`, and must include `--rate`.
    pub fn start(host: &Host, netns: &str, names: &[&str], flags: &str) -> anyhow::Result<QueryLoad> {
        let label = format!("queries-{}", names.join("-"));
        let file = host.folder().join(&label);
        std::fs::write(&file, names.join("\n"))?;
        let line = format!(
            "nsenter --net=/run/netns/{netns} lab-tool queries {} --duration 600 {flags}",
            file.display()
        );
        let mut process = host.spawn(&label, &Vec::from_iter(line.split(' ')))?;
        process.line("ready", LIMIT)?;
        Ok(QueryLoad { process, names: file })
    }

    pub fn finish(mut self) -> anyhow::Result<Queries> {
        std::fs::remove_file(&self.names)?;
        self.process.report(LIMIT)
    }
}

/// Kills netd and starts it without the pin of its DNS program, as a build with the same maps would find the kernel.
pub fn replace_name_program(host: &Host, netns: &str) -> anyhow::Result<()> {
    host.kill_netd()?;
    start_without_pins(host, netns, "prog_*")
}

/// Stops netd as a package does, and starts it without any of its DNS pins. Like a build with other maps, it must fill
/// new ones while the old program answers. Unlike such a build, it keeps the mark of its listeners.
pub fn upgrade_name_program(host: &Host, netns: &str) -> anyhow::Result<()> {
    host.stop_netd()?;
    start_without_pins(host, netns, "*")
}

/// Waits until `netns` runs a new program.
fn start_without_pins(host: &Host, netns: &str, pins: &str) -> anyhow::Result<()> {
    let filter = || anyhow::Ok(host.sh_in(Some(netns), "tc filter show dev lo egress")?.ok()?.stdout);
    let old = filter()?;
    host.script(&format!("rm /sys/fs/bpf/netd-names/{pins}"), &[])?.ok()?;
    host.start_netd()?;
    let is_replaced = || filter().map(|new| new != old && new.contains("netd_names"));
    eventually("a new DNS program", LIMIT, is_replaced).map(drop)
}
