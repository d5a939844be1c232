//! A host of a lab: its addresses, its commands and its cable.

mod daemon;
mod docker;
mod images;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::anchor::Anchor;
use crate::exec::{HostEntry, Output, Process};
use crate::fabric;
pub use daemon::DaemonOptions;
use daemon::Daemons;
use docker::Docker;
pub use images::{REGISTRY_PASSWORD, REGISTRY_USER};

#[derive(Debug)]
pub struct Host {
    pub(crate) entry: HostEntry,
    pub(crate) daemons: Mutex<Daemons>,
    pub(crate) docker: Mutex<Docker>,
    pub(crate) daemon_options: DaemonOptions,
    pub(crate) more_config: Mutex<String>,
    /// The manager that this node has joined.
    pub(crate) manager: Mutex<Option<HostEntry>>,
    pub(crate) data_path: Mutex<Option<String>>,
    /// Whether its configuration lacks the lab's `encrypt = false`.
    pub(crate) has_default_encryption: std::sync::atomic::AtomicBool,
    pub(crate) v4: Ipv4Addr,
    pub(crate) v6: Ipv6Addr,
    /// The underlay has IPv4.
    pub(crate) has_v4: bool,
    pub(crate) switch: u32,
    pub(crate) background: Mutex<Vec<Process>>,
    pub(crate) anchor: Anchor,
}

impl Host {
    pub fn name(&self) -> &str {
        &self.entry.host
    }

    /// Its IPv4 address on the underlay.
    pub fn v4(&self) -> Ipv4Addr {
        self.v4
    }

    /// Its IPv6 address on the underlay.
    pub fn v6(&self) -> Ipv6Addr {
        self.v6
    }

    /// Its address on the underlay: IPv4 where that has both families.
    pub fn address(&self) -> IpAddr {
        match self.has_v4 {
            true => self.v4.into(),
            false => self.v6.into(),
        }
    }

    /// Addresses of the switch that this host reaches by its second card alone, where it has one.
    pub fn beyond(&self) -> (Ipv4Addr, Ipv6Addr) {
        fabric::second_wire(self.v4).0
    }

    /// Addresses of its second card.
    pub fn second(&self) -> (Ipv4Addr, Ipv6Addr) {
        fabric::second_wire(self.v4).1
    }

    pub(crate) fn add_card(&self) -> anyhow::Result<()> {
        fabric::add_card(self.switch, self.name(), self.anchor.init(), self.v4)
    }

    /// `address:port` of a port on this host, by [`Host::address`].
    pub fn at(&self, port: u16) -> String {
        fabric::socket_address(self.address(), port)
    }

    /// `[address]:port` of a port on this host, IPv6.
    pub fn at_v6(&self, port: u16) -> String {
        fabric::socket_address(IpAddr::V6(self.v6), port)
    }

    /// Its folder for logs, configuration and state; at the same path inside and outside.
    pub fn folder(&self) -> &Path {
        &self.entry.folder
    }

    /// The path of `lab-tool`, which needs no PATH: for the commands of services.
    pub fn tool(&self) -> String {
        self.entry.bin_dir.join("lab-tool").display().to_string()
    }

    /// PID 1 of the host, as seen by the owner of the lab.
    pub fn init_pid(&self) -> u32 {
        self.anchor.init()
    }

    /// A command line that opens a shell in it.
    pub fn entrance(&self) -> String {
        format!(
            "nsenter -t {} -a env PATH={}:$PATH bash",
            self.anchor.init(),
            self.entry.bin_dir.display()
        )
    }

    /// Runs a command and captures its output; kills it after 120 s. A non-zero exit code is not an error: see
    /// [`Output::ok`].
    pub fn run(&self, argv: &[&str]) -> anyhow::Result<Output> {
        self.entry.run(argv, None)
    }

    /// Like [`Host::run`], splitting `line` at spaces without quoting.
    pub fn sh(&self, line: &str) -> anyhow::Result<Output> {
        self.sh_in(None, line)
    }

    /// Like [`Host::sh`], inside `netns` if one is given.
    pub fn sh_in(&self, netns: Option<&str>, line: &str) -> anyhow::Result<Output> {
        let argv: Vec<&str> = line.split_whitespace().collect();
        match netns {
            Some(netns) => self.in_netns(netns, &argv),
            None => self.run(&argv),
        }
    }

    /// Runs a shell script with `arguments` as `$1` and so on. Fails at the first command that fails.
    pub fn script(&self, script: &str, arguments: &[&str]) -> anyhow::Result<Output> {
        self.run(&[&["sh", "-ec", script, "sh"], arguments].concat())?.ok()
    }

    /// Runs `netctl` with the words of `line`.
    pub fn netctl(&self, line: &str) -> anyhow::Result<Output> {
        self.sh(&format!("netctl {line}"))
    }

