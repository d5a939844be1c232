//! Clusters that need neither encryption nor an opt-out: one on a VPN's device, and one on loopback.

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use tests::{
    answers_ping,
    encryption::{SWITCHED, kernel_has_wireguard, provide_wireguard, start_wireguard_go},
    in_lab, in_lab_with, list_nodes, no_problems, without_addresses,
};

use super::scene::{refused, setting};

const WAYS_OUT: [&str; 3] = ["names no VPN device", "update encryption=on", "update encryption=off"];

fn status_warns(host: &Host, expected: bool) -> Result<()> {
    eventually("the status to follow", SWITCHED, || {
        Ok(host.netctl("status")?.stdout.contains(WAYS_OUT[0]) == expected)
    })
    .map(drop)
}

#[test]
fn a_cluster_on_a_vpn_admits_only_nodes_on_one() {
    in_lab("on-vpn", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let set_up = "ip address add 198.19.9.$1/24 dev wg0; ip link set wg0 up";
        for (node, number) in [(n1, "1"), (n2, "2")] {
            start_wireguard_go(node, "wg0")?;
            node.script(set_up, &[number])?;
            node.use_default_encryption()?;
            node.start_netd()?;
        }
        n1.init_cluster_with("--data-path-addr wg0")?;
        ensure!(setting(n1, "encryption")? == "waived");

        let join = format!("cluster join {} {}", n1.join_token()?, n1.at(2377));
        refused(n2, &join, &WAYS_OUT)?;
        ensure!(list_nodes(n1)?.len() == 1, "a refused node stays");
        n2.netctl(&format!("{join} --data-path-addr wg0"))?.ok()?;

        provide_wireguard(n2)?;
        refused(
            n2,
            &format!("cluster advertise {} --data-path-addr eth0", n2.v4()),
            &WAYS_OUT,
        )?;
        status_warns(n2, false)?;

        // A member starts although its device is no VPN's any more, and says so.
        n2.stop_netd()?;
        n2.script(
            &format!("ip link del wg0; ip link add wg0 type bridge; {set_up}"),
            &["2"],
        )?;
        n2.start_netd()?;
        status_warns(n2, true)?;
        n1.netctl("cluster update encryption=off --detach")?.ok()?;
        ensure!(setting(n1, "encryption")? == "off");
        status_warns(n2, false)
    });
}

#[test]
fn a_cluster_encrypts_before_it_leaves_loopback() {
    in_lab_with("on-loopback", without_addresses(2), |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        for node in lab.nodes() {
            node.use_default_encryption()?;
            node.start_netd()?;
        }
        n1.netctl("cluster init --listen-addr 127.0.0.1")?.ok()?;
        let first = n1.attach("task", "default", None)?;

        let advertise = format!("cluster advertise {}", n1.v4());
        if !kernel_has_wireguard(n1)? {
            ensure!(setting(n1, "encryption")? == "waived");
            refused(n1, &advertise, &["no WireGuard", "update encryption=off"])?;
        }
        lab.nodes().iter().try_for_each(provide_wireguard)?;
        n1.netctl(&advertise)?.ok()?;
        ensure!(setting(n1, "encryption")? == "on" && setting(n1, "encryption-port")? == "4789");

        n2.join(n1, &n1.join_token()?)?.ok()?;
        n2.attach("task", "default", None)?;
        eventually("the tasks to meet", SWITCHED, || {
            answers_ping(n2, "task", &first.v4).map(|_| true)
        })?;
        no_problems(n1, SWITCHED)
    });
}
