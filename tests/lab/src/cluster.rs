//! A cluster in a lab, in the fewest steps: for tests and benchmarks that begin where one exists.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::PoisonError;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;

use crate::exec::Output;
use crate::host::Host;
use crate::lab::Lab;
use crate::wait::eventually;

impl Lab {
    /// Starts netd and netd-run on every node, initialises the cluster on the first, and joins the others. Fails unless
    /// all see each other ready within 40 s. Workers have the access `read`.
    pub fn form_cluster(&self) -> anyhow::Result<()> {
        self.form_cluster_with("")
    }

    /// Lets all workers change services, run commands in other nodes' tasks, and announce any name.
    pub fn trust_workers(&self) -> anyhow::Result<()> {
        self.host("n1")?
            .netctl("cluster update worker-access=operate")?
            .ok()
            .map(drop)
    }

    /// Like [`Lab::form_cluster`], with these flags of `cluster init`.
    pub fn form_cluster_with(&self, flags: &str) -> anyhow::Result<()> {
        let (first, others) = self.nodes().split_first().context("a cluster needs a node")?;
        for node in self.nodes() {
            node.start_netd()?;
        }
        first.init_cluster_with(flags)?;
        let token = first.join_token()?;
        for node in others {
            node.join(first, &token)?.ok()?;
        }
        for node in self.nodes() {
            node.start_runner()?;
        }
        for node in self.nodes() {
            node.sees_ready(self.nodes().len(), Duration::from_secs(40))?;
        }
        Ok(())
    }
}

impl Host {
    /// Makes a cluster of this node, at its address on the underlay.
    pub fn init_cluster(&self) -> anyhow::Result<Output> {
        self.init_cluster_with("")
    }

    pub fn init_cluster_with(&self, flags: &str) -> anyhow::Result<Output> {
        self.netctl(format!("cluster init --advertise-addr {} {flags}", self.address()).trim())?
            .ok()
    }

    /// Asks to join the cluster of `manager`. A refusal is in the output, not an error.
    pub fn join(&self, manager: &Host, token: &str) -> anyhow::Result<Output> {
        self.remember_manager(manager);
        let (to, own) = (manager.at(2377), self.address());
        self.netctl(&format!("cluster join {token} {to} --advertise-addr {own}"))
    }

    /// Tells [`Host::ask_for_operate`] whom to ask. A story that joins with a command of its own must call this.
    pub fn remember_manager(&self, manager: &Host) {
        *self.manager.lock().unwrap_or_else(PoisonError::into_inner) = Some(manager.entry.clone());
    }

    /// The workers' join token. This node must be a manager.
    pub fn join_token(&self) -> anyhow::Result<String> {
        Ok(self.netctl("cluster token worker -q")?.ok()?.stdout.trim().to_owned())
    }

    /// Waits until this node sees `nodes` ready nodes, and returns the time taken.
    pub fn sees_ready(&self, nodes: usize, limit: Duration) -> anyhow::Result<Duration> {
        eventually(&format!("{} to see {nodes} nodes ready", self.name()), limit, || {
            let seen: Value = self.netctl("node ls -o json")?.json()?;
            let ready = seen
                .as_array()
                .map_or(0, |all| all.iter().filter(|n| n["health"] == "ready").count());
            anyhow::ensure!(ready == nodes, "{ready} of {nodes} are ready");
            Ok(true)
        })
    }

    /// Waits until this node suspects no other, so that all backends have their share of new connections.
    pub fn suspects_nobody(&self, limit: Duration) -> anyhow::Result<Duration> {
        eventually(&format!("{} to suspect no node", self.name()), limit, || {
            let mut socket = UnixStream::connect(self.socket())?;
            socket.set_read_timeout(Some(limit))?;
            socket.write_all(b"GET /v1/metrics HTTP/1.0\r\n\r\n")?;
            let metrics = io::read_to_string(socket)?;
            Ok(metrics.contains("netd_members") && !metrics.contains(r#"finding="suspected""#))
        })
    }

    /// Asks the manager that this node has joined for the access `operate`.
    pub fn ask_for_operate(&self) -> anyhow::Result<()> {
        let manager = self.manager.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let argv = ["netctl", "node", "update", self.name(), "--access", "operate"];
        manager
            .context("this node has joined no manager")?
            .run(&argv, None)?
            .ok()
            .map(drop)
    }

    /// Creates a namespace on this host and attaches it to a network. A worker gets the access that a backend needs.
    pub fn attach(&self, name: &str, network: &str, service: Option<&str>) -> anyhow::Result<Attached> {
        let netns = self.make_netns(name)?;
        let service = service.map(|s| format!(" --service {s}")).unwrap_or_default();
        let line = format!("endpoint add {name} --netns {netns} --network {network}{service} -o json");
        let mut added = self.netctl(&line)?;
        if added.all().contains("--access operate") {
            self.ask_for_operate()?;
            added = self.netctl(&line)?;
        }
        // All nodes of a guest share one slow CPU, where a network's first endpoint can exceed netd's limit.
        // netd-run tries again then, too.
        let is_slow_guest = std::env::var("NETD_LANE").is_ok_and(|lane| lane == "ipvs" || lane.starts_with("kernel"));
        if is_slow_guest && added.stderr.contains("not set up in the kernel within") {
            added = self.netctl(&line)?;
        }

        let seen: Value = added.json()?;
        let text = |key: &str| seen[key].as_str().map(str::to_owned);
        Ok(Attached {
            v4: text("v4").context("the endpoint has no IPv4 address")?,
            v6: text("v6"),
            netns,
        })
    }
}

/// A namespace that is attached to a network.
#[derive(Debug, Clone)]
pub struct Attached {
    /// Its IPv4 address there.
    pub v4: String,
    /// Its IPv6 address there, when the network has IPv6.
    pub v6: Option<String>,
    /// Path of the namespace in its host.
    pub netns: String,
}