    /// Starts a background command that the caller owns. Its output goes to `NAME.log` in the host's directory.
    pub fn spawn(&self, name: &str, argv: &[&str]) -> anyhow::Result<Process> {
        self.entry.spawn(name, argv, &[])
    }

    /// Like [`Host::spawn`], but the command runs until the lab ends. Waits up to 10 s for it to print `ready`.
    pub fn serve(&self, name: &str, argv: &[&str]) -> anyhow::Result<()> {
        let mut process = self.spawn(name, argv)?;
        process.line("ready", Duration::from_secs(10))?;
        self.keep(process)
    }

    /// Holds a background process until the lab ends.
    pub fn keep(&self, process: Process) -> anyhow::Result<()> {
        self.background
            .lock()
            .map_err(|_| anyhow::anyhow!("another step of this lab panicked"))?
            .push(process);
        Ok(())
    }

    /// Creates a named network namespace in the host, as an orchestrator would, and returns its path.
    pub fn make_netns(&self, name: &str) -> anyhow::Result<String> {
        self.run(&["ip", "netns", "add", name])?.ok()?;
        self.run(&["ip", "-n", name, "link", "set", "lo", "up"])?.ok()?;
        Ok(format!("/run/netns/{name}"))
    }

    /// Runs a command in a named network namespace of the host.
    pub fn in_netns(&self, netns: &str, argv: &[&str]) -> anyhow::Result<Output> {
        let entry = netns_entry(netns);
        let mut all = vec!["nsenter", entry.as_str(), "--"];
        all.extend_from_slice(argv);
        self.run(&all)
    }

    /// Like [`Host::serve`], in a named network namespace of the host.
    pub fn serve_in_netns(&self, netns: &str, name: &str, argv: &[&str]) -> anyhow::Result<()> {
        let entry = netns_entry(netns);
        let mut all = vec!["nsenter", entry.as_str(), "--"];
        all.extend_from_slice(argv);
        self.serve(name, &all)
    }

    /// The host's processes whose command line contains `text`, as pids in the lab owner's namespace.
    pub fn processes(&self, text: &str) -> anyhow::Result<Vec<u32>> {
        let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let own = namespace(&self.anchor.init().to_string()).context("the host has ended")?;
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc").context("reading /proc")?.flatten() {
            let name = entry.file_name();
            let Some(pid) = name.to_str().and_then(|n| n.parse::<u32>().ok()) else {
                continue;
            };
            // An exiting process has neither any more.
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).replace('\0', " ");
            if line.contains(text) && namespace(&pid.to_string()).as_ref() == Some(&own) {
                found.push(pid);
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Sends SIGKILL to one of [`Host::processes`].
    pub fn kill_process(&self, pid: u32) -> anyhow::Result<()> {
        kill(Pid::from_raw(i32::try_from(pid)?), Signal::SIGKILL).with_context(|| format!("killing process {pid}"))
    }

    /// Stops all of its processes. Its kernel still answers.
    pub fn freeze(&self) -> anyhow::Result<()> {
        self.script("kill -STOP -1", &[]).map(drop)
    }

    /// Undoes [`Host::freeze`].
    pub fn thaw(&self) -> anyhow::Result<()> {
        self.script("kill -CONT -1", &[])?;
        // nsenter, outside the host, stops along with its child.
        for pid in self.processes("")? {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let parent = status
                .lines()
                .find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
            if let Some(parent) = parent.filter(|parent| *parent > 1) {
                // It may just have ended.
                let _ = kill(Pid::from_raw(parent), Signal::SIGCONT);
            }
        }
        Ok(())
    }

    /// Disconnects the host by taking its switch port down. Its own device stays configured.
    pub fn cut(&self) -> anyhow::Result<()> {
        fabric::set_link(self.switch, self.name(), false)
    }

    /// Undoes [`Host::cut`].
    pub fn heal(&self) -> anyhow::Result<()> {
        fabric::set_link(self.switch, self.name(), true)
    }

    pub(crate) fn stay(&mut self) -> anyhow::Result<()> {
        if let Ok(mut daemons) = self.daemons.lock() {
            daemons.detach();
        }
        if let Ok(mut docker) = self.docker.lock() {
            docker.detach();
        }
        if let Ok(mut background) = self.background.lock() {
            background.iter_mut().for_each(Process::detach);
        }
        self.anchor.stay()
    }

    /// Ends what runs in the background here.
    pub(crate) fn clear(&self) {
        if let Ok(mut background) = self.background.lock() {
            background.clear();
        }
    }
}

/// `netns` is either an `ip netns` name or a path.
fn netns_entry(netns: &str) -> String {
    if netns.starts_with('/') {
        format!("--net={netns}")
    } else {
        format!("--net=/run/netns/{netns}")
    }
}
