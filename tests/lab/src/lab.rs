//! A lab: hosts on a switch.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, bail};

use crate::anchor::Anchor;
use crate::exec::HostEntry;
use crate::fabric::{self, Port};
use crate::folder::{self, RunFolder};
use crate::host::{DaemonOptions, Host};
use crate::host_kind::HostKind;
use crate::neighbours::Limit;

#[derive(Debug, Clone)]
pub struct Options {
    /// Hosts for daemons, named n1, n2, ... Range 0-80, default 3.
    pub nodes: u8,
    /// Hosts without a daemon, named client, client2, ... Range 0-80, default 1.
    pub clients: u8,
    /// IPv4 on the underlay. Default: yes. At least one family is required.
    pub ipv4: bool,
    /// IPv6 on the underlay too. Default: yes.
    pub ipv6: bool,
    /// Folder with netd, netctl, netd-run, lab-anchor and lab-tool. Default: the folder of this program, without
    /// cargo's `deps`.
    pub bin_dir: Option<PathBuf>,
    /// How daemons are started.
    pub daemon: DaemonOptions,
    /// The kind of the nodes' hosts. Default: the environment variable `NETD_LAB_HOST`, else plain.
    pub kind: Option<HostKind>,
}

impl Options {
    /// The defaults, with these numbers of hosts and the programs of `bin_dir`.
    pub fn new(nodes: u8, clients: u8, bin_dir: &Path) -> Options {
        Options {
            nodes,
            clients,
            bin_dir: Some(bin_dir.to_owned()),
            ..Options::default()
        }
    }

    #[must_use]
    pub fn without_ipv6(self) -> Options {
        Options { ipv6: false, ..self }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            nodes: 3,
            clients: 1,
            ipv4: true,
            ipv6: true,
            bin_dir: None,
            daemon: DaemonOptions::default(),
            kind: None,
        }
    }
}

/// Hosts on a switch. Everything ends when this value is dropped, or when the process ends.
#[derive(Debug)]
pub struct Lab {
    // Order matters: processes and hosts end before their folder goes.
    hosts: Vec<Host>,
    switch: Host,
    nodes: usize,
    folder: RunFolder,
    kept: bool,
}

impl Lab {
    /// Creates the hosts and their switch, and sweeps dead labs. Needs root, the binaries, and a kernel with
    /// namespaces, bridge and veth.
    pub fn new(name: &str, options: Options) -> anyhow::Result<Lab> {
        if !nix::unistd::geteuid().is_root() {
            bail!("a lab makes namespaces and needs root; try: sudo -E env PATH=\"$PATH\" cargo xtask ...");
        }
        if options.nodes > 80 || options.clients > 80 {
            bail!("a lab has at most 80 nodes and 80 clients");
        }
        folder::sweep();
        let bin_dir = match options.bin_dir.clone() {
            Some(dir) => dir,
            None => default_bin_dir()?,
        };
        for program in ["lab-anchor", "lab-tool"] {
            if !bin_dir.join(program).is_file() {
                bail!("{program} is not in {}; try: cargo build -p lab", bin_dir.display());
            }
        }
        let hosts = usize::from(options.nodes) + usize::from(options.clients);
        let families = [options.ipv4.then(Limit::v4), options.ipv6.then(Limit::v6)];
        for warning in families.into_iter().flatten().filter_map(|l| l.warning(hosts)) {
            eprintln!("{warning}");
        }
        let folder = RunFolder::create(name)?;
        let made = make(&options, &bin_dir, &folder);
        if made.is_err() {
            folder.remove();
        }
        let (switch, hosts) = made?;
        Ok(Lab {
            hosts,
            switch,
            nodes: usize::from(options.nodes),
            folder,
            kept: false,
        })
    }

    /// The hosts for daemons.
    pub fn nodes(&self) -> &[Host] {
        self.hosts.get(..self.nodes).unwrap_or_default()
    }

    pub fn host(&self, name: &str) -> anyhow::Result<&Host> {
        self.hosts
            .iter()
            .find(|h| h.name() == name)
            .with_context(|| format!("this lab has no host {name}"))
    }

    /// The first host without a daemon.
    pub fn client(&self) -> anyhow::Result<&Host> {
        self.host("client")
    }

    /// The host with the bridge, which is also gateway, resolver and "the outside".
    pub fn switch(&self) -> &Host {
        &self.switch
    }

