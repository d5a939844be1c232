//! `bench cni`: ADD and DEL of netd-cni, beside the reference plug-ins `bridge` and `host-local`.
//!
//! It adds 20 containers one after another over IPv4, and then deletes them. Each time includes the start of the
//! plug-in.

use std::path::Path;

use anyhow::Context;
use lab::{Host, Lab, Options, Podman};
use serde_json::{Value, json};
use xtask::{engines, packages};

use super::Effort;
use super::figure::Figure;

/// Adds 20 containers one after another, then deletes them. Prints the mean microseconds of each verb.
const ROUND: &str = r#"
export CNI_PATH=$3 CNI_IFNAME=eth0 LC_ALL=C
for n in {1..20}; do ip netns add c$n; done
for verb in ADD DEL; do
    # The kernel dismantles the last round's namespaces in the background.
    sleep 1
    began=${EPOCHREALTIME/.}
    for n in {1..20}; do
        CNI_COMMAND=$verb CNI_CONTAINERID=c$n CNI_NETNS=/run/netns/c$n "$1" <<<"$2" >&2
    done
    echo $(((${EPOCHREALTIME/.} - began) / 20))
done
for n in {1..20}; do ip netns del c$n; done
"#;

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    packages::ensure(packages::DOCKER)?;
    engines::ensure_podman(&[Podman::V4])?;
    let lab = Lab::new("cni", Options::new(1, 1, programs))?;
    lab.form_cluster()?;
    // On netd's host, each device of the contender would wake netd.
    let (node, other) = (lab.host("n1")?, lab.client()?);
    node.netctl("network create app --subnet 10.77.0.0/16")?.ok()?;
    let reference = Podman::V4.folder().join("root/usr/lib/cni");
    let own = || round(node, programs, json!({"type": "netd-cni"}));
    let bridge = |masquerade: bool| {
        let ipam = json!({"type": "host-local", "subnet": "10.78.0.0/16", "dataDir": other.folder()});
        round(
            other,
            &reference,
            json!({"type": "bridge", "isDefaultGateway": true, "ipMasq": masquerade, "ipam": ipam}),
        )
    };
    // The first calls load netd's programs, and create the bridge.
    own()?;
    bridge(false)?;
    let rounds = (0..effort.rounds).map(|_| Ok((own()?, [bridge(false)?, bridge(true)?])));
    let rounds: Vec<_> = rounds.collect::<anyhow::Result<_>>()?;
    let mut figures = Vec::new();
    for (c, contender) in ["bridge", "bridge with ipMasq"].into_iter().enumerate() {
        for (v, verb) in ["add", "del"].into_iter().enumerate() {
            let pairs = Vec::from_iter(rounds.iter().map(|(own, others)| (own[v], others[c][v])));
            figures.extend(Figure::of_costs("cni", verb, contender, "ms", &pairs));
        }
    }
    Ok(figures)
}

/// The milliseconds of one ADD and of one DEL.
fn round(host: &Host, plugins: &Path, mut config: Value) -> anyhow::Result<[f64; 2]> {
    (config["cniVersion"], config["name"]) = ("1.0.0".into(), "app".into());
    let plugins = plugins.to_string_lossy();
    let program = format!("{plugins}/{}", config["type"].as_str().unwrap_or_default());
    let printed = host
        .run(&["bash", "-ec", ROUND, "bash", &program, &config.to_string(), &plugins])?
        .ok()?;
    let (add, del) = printed
        .stdout
        .trim()
        .split_once('\n')
        .context("the round printed no times")?;
    Ok([add.parse::<f64>()? / 1000.0, del.parse::<f64>()? / 1000.0])
}
