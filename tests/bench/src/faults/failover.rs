//! For how long new connections fail at a published port, a VIP and a name, after one of three backends' nodes fails.
//!
//! An outside client calls the published port of n1, and a task on n2 calls the VIP and the name. n3 fails. A figure
//! is the time from the fault to the start of the last try that failed, so its range shows the worst round.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use lab::{Host, Lab, Options, until};
use tests::{
    create_app_network,
    half_alive::{Requests, TRY_LIMIT},
    known,
};
use xtask::ui::during;

use crate::{Effort, figure::Figure};

const LIMIT: Duration = Duration::from_secs(120);
/// By then each fault has led to a verdict, so that a gap after the first suspicion would show.
const WATCHED: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, Copy)]
enum Fault {
    PowerCut,
    /// All processes end, and the kernel stays.
    EndProcesses,
    Freeze,
    LostLink,
}

impl Fault {
    const ALL: [Fault; 4] = [Fault::Freeze, Fault::LostLink, Fault::EndProcesses, Fault::PowerCut];

    fn begin(self, node: &Host) -> Result<()> {
        match self {
            Fault::PowerCut => node.power_cut(),
            Fault::EndProcesses => node.kill_processes(),
            Fault::Freeze => node.freeze(),
            Fault::LostLink => node.cut(),
        }
    }

    fn end(self, node: &Host) -> Result<()> {
        match self {
            Fault::PowerCut | Fault::EndProcesses => node.power_on(),
            Fault::Freeze => node.thaw(),
            Fault::LostLink => node.heal(),
        }
    }
}

pub(super) fn run(programs: &Path, effort: Effort, datapath: &str, nodes: u8) -> Result<Vec<Figure>> {
    let lab = Lab::new("failover", Options::new(nodes, 1, programs))?;
    for node in lab.nodes() {
        node.use_data_path(datapath)?;
    }
    during(&format!("forming {nodes} nodes on {datapath}"), || deploy(&lab))?;

    let mut figures = Vec::new();
    for fault in Fault::ALL {
        let rounds = during(&format!("{fault:?}"), || {
            (0..effort.rounds)
                .map(|_| measure(&lab, fault))
                .collect::<Result<Vec<_>>>()
        })?;
        for (index, way) in ["port", "vip", "name"].into_iter().enumerate() {
            let seconds = Vec::from_iter(rounds.iter().map(|round| round[index]));
            let metric = format!("{datapath}_{nodes}_nodes_{fault:?}_{way}");
            figures.push(Figure::own("faults", metric, "s", &seconds));
        }
    }
    Ok(figures)
}

fn deploy(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    for node in ["n1", "n2", "n3"] {
        n1.netctl(&format!("node label {node} serves=yes"))?.ok()?;
    }

    let on_three = "--mode global --constraint node.labels.serves==yes";
    let serve = format!("{} serve --port 80", n1.tool());
    for service in [
        format!("web {on_three} -p 80:80 -- {serve}"),
        format!("named {on_three} --endpoint-mode dnsrr -- {serve}"),
        "asker --constraint node.hostname==n2 -- sleep 86400".to_owned(),
    ] {
        n1.netctl(&format!("service create --network app {service}"))?.ok()?;
    }
    Ok(())
}

/// Returns the seconds for the published port, the VIP and the name.
fn measure(lab: &Lab, fault: Fault) -> Result<[f64; 3]> {
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    wait_until_all_serve(lab)?;
    let asker = n2.script("pgrep -xf 'sleep 86400'", &[])?.stdout;
    let netns = format!("/proc/{}/ns/net", asker.trim());

    let mut clients = Vec::new();
    for (host, netns, target) in [
        (lab.client()?, None, n1.at(80)),
        (n2, Some(netns.as_str()), "web:80".to_owned()),
        (n2, Some(netns.as_str()), "named:80".to_owned()),
    ] {
        let target = [target];
        clients.push((Requests::start_strict(host, netns, &target)?, target));
    }

    let began = Vec::from_iter(clients.iter().map(|(requests, _)| requests.age()));
    fault.begin(n3)?;
    std::thread::sleep(WATCHED + TRY_LIMIT);

    let mut seconds = [0.0; 3];
    for (index, (requests, target)) in clients.iter_mut().enumerate() {
        let last = requests.last_failure(target)?.context("no request has met the fault")?;
        seconds[index] = last.saturating_sub(began[index]).as_secs_f64();
    }
    fault.end(n3)?;
    Ok(seconds)
}

/// Waits until n3 has its share again. A node that has failed several times is avoided for a while.
fn wait_until_all_serve(lab: &Lab) -> Result<()> {
    for node in [lab.host("n1")?, lab.host("n2")?] {
        until("a healthy cluster", LIMIT, || node.netctl("status")?.ok().map(Some))?;
    }
    known(lab, "web", 3)?;
    known(lab, "named", 3)
}
