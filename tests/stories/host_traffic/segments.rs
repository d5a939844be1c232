//! TCP segments fit the tunnel from the handshake on, also if the task announces larger ones.

use anyhow::{Result, ensure};
use lab::{Host, Lab, OUTSIDE_V4, OUTSIDE_V6, eventually};
use tests::{
    encryption::{provide_wireguard, set_encryption},
    known,
};

use super::peer::{self, LIMIT};

/// The bytes of TCP's timestamps, which Linux subtracts from the segment size that it reports.
const TIMESTAMPS: u32 = 12;

pub(super) fn fit_the_network(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    pretend_inner_network(n2, "web")?;
    check_all_paths(lab, "web", 8080, 1450)?;

    n1.netctl("network create narrow --subnet 10.78.0.0/16 --ipv6 --mtu 1300")?
        .ok()?;
    n1.netctl("service create thin --network narrow --publish 8081:80 --detach")?
        .ok()?;
    n2.attach("thin", "narrow", Some("thin"))?;
    let _server = peer::start(n2, Some("thin"), "serve 80")?;
    pretend_inner_network(n2, "thin")?;
    check_all_paths(lab, "thin", 8081, 1300)
}

pub(super) fn fit_the_encrypted_tunnel(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(provide_wireguard)?;
    set_encryption(lab.host("n1")?, "on")?;
    check_all_paths(lab, "web", 8080, 1370)
}

/// Makes a task announce and send segments for an MTU of 1500, as a container of Docker in Docker does.
fn pretend_inner_network(host: &Host, task: &str) -> Result<()> {
    for line in [
        "ip route add default via 169.254.1.1 dev eth0 onlink table 7 mtu lock 1500",
        "ip -6 route add default via fe80::1 dev eth0 table 7 mtu lock 1500",
        "ip rule add priority 7 table 7",
        "ip -6 rule add priority 7 table 7",
    ] {
        host.sh_in(Some(task), line)?.ok()?;
    }
    Ok(())
}

/// Checks the outgoing connections of a service's task on n2, and its published port on each node.
fn check_all_paths(lab: &Lab, service: &str, port: u16, mtu: u32) -> Result<()> {
    known(lab, service, 1)?;
    for to in [OUTSIDE_V4.to_string(), OUTSIDE_V6.to_string()] {
        check_connection(lab.host("n2")?, Some(service), &to, 7000, mtu)?;
    }
    for node in lab.nodes() {
        for to in [node.v4().to_string(), node.v6().to_string()] {
            check_connection(lab.client()?, None, &to, port, mtu)?;
        }
    }
    Ok(())
}

fn check_connection(host: &Host, netns: Option<&str>, to: &str, port: u16, mtu: u32) -> Result<()> {
    let mut sizes = String::new();
    eventually(&format!("a transfer with {to} port {port}"), LIMIT, || {
        sizes = peer::call(host, netns, &format!("tcp any {to} {port} 300000"))?;
        Ok(true)
    })?;

    let headers = if to.contains(':') { 60 } else { 40 };
    let fitting = mtu - headers - TIMESTAMPS;
    ensure!(
        sizes.trim() == format!("{fitting} {fitting}"),
        "{to} port {port}: not {fitting}, but {sizes}"
    );
    Ok(())
}
