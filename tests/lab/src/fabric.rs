//! The wire between the hosts: a bridge in the switch, one veth a host.
//!
//! Nothing is made in the machine's own namespaces, not even for a moment: `ip` runs inside the switch and makes both
//! ends of a link in the namespaces where they belong.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

/// The switch's address on the underlay, every host's default gateway and resolver.
pub const SWITCH_V4: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// As [`SWITCH_V4`], IPv6.
pub const SWITCH_V6: Ipv6Addr = Ipv6Addr::new(0xfd18, 0, 0, 0, 0, 0, 0, 1);
/// An address beyond the gateway: "the outside" for tasks.
pub const OUTSIDE_V4: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);
/// As [`OUTSIDE_V4`], IPv6.
pub const OUTSIDE_V6: Ipv6Addr = Ipv6Addr::new(0xfd19, 0, 0, 0, 0, 0, 0, 1);

/// A host's port on the switch.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    /// Name of the host and of its port on the bridge.
    pub(crate) name: String,
    pub(crate) init: u32,
    pub(crate) v4: Ipv4Addr,
    pub(crate) v6: Ipv6Addr,
}

/// Underlay addresses by place: nodes from .11, clients from .101.
pub(crate) fn address(position: u8) -> (Ipv4Addr, Ipv6Addr) {
    (
        Ipv4Addr::new(198, 18, 0, position),
        Ipv6Addr::new(0xfd18, 0, 0, 0, 0, 0, 0, u16::from(position)),
    )
}

/// Creates the links, with IPv4 addresses, IPv6 addresses or both.
pub(crate) fn build(switch: u32, ports: &[Port], (ipv4, ipv6): (bool, bool)) -> anyhow::Result<()> {
    // No spanning tree and no snooping: a port carries from the first packet.
    let mut lines = vec![
        "link set lo up".to_owned(),
        "link add br0 type bridge stp_state 0 forward_delay 0 mcast_snooping 0".to_owned(),
        "link set br0 up".to_owned(),
    ];
    if ipv4 {
        lines.push(format!("addr add {SWITCH_V4}/24 dev br0"));
        lines.push(format!("addr add {OUTSIDE_V4}/32 dev lo"));
    }
    if ipv6 {
        lines.push(format!("addr add {SWITCH_V6}/64 dev br0 nodad"));
        lines.push(format!("addr add {OUTSIDE_V6}/128 dev lo nodad"));
    }
    for Port { name, init, .. } in ports {
        lines.push(format!("link add {name} type veth peer name eth0 netns {init}"));
        lines.push(format!("link set {name} master br0 up"));
    }
    ip(switch, &lines)?;
    for port in ports {
        let mut lines = vec!["link set lo up".to_owned(), "link set eth0 up".to_owned()];
        if ipv4 {
            lines.push(format!("addr add {}/24 dev eth0", port.v4));
            lines.push(format!("route add default via {SWITCH_V4}"));
        }
        if ipv6 {
            lines.push(format!("addr add {}/64 dev eth0 nodad", port.v6));
            lines.push(format!("route add default via {SWITCH_V6}"));
        }
        ip(port.init, &lines)?;
    }
    Ok(())
}

/// Addresses on the wire between the switch and a host's second card: the switch's, and the host's.
pub(crate) fn second_wire(host: Ipv4Addr) -> ((Ipv4Addr, Ipv6Addr), (Ipv4Addr, Ipv6Addr)) {
    let position = host.octets()[3];
    let at = |end| {
        let v6 = Ipv6Addr::new(0xfd18, 1, u16::from(position), 0, 0, 0, 0, u16::from(end));
        (Ipv4Addr::new(198, 18, 100 + position, end), v6)
    };
    (at(1), at(2))
}

/// Gives a host a second card, `eth1`, whose wire leads to the switch and no further.
pub(crate) fn add_card(switch: u32, name: &str, init: u32, host: Ipv4Addr) -> anyhow::Result<()> {
    let (near, far) = second_wire(host);
    let ends = [(switch, format!("{name}b"), near), (init, "eth1".to_owned(), far)];
    ip(
        switch,
        &[format!("link add {name}b type veth peer name eth1 netns {init}")],
    )?;
    for (ns, device, (v4, v6)) in ends {
        let up = format!("link set {device} up");
        let addresses = [
            format!("addr add {v4}/24 dev {device}"),
            format!("addr add {v6}/64 dev {device} nodad"),
        ];
        ip(ns, &[vec![up], addresses.to_vec()].concat())?;
    }
    Ok(())
}

/// Takes the host's port on the bridge down or up: as if its cable were pulled.
pub(crate) fn set_link(switch: u32, port: &str, up: bool) -> anyhow::Result<()> {
    ip(switch, &[format!("link set {port} {}", if up { "up" } else { "down" })])
}

/// Runs a batch of `ip` in the network namespace of a process; process numbers in it are those of the caller.
fn ip(init: u32, lines: &[String]) -> anyhow::Result<()> {
    let mut child = Command::new("nsenter")
        .args(["-t", &init.to_string(), "-n", "--", "ip", "-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("running ip in a host; try: install iproute2 and util-linux")?;
    let mut stdin = child.stdin.take().context("ip takes no input")?;
    let batch = lines.iter().map(|l| format!("{l}\n")).collect::<String>();
    // When ip has ended early, its message below is the better reason.
    let _ = stdin.write_all(batch.as_bytes());
    drop(stdin);
    let out = child.wait_with_output().context("waiting for ip")?;
    if !out.status.success() {
        bail!(
            "ip refused one of:\n{batch}{}",
            String::from_utf8_lossy(&out.stderr).trim_end()
        );
    }
    Ok(())
}

/// `a:p`, with brackets around IPv6.
pub(crate) fn socket_address(ip: IpAddr, port: u16) -> String {
    std::net::SocketAddr::new(ip, port).to_string()
}
