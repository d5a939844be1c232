//! The tasks of the story, and the record of what each must have received.
//!
//! | task | node | networks |
//! |---|---|---|
//! | `asker`, `near` | n1 | `app` |
//! | `far` | n2 | `app`, and `closed`, which is internal |
//! | `insider` | n1 | `closed` |
//! | `stranger` | n3 | `closed` |
//!
//! Each task has a service of its own name. `near`, `far` and `stranger` listen.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use lab::{Attached, Host, Lab, Output, eventually};
use tests::{encryption::MARKER, managers::SETTLED};

pub(super) const PEER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/multicast/peer.py");
/// The number of datagrams that `peer.py ask` sends.
const QUESTIONS: usize = 12;

pub(super) struct Scene<'a> {
    pub(super) lab: &'a Lab,
    pub(super) n1: &'a Host,
    tasks: BTreeMap<&'static str, (&'a Host, Attached)>,
    /// The lines that each listener must have logged so far.
    expected: BTreeMap<&'static str, Vec<&'static str>>,
}

impl<'a> Scene<'a> {
    pub(super) fn new(lab: &'a Lab) -> Result<Self> {
        lab.nodes().iter().try_for_each(tests::encryption::provide_wireguard)?;
        lab.form_cluster_with("--set worker-access=operate")?;
        let mut scene = Scene {
            lab,
            n1: lab.host("n1")?,
            tasks: BTreeMap::new(),
            expected: BTreeMap::new(),
        };
        scene.netctl("network create app --ipv6 --subnet 10.77.0.0/24")?;
        scene.netctl("network create closed --ipv6 --subnet 10.78.0.0/24 --internal")?;

        for (name, node, network) in [
            ("asker", "n1", "app"),
            ("near", "n1", "app"),
            ("far", "n2", "app --network closed"),
            ("insider", "n1", "closed"),
            ("stranger", "n3", "closed"),
        ] {
            scene.netctl(&format!("service create {name} --network {network} --replicas 0"))?;
            let host = lab.host(node)?;
            scene
                .tasks
                .insert(name, (host, host.attach(name, network, Some(name))?));
        }

        for name in ["near", "far", "stranger"] {
            let (host, task) = &scene.tasks[name];
            let log = scene.log_of(name).display().to_string();
            host.serve_in_netns(&task.netns, name, &["python3", "-S", PEER, "listen", name, &log])?;
            scene.expected.insert(name, Vec::new());
        }
        Ok(scene)
    }

    pub(super) fn netctl(&self, line: &str) -> Result<String> {
        Ok(self.n1.netctl(line)?.ok()?.stdout)
    }

    pub(super) fn address_of(&self, task: &str) -> &str {
        &self.tasks[task].1.v4
    }

    fn log_of(&self, task: &str) -> PathBuf {
        self.tasks[task].0.folder().join(format!("{task}.heard"))
    }

    pub(super) fn run_peer(&self, task: &str, words: &str) -> Result<Output> {
        let (host, task) = &self.tasks[task];
        host.sh_in(Some(&task.netns), &format!("python3 -S {PEER} {words}"))?
            .ok()
    }

    /// Sends to every kind of group. Exactly `hearers` must get each datagram, once, and their answers must arrive.
    pub(super) fn ask(&mut self, step: &'static str, task: &str, hearers: &[&'static str]) -> Result<()> {
        self.run_peer(task, &format!("ask {step} {MARKER} {}", hearers.join(" ")))
            .context(step)?;
        self.expect(hearers, &[step; QUESTIONS])
    }

    /// Compares the whole logs, so a packet that should have been dropped fails a later step if it is slow.
    pub(super) fn expect(&mut self, hearers: &[&'static str], lines: &[&'static str]) -> Result<()> {
        for name in hearers {
            self.expected.entry(name).or_default().extend(lines);
        }

        for (name, expected) in &self.expected {
            let mut log = String::new();
            eventually(&format!("{name} to hear {lines:?}"), SETTLED, || {
                log = fs::read_to_string(self.log_of(name))?;
                Ok(log.lines().count() >= expected.len())
            })?;
            ensure!(
                log.lines().eq(expected.iter().copied()),
                "{name} has heard {log:?}, not {expected:?}"
            );
        }
        Ok(())
    }
}