    /// Runs [`Host::start_docker`] on all nodes at once.
    pub fn start_docker(&self) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            let starts: Vec<_> = self
                .nodes()
                .iter()
                .map(|node| scope.spawn(|| node.start_docker()))
                .collect();
            starts
                .into_iter()
                .try_for_each(|start| start.join().map_err(|_| anyhow::anyhow!("starting Docker panicked"))?)
        })
    }

    /// The folder with all logs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// How to enter each host from a shell.
    pub fn entrances(&self) -> Vec<(String, String)> {
        self.hosts.iter().map(|h| (h.name().to_owned(), h.entrance())).collect()
    }

    /// Lets the lab and its processes outlive this process, until `end_kept`.
    pub fn keep(mut self) -> anyhow::Result<()> {
        self.folder.mark_kept()?;
        self.switch.stay()?;
        for host in &mut self.hosts {
            host.stay()?;
        }
        self.kept = true;
        Ok(())
    }

    /// The last lines of every log, for a test that failed.
    pub fn tail(&self, lines: usize) -> String {
        let mut text = String::new();
        for host in &self.hosts {
            let Ok(entries) = fs::read_dir(&host.entry.folder) else {
                continue;
            };
            let mut logs: Vec<PathBuf> = entries
                .flatten()
                .map(|e| e.path())
                .filter(|p| p.extension().is_some_and(|e| e == "log"))
                .collect();
            logs.sort();
            for log in logs {
                let all = fs::read_to_string(&log).unwrap_or_default();
                let skipped = all.lines().count().saturating_sub(lines);
                text.push_str(&format!(
                    "---- {} {}\n",
                    host.name(),
                    log.file_name().unwrap_or_default().display()
                ));
                for line in all.lines().skip(skipped) {
                    text.push_str(line);
                    text.push('\n');
                }
            }
        }
        text
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.tail(40));
        }
        if self.kept {
            return;
        }
        for host in self.hosts.drain(..) {
            drop(host);
        }
        self.switch.clear();
        self.folder.remove();
    }
}

fn make(options: &Options, bin_dir: &Path, folder: &RunFolder) -> anyhow::Result<(Host, Vec<Host>)> {
    let resolv = folder.path().join("resolv.conf");
    let resolver = match options.ipv4 {
        true => IpAddr::V4(fabric::SWITCH_V4),
        false => IpAddr::V6(fabric::SWITCH_V6),
    };
    fs::write(&resolv, format!("nameserver {resolver}\n")).context("writing the lab's resolv.conf")?;
    let start = |name: &str, number: u8, switch: Option<u32>| -> anyhow::Result<Host> {
        let own = folder.path().join(name);
        fs::create_dir_all(&own).with_context(|| format!("making {}", own.display()))?;
        let anchor = Anchor::start(&bin_dir.join("lab-anchor"), name, folder.path(), &resolv)?;
        folder.add_anchor(anchor.pid())?;
        let (v4, v6) = fabric::address(number);
        let init = anchor.init();
        Ok(Host {
            entry: HostEntry {
                host: name.to_owned(),
                init,
                bin_dir: bin_dir.to_owned(),
                folder: own,
                cgroup: Default::default(),
            },
            daemons: Mutex::default(),
            docker: Mutex::default(),
            daemon_options: options.daemon.clone(),
            more_config: Mutex::default(),
            manager: Mutex::default(),
            data_path: Mutex::default(),
            has_default_encryption: false.into(),
            v4,
            v6,
            has_v4: options.ipv4,
            switch: switch.unwrap_or(init),
            background: Mutex::default(),
            anchor,
        })
    };
    let switch = start("switch", 1, None)?;
    let mut hosts = Vec::new();
    for node in 1..=options.nodes {
        hosts.push(start(&format!("n{node}"), 10 + node, Some(switch.anchor.init()))?);
    }
    for client in 1..=options.clients {
        let name = if client == 1 {
            "client".to_owned()
        } else {
            format!("client{client}")
        };
        hosts.push(start(&name, 100 + client, Some(switch.anchor.init()))?);
    }
    let ports: Vec<Port> = hosts
        .iter()
        .map(|h| Port {
            name: h.name().to_owned(),
            init: h.anchor.init(),
            v4: h.v4,
            v6: h.v6,
        })
        .collect();
    fabric::build(switch.anchor.init(), &ports, (options.ipv4, options.ipv6))?;
    let kind = options.kind.map_or_else(HostKind::of_environment, Ok)?;
    for node in hosts.iter().take(options.nodes.into()) {
        if std::env::var_os("NETD_LAB_CGROUP").is_some() {
            node.enter_cgroup()?;
        }
        kind.furnish(node)
            .with_context(|| format!("making {} a host of kind {kind:?}", node.name()))?;
    }
    // The switch is the outside's router.
    switch
        .run(&["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"])?
        .ok()?;
    Ok((switch, hosts))
}

fn default_bin_dir() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("asking for this program's path")?;
    let dir = exe.parent().context("this program is in no folder")?;
    Ok(if dir.ends_with("deps") {
        dir.parent().unwrap_or(dir).to_owned()
    } else {
        dir.to_owned()
    })
}
