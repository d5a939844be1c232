//! A floating address leaves a holder whose netd is stopped or locked, once that holder no longer serves it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{address_kept, in_lab, managers, tally};

use crate::cluster_address::{BOTH, SOON, V4, addresses_on, held_by, lets_go, prepare};

/// Longer than the standbys take to judge a stopped holder and to displace it.
const JUDGED: Duration = Duration::from_secs(12);

/// n1 and n2 can hold the addresses. The only task runs on n3, and all three are managers.
fn start(lab: &Lab) -> Result<()> {
    managers::form(lab, 3)?;
    prepare(lab)?;
    for address in BOTH {
        let line = format!("address add {address} --constraint node.hostname!=n3");
        lab.host("n1")?.netctl(&line)?.ok()?;
    }
    Ok(())
}

/// Gives the task another address, which a frozen table lacks. An update would wait for the frozen node.
fn replace_task(manager: &Host) -> Result<()> {
    eventually("a leader", SOON, || {
        Ok(manager.netctl("service scale web=0 --detach")?.success())
    })?;
    eventually("the task to end", SOON, || {
        Ok(tests::inspect_service(manager, "web")?.backends.is_empty())
    })?;
    manager.netctl("service scale web=1 --detach")?.ok().map(drop)
}

/// Both families and both protocols, also for a client that has to ask for the address anew.
fn all_clients_are_served(lab: &Lab) -> Result<()> {
    let client = lab.client()?;
    for round in ["with a cached MAC", "after a new query"] {
        for address in BOTH {
            for flags in ["", "--udp"] {
                eventually(&format!("{address} {flags} {round}"), SOON, || {
                    address_kept(client, None, &format!("--to {address}:80 -n 20 {flags}")).map(|_| true)
                })?;
            }
        }
        client.sh("ip neighbour flush dev eth0")?.ok()?;
    }
    Ok(())
}

fn takes_over(standby: &Host, reason: &str) -> Result<()> {
    held_by(standby, [standby])?;
    ensure!(
        standby.netd_log()?.contains(reason),
        "no line of the log says {reason:?}"
    );
    Ok(())
}

#[test]
fn a_locked_holder_keeps_an_address_only_while_it_leads_to_the_tasks() {
    in_lab("floatlock", 3, |lab| {
        let [n1, n2, _] = lab.nodes() else { unreachable!() };
        start(lab)?;
        n1.netctl("cluster update autolock=true")?.ok()?;
        eventually("n1 to be sealed", SOON, || {
            Ok(n1.folder().join("state/identity/lock").exists())
        })?;
        n1.kill_netd()?;
        n1.start_netd()?;
        ensure!(n1.netctl("status")?.stderr.contains("locked"));

        let load = format!("--to {V4}:80 --udp --rate 20 --duration {}", JUDGED.as_secs());
        ensure!(tally(lab.client()?, None, &load)?.errors() == 0);
        ensure!(addresses_on(n2)? == 0, "an address has left a holder that served it");

        replace_task(n2)?;
        takes_over(n2, "the present tasks of web")?;
        lets_go(n1)?;
        all_clients_are_served(lab)
    });
}

#[test]
#[ignore = "lane packets"]
fn a_standby_announces_over_a_stopped_holder_until_it_returns() {
    in_lab("floatstop", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        start(lab)?;

        n1.stop_netd()?;
        replace_task(n3)?;
        takes_over(n2, "the present tasks of web").context("a new task")?;
        all_clients_are_served(lab)?;
        ensure!(addresses_on(n1)? == 2, "a stopped netd cannot have dropped them");
        let shown = n3.netctl(&format!("address inspect {V4}"))?.ok()?.stdout;
        ensure!(shown.contains("it lost the address"), "{shown}");

        n2.stop_netd()?;
        n2.start_netd()?;
        n1.start_netd()?;
        held_by(n2, lab.nodes()).context("the return of n1")?;
        all_clients_are_served(lab)?;

        // No change of the cluster tells of this fault, so only the standby's probes can find it.
        n1.sees_ready(3, SOON)?;
        n2.stop_netd()?;
        drop_tunnel_from(lab, n2)?;
        takes_over(n1, "get no answer").context("a broken tunnel")?;
        all_clients_are_served(lab)
    });
}

/// Makes the switch divert the VXLAN packets that `node` sends.
fn drop_tunnel_from(lab: &Lab, node: &Host) -> Result<()> {
    let script = "tc qdisc add dev $1 clsact
        tc filter add dev $1 ingress protocol ip u32 match ip dport 4789 0xffff action mirred egress redirect dev lo";
    lab.switch().script(script, &[node.name()]).map(drop)
}
