//! Makes the lab's hosts into the machines that the model describes.

use std::path::PathBuf;

use anyhow::Result;
use lab::{Host, Lab, Options, wireguard::provide_wireguard};

use super::host;
use crate::plan::commands::AGENT;
use crate::spec::machines::{
    BANNED_TCP_PORTS, CONTAINER, CONTAINER_HOST, FIREWALL_HOST, HOST_PORT, LIMITED_TCP_PORT, METADATA, NEIGHBOUR,
    OUTSIDE_PORTS,
};
use crate::spec::{Family, Node, Place};

/// The namespace of the plain container.
const CONTAINER_NAMESPACE: &str = "plain";

/// `$1` is the container's namespace, and `$2` its address.
const CREATE_CONTAINER: &str = r#"
ip link add docker0 type veth peer name eth0 netns "$1"
ip address add 172.17.0.1/16 dev docker0
ip link set docker0 up
ip -n "$1" address add "$2/16" dev eth0
ip -n "$1" link set eth0 up
ip -n "$1" route add default via 172.17.0.1
echo 1 >/proc/sys/net/ipv4/ip_forward
iptables-legacy -w -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
"#;

/// Anybody on the nodes' link can send them packets for the networks' subnets. `$1` and `$2` are a node's addresses.
const ROUTE_SUBNETS: &str = r#"
ip route add 10.200.0.0/14 via "$1"
ip route add fd77::/16 via "$2"
"#;

/// Gives the router the addresses `$1` and `$2`. Fails if it has a default route, by which a probe could leave the lab.
const MOCK_METADATA: &str = r#"
test -z "$(ip route show default; ip -6 route show default)"
ip address add "$1" dev lo
ip address add "$2" dev lo nodad
"#;

/// Makes an empty `DOCKER-USER` with the program `$1`.
const RESET_DOCKER_USER: &str = r#"
if "$1" -w -N DOCKER-USER; then "$1" -w -I FORWARD -j DOCKER-USER; fi
"$1" -w -F DOCKER-USER
"#;

/// Bans the client `$2` from the TCP ports `$3`, and from all of UDP. Its replies to tasks still pass.
const BAN_CLIENT: &str = r#"
"$1" -w -A DOCKER-USER -i eth0 -s "$2" -p tcp --dport "$3" -j DROP
"$1" -w -A DOCKER-USER -s "$2" -p udp -m conntrack --ctstate NEW -j DROP
"#;

/// Limits the TCP port `$2` to the lab's IPv4 addresses.
const ADMIT_ONLY_THE_LAB: &str = r#""$1" -w -A DOCKER-USER -i eth0 ! -s 198.18.0.0/15 -p tcp --dport "$2" -j DROP"#;

/// The machines that have an agent, with the name under which it reports.
pub(super) fn places() -> impl Iterator<Item = (Place, String)> {
    let outside = [
        (Place::Neighbour, "neighbour"),
        (Place::Internet, "internet"),
        (Place::Container, "container"),
    ];
    let outside = outside.map(|(place, name)| (place, name.to_owned()));
    outside
        .into_iter()
        .chain(Node::ALL.map(|node| (Place::Host(node), node.to_string())))
}

pub(super) fn create_lab() -> Result<Lab> {
    let options = Options {
        bin_dir: std::env::var_os("NETD_BIN_DIR").map(PathBuf::from),
        ..Options::default()
    };
    Lab::new("model", options)
}

pub(super) fn furnish(lab: &Lab) -> Result<()> {
    let agent = std::env::current_exe()?.with_file_name("netmodel-agent");
    for machine in lab.nodes().iter().chain([lab.client()?, lab.switch()]) {
        machine.run(&["ln", "-s", &agent.to_string_lossy(), AGENT])?.ok()?;
    }

    for node in Node::ALL {
        let host = host(lab, node);
        let second = node.second_addresses();
        for (address, options) in second.iter().zip(["24", "64 nodad"]) {
            host.sh(&format!("ip address add {address}/{options} dev eth0"))?.ok()?;
        }
        provide_wireguard(host)?;
    }

    let container_host = host(lab, CONTAINER_HOST);
    container_host.make_netns(CONTAINER_NAMESPACE)?;
    container_host.script(CREATE_CONTAINER, &[CONTAINER_NAMESPACE, &CONTAINER.to_string()])?;

    for (outside, node) in [(lab.client()?, Node(1)), (lab.switch(), Node(3))] {
        let [v4, v6] = Family::BOTH.map(|family| node.first_addresses().get(family).map(|own| own.to_string()));
        outside.script(ROUTE_SUBNETS, &[&v4.unwrap_or_default(), &v6.unwrap_or_default()])?;
    }

    let metadata = Vec::from_iter(METADATA.iter().map(|address| address.to_string()));
    lab.switch().script(MOCK_METADATA, &[&metadata[0], &metadata[1]])?;

    places().try_for_each(|(place, name)| start_agent(lab, place, &name))
}

fn has_nf_tables(host: &Host) -> Result<bool> {
    let rules = "add table ip probe; add chain ip probe forward { type filter hook forward priority 0; }";
    Ok(host.run(&["nft", "--check", rules])?.success())
}

pub(super) fn set_ban(lab: &Lab, has_ban: bool) -> Result<()> {
    let host = host(lab, FIREWALL_HOST);
    let variant = if has_nf_tables(host)? { "nft" } else { "legacy" };
    let ports = format!("{}:{}", BANNED_TCP_PORTS.start(), BANNED_TCP_PORTS.end());

    for (program, client) in ["iptables", "ip6tables"].into_iter().zip(NEIGHBOUR.iter()) {
        let program = format!("{program}-{variant}");
        host.script(RESET_DOCKER_USER, &[&program])?;
        if has_ban {
            host.script(BAN_CLIENT, &[&program, &client.to_string(), &ports])?;
        }
        if has_ban && client.is_ipv4() {
            host.script(ADMIT_ONLY_THE_LAB, &[&program, &LIMITED_TCP_PORT.to_string()])?;
        }
    }
    Ok(())
}

fn start_agent(lab: &Lab, place: Place, name: &str) -> Result<()> {
    let outside_ports = OUTSIDE_PORTS.map(|port| port.to_string()).join(",");
    let agent = format!("{AGENT} --machine {name}");
    let (machine, line) = match place {
        Place::Neighbour => (lab.client()?, format!("{agent} --listen {outside_ports}")),
        Place::Internet => (lab.switch(), format!("{agent} --listen {outside_ports} --resolver")),
        Place::Host(node) => (host(lab, node), format!("{agent} --listen {HOST_PORT}")),
        Place::Container => (
            host(lab, CONTAINER_HOST),
            format!("nsenter --net=/run/netns/{CONTAINER_NAMESPACE} {agent}"),
        ),
        Place::Task(task) => anyhow::bail!("netd starts the agent of {task}"),
    };
    machine.keep(machine.spawn(&format!("agent-{name}"), &Vec::from_iter(line.split(' ')))?)
}
