//! `--strict`: what `protection=strict` costs a port, if a rule in DOCKER-USER concerns another port or that one.

use std::time::Duration;

use lab::eventually;
use xtask::bench::{Contender, Tunnel};

use super::{Effort, Figure, LOADS, Side, count, name, prefix};

const MEASURED_PORT: u16 = 80;
const OTHER_PORT: u16 = 81;

pub(super) fn compare_rules(
    side: &Side,
    contender: Contender,
    tunnel: Tunnel,
    effort: Effort,
) -> anyhow::Result<Vec<Figure>> {
    let n1 = side.lab.host("n1")?;
    let add_ban = |port: u16| {
        let source = side.lab.switch().v4();
        n1.sh(&format!(
            "iptables-nft -A DOCKER-USER -s {source} -p tcp --dport {port} -j DROP"
        ))?
        .ok()
    };

    // The baseline has the same ports and the first rule, so that only the setting differs.
    n1.netctl(&format!("service publish web {OTHER_PORT}:{MEASURED_PORT}"))?
        .ok()?;
    n1.script(
        "iptables-nft -N DOCKER-USER; iptables-nft -I FORWARD -j DOCKER-USER",
        &[],
    )?;
    add_ban(OTHER_PORT)?;
    let standard = count(side, contender, tunnel, effort, &[])?;

    n1.netctl("cluster update protection=strict")?.ok()?;
    wait_for_ban(side, OTHER_PORT)?;
    let unconcerned = count(side, contender, tunnel, effort, &[])?;

    add_ban(MEASURED_PORT)?;
    wait_for_ban(side, MEASURED_PORT)?;
    let concerned = count(side, contender, tunnel, effort, &[])?;

    let mut figures = Vec::new();
    for (case, counts) in [("unconcerned", unconcerned), ("concerned", concerned)] {
        for (at, (load, unit)) in LOADS.into_iter().enumerate() {
            let rounds = Vec::from_iter(counts.loads[at].iter().copied().zip(standard.loads[at].iter().copied()));
            let metric = format!("{}_{}{load}_strict_{case}", name(contender), prefix(tunnel));
            figures.extend(Figure::of_costs("mesh", metric, "standard", unit, &rounds));
        }
    }
    Ok(figures)
}

fn wait_for_ban(side: &Side, port: u16) -> anyhow::Result<()> {
    let probe = format!("--to {} -n 1 --timeout-ms 300", side.lab.host("n1")?.at(port));
    let is_banned = || Ok(tests::tally(side.lab.switch(), None, &probe)?.ok() == 0);
    eventually("the rule to hold", Duration::from_secs(20), is_banned).map(drop)
}
