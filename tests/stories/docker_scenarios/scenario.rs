//! A scenario's script, what it needs, and its stored answers.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

/// Holds the names of the scenarios to run, with blanks between them. Default: all.
const CHOICE: &str = "NETD_LAB_SCENARIOS";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Needs {
    SharedCluster,
    /// A shared cluster whose nodes have the image `programs:1`.
    Programs,
    OwnCluster,
    /// The script forms the cluster.
    OwnHosts,
}

impl Needs {
    pub(super) fn is_own_lab(self) -> bool {
        matches!(self, Needs::OwnCluster | Needs::OwnHosts)
    }
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) name: String,
    pub(super) needs: Needs,
    pub(super) nodes: u8,
    /// More keys of `daemon.json`.
    pub(super) engine: Option<Value>,
}

/// What a script did.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) observed: String,
    pub(super) stderr: String,
    pub(super) succeeded: bool,
    pub(super) took: Duration,
}

pub(super) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

impl Scenario {
    /// The scenarios that [`CHOICE`] names, in the order of their names.
    pub(super) fn chosen() -> Result<Vec<Scenario>> {
        let choice = std::env::var(CHOICE).unwrap_or_default();
        let mut names: Vec<String> = choice.split_whitespace().map(str::to_owned).collect();
        if names.is_empty() {
            for entry in fs::read_dir(folder())? {
                let file = entry?.file_name();
                names.extend(file.to_string_lossy().strip_suffix(".sh").map(str::to_owned));
            }
        }
        names.sort();
        names.into_iter().map(Scenario::read).collect()
    }

    fn read(name: String) -> Result<Scenario> {
        let path = folder().join(format!("{name}.sh"));
        let script = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
        let header = |key: &str| script.lines().find_map(|line| line.strip_prefix(&format!("# {key}: ")));
        let needs = match header("Needs") {
            None => Needs::SharedCluster,
            Some("programs") => Needs::Programs,
            Some("own cluster") => Needs::OwnCluster,
            Some("own hosts") => Needs::OwnHosts,
            Some(other) => bail!("{name} needs {other:?}; try: programs, own cluster, or own hosts"),
        };
        let (nodes, engine) = (header("Nodes"), header("Engine"));
        ensure!(
            needs.is_own_lab() || nodes.or(engine).is_none(),
            "{name} cannot change the shared lab; add: # Needs: own cluster"
        );
        Ok(Scenario {
            needs,
            nodes: nodes.map_or(Ok(2), str::parse).context("reading Nodes")?,
            engine: engine.map(serde_json::from_str).transpose().context("reading Engine")?,
            name,
        })
    }

    pub(super) fn file(&self, extension: &str) -> PathBuf {
        folder().join(format!("{}.{extension}", self.name))
    }

    /// Fails unless netd's run equals Swarm's, or the difference that `NAME.netd` gives a reason for.
    pub(super) fn compare(&self, run: &Run) -> Result<()> {
        let swarm = fs::read_to_string(self.file("swarm"))
            .with_context(|| format!("Swarm's answer is missing; try: {CHOICE}={} {RECORD}", self.name))?;
        let Ok(own) = fs::read_to_string(self.file("netd")) else {
            return run.equals(&swarm);
        };
        let (reason, expected) = own.split_once('\n').unwrap_or_default();
        ensure!(reason.starts_with("# "), "the first line of its .netd gives no reason");
        ensure!(expected != swarm, "its .netd equals Swarm's answer; remove it");
        run.equals(expected)
    }

    /// Stores Swarm's answer. Fails if that replaces another one, which a person must look at.
    pub(super) fn refresh(&self, run: &Run) -> Result<()> {
        ensure!(
            run.succeeded && !run.observed.is_empty(),
            "the script failed or printed nothing\n{}{}",
            run.observed,
            run.stderr
        );
        let before = fs::read_to_string(self.file("swarm"));
        fs::write(self.file("swarm"), &run.observed)?;
        before.map_or(Ok(()), |before| {
            run.equals(&before).context("Swarm's answer changed, and is stored")
        })
    }
}

const RECORD: &str = "cargo xtask test --lane docker swarm_answers";

impl Run {
    fn equals(&self, expected: &str) -> Result<()> {
        ensure!(
            self.succeeded && self.observed == expected,
            "\n---- expected\n{expected}---- observed\n{}---- standard error\n{}",
            self.observed,
            self.stderr
        );
        Ok(())
    }
}
