//! Runs a story in a fresh lab, with freshly built programs.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, ensure};
use lab::{DaemonOptions, Lab, Options};

/// Runs a story in a fresh lab with `nodes` nodes and a client, before any daemon starts. Panics with the logs if it
/// fails.
pub fn in_lab(name: &str, nodes: u8, story: impl FnOnce(&Lab) -> anyhow::Result<()>) {
    let options = Options {
        nodes,
        ..Options::default()
    };
    in_lab_with(name, options, story);
}

/// Like [`in_lab`], with other options.
pub fn in_lab_with(name: &str, options: Options, story: impl FnOnce(&Lab) -> anyhow::Result<()>) {
    let made = programs().and_then(|bin_dir| {
        Lab::new(
            name,
            Options {
                bin_dir: Some(bin_dir),
                ..options
            },
        )
    });
    let told = made.and_then(|lab| story(&lab).map_err(|error| error.context(lab.tail(60))));
    if let Err(error) = told {
        // The chain's first entry is the logs. The reason stands at both ends, since long output gets cut.
        let reasons: Vec<String> = error.chain().map(ToString::to_string).collect();
        panic!("{}\n{}", error.root_cause(), reasons.join("\n"));
    }
}

/// Like [`in_lab`], with a cluster of all nodes.
pub fn in_cluster(name: &str, nodes: u8, story: impl FnOnce(&Lab) -> anyhow::Result<()>) {
    in_lab(name, nodes, |lab| {
        lab.form_cluster().context("forming the cluster")?;
        story(lab)
    });
}

/// Whether the lab's nodes use IPVS. docs/design/datapaths.md lists the differences.
pub fn by_ipvs() -> bool {
    std::env::var("NETD_LAB_DATAPATH").is_ok_and(|mode| mode == "ipvs")
}

/// The rate `n` as a command argument, divided by ten on emulated CPUs.
pub fn rate(n: u32) -> String {
    let emulated = std::env::var("NETD_LANE").is_ok_and(|lane| lane.starts_with("kernel"));
    (if emulated { n / 10 } else { n }).to_string()
}

/// A lab whose daemons have no address in their configuration, and so find their own.
pub fn without_addresses(nodes: u8) -> Options {
    let daemon = DaemonOptions {
        no_addresses: true,
        ..DaemonOptions::default()
    };
    Options {
        nodes,
        daemon,
        ..Options::default()
    }
}

/// Forms a cluster without runners in a lab [`without_addresses`]. Its nodes use their IPv6 or their IPv4 addresses.
pub fn form_cluster_over(lab: &Lab, ipv6: bool) -> anyhow::Result<()> {
    let (first, others) = lab.nodes().split_first().context("a cluster needs a node")?;
    let manager = if ipv6 { first.at_v6(2377) } else { first.at(2377) };
    first.start_netd()?;
    first
        .netctl(&format!("cluster init --advertise-addr {manager}"))?
        .ok()?;
    let token = first.join_token()?;
    for node in others {
        node.start_netd()?;
        node.remember_manager(first);
        node.netctl(&format!("cluster join {token} {manager}"))?.ok()?;
    }
    for node in lab.nodes() {
        node.sees_ready(lab.nodes().len(), std::time::Duration::from_secs(40))?;
    }
    Ok(())
}

/// The folder of the binaries. `cargo xtask test` has built them; otherwise they are built here, so that
/// `cargo test -p tests` never tests old ones.
fn programs() -> anyhow::Result<PathBuf> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    if let Some(dir) = std::env::var_os("NETD_BIN_DIR") {
        return Ok(PathBuf::from(dir));
    }
    BUILT
        .get_or_init(|| build().map_err(|e| format!("{e:#}")))
        .clone()
        .map_err(anyhow::Error::msg)
}

fn build() -> anyhow::Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // Cargo's package variables for this test would rebuild `ring` and its dependents each time.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    let status = command
        .args(["build", "--quiet", "--workspace", "--exclude=netd-all", "--bins"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .status()
        .context("running cargo build")?;
    ensure!(status.success(), "cargo build failed ({status})");
    let exe = std::env::current_exe().context("asking for this program's path")?;
    exe.ancestors()
        .nth(2)
        .map(PathBuf::from)
        .context("this program is in no target folder")
}
