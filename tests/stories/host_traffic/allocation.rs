//! What happens to a host's connections when netd gives an address out, or releases it.

use anyhow::{Result, ensure};
use lab::{Lab, Process, eventually};
use tests::{no_problems, status, vip_of};

use super::{
    peer::{self, LIMIT},
    subnets::{add_machine, status_names},
};

/// The first VIP of the network `office`.
const ADMINISTRATOR: &str = "10.88.0.1";
/// An address in its first block.
const PRINTER: &str = "10.88.0.20";

pub(super) fn spares_peers(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;

    // This connection is older than the network, and silent.
    add_machine(lab, ADMINISTRATOR)?;
    let _session = peer::start(n2, None, &format!("hold any {ADMINISTRATOR} 7000"))?;
    n1.netctl("network create office --subnet 10.88.0.0/24")?.ok()?;
    n1.netctl("service create first --network office --detach")?.ok()?;
    ensure!(vip_of(n1, "first")?.v4.to_string() == "10.88.0.2");

    add_machine(lab, PRINTER)?;
    peer::call(n2, None, &format!("udp any {PRINTER} 7000 1"))?;
    status_names(n2, PRINTER, "they reach this host")?;
    eventually("the leader to name it", LIMIT, || {
        Ok(n1.netctl("status")?.stdout.contains(PRINTER))
    })?;
    n1.attach("desk", "office", None)?;
    peer::call(n1, None, &format!("udp any {PRINTER} 7000 1"))?;

    // A user's own choice stands, and this collision is a failure.
    let line = format!("service create clash --network office --vip {ADMINISTRATOR} --detach");
    let warning = n1.netctl(&line)?.ok()?.stderr;
    ensure!(warning.contains(&format!("n2 will lose {ADMINISTRATOR}")), "{warning}");
    eventually("n2 to report the loss", LIMIT, || {
        peer::call(lab.switch(), None, &format!("send {ADMINISTRATOR} {} 7000 1", n2.v4()))?;
        Ok(status(n2)?
            .problems
            .iter()
            .any(|problem| problem.contains(ADMINISTRATOR)))
    })?;

    n1.netctl("service rm clash")?.ok()?;
    no_problems(n2, LIMIT)?;
    peer::call(n2, None, &format!("tcp any {ADMINISTRATOR} 7000 1")).map(drop)
}

/// `outside` is the server of the outside machines.
pub(super) fn released_vip_leaks_nothing(lab: &Lab, outside: &Process) -> Result<()> {
    let n1 = lab.host("n1")?;
    let vip = vip_of(n1, "first")?.v4.to_string();
    let is_routed_inside = || anyhow::Ok(n1.sh(&format!("ip route get {vip}"))?.stdout.contains("nvh"));
    // With eBPF, a host's programs never reach a VIP.
    if tests::inspect_node(n1, "n1")?.datapath != Some(model::row::Datapath::Ipvs) {
        return Ok(());
    }
    eventually("the route to the VIP", LIMIT, is_routed_inside)?;

    add_machine(lab, &vip)?;
    let script = format!("exec 3<>/dev/udp/{vip}/7000; netctl service rm first && echo released >&3");
    n1.run(&["bash", "-c", &script])?.ok()?;
    peer::call(n1, None, &format!("udp any {PRINTER} 7000 later"))?;
    ensure!(!outside.output().contains("released"), "{}", outside.output());

    // The socket is closed now, which the next pass notices.
    n1.netctl("service create second --network office --detach")?.ok()?;
    eventually("the route to go", LIMIT, || Ok(!is_routed_inside()?)).map(drop)
}
