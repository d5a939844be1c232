//! Real faults on the hosts of a lab. None reaches beyond its host's namespaces.

use anyhow::{Context, Result};
use lab::{Host, Lab, Process};

use super::doctor::SOON;

#[must_use]
pub(crate) struct Fault<'a>(Box<dyn FnOnce() -> Result<()> + 'a>);

impl<'a> Fault<'a> {
    pub(crate) fn mend(self) -> Result<()> {
        self.0()
    }

    fn script(host: &'a Host, make: &str, mend: &str) -> Result<Fault<'a>> {
        host.script(make, &[])?;
        let mend = mend.to_owned();
        Ok(Fault(Box::new(move || host.script(&mend, &[]).map(drop))))
    }

    /// The fault lasts as long as this process.
    fn process(mut process: Process) -> Fault<'a> {
        Fault(Box::new(move || {
            process.kill();
            Ok(())
        }))
    }
}

/// The switch's port drops frames above 1400 bytes in silence.
pub(crate) fn narrow_switch_port<'a>(lab: &'a Lab, host: &Host) -> Result<Fault<'a>> {
    // With these hooks, a bridge fragments packets. Each namespace has its own settings.
    let hooks = "net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0";
    lab.switch().sh(&format!("sysctl -ew {hooks}"))?.ok()?;
    // A veth lets a packet of several segments pass whatever its size. A wire does not.
    for node in lab.nodes() {
        node.sh("ip link set eth0 gso_max_segs 1")?.ok()?;
    }
    let set = |mtu| format!("ip link set {} mtu {mtu}", host.name());
    Fault::script(lab.switch(), &set(1400), &set(1500))
}

pub(crate) fn narrow_device(host: &Host) -> Result<Fault<'_>> {
    Fault::script(host, "ip link set eth0 mtu 1400", "ip link set eth0 mtu 1500")
}

/// The switch drops 4789/udp towards the host, as a cloud's security group would.
pub(crate) fn tunnel_closed_in_switch<'a>(lab: &'a Lab, host: &Host) -> Result<Fault<'a>> {
    let port = host.name();
    // Classic BPF for "UDP to port 4789", with the offsets of the protocol and the port. Verdict 2 drops.
    let (protocol, to) = if host.address().is_ipv4() { (23, 36) } else { (20, 56) };
    let program = format!("6,48 0 0 {protocol},21 0 3 17,40 0 0 {to},21 0 1 4789,6 0 0 2,6 0 0 0");
    let make = format!("tc qdisc add dev {port} clsact; tc filter add dev {port} egress bpf da bytecode '{program}'");
    Fault::script(lab.switch(), &make, &format!("tc qdisc del dev {port} clsact"))
}

fn iptables(host: &Host) -> &'static str {
    if host.address().is_ipv4() {
        "iptables-legacy -w"
    } else {
        "ip6tables-legacy -w"
    }
}

/// `rule` is a chain with matches, such as `INPUT -p udp --dport 4789`.
pub(crate) fn drop_rule<'a>(host: &'a Host, rule: &str) -> Result<Fault<'a>> {
    let command = |verb| format!("{} {verb} {rule} -j DROP", iptables(host));
    Fault::script(host, &command("-I"), &command("-D"))
}

/// netd overcomes this one by itself.
pub(crate) fn forward_policy_drop(host: &Host) -> Result<Fault<'_>> {
    let set = |policy| format!("{} -P FORWARD {policy}", iptables(host));
    Fault::script(host, &set("DROP"), &set("ACCEPT"))
}

/// The same policy in a table that only its owner may change, as newer firewalld makes them.
pub(crate) fn locked_forward_policy_drop(host: &Host) -> Result<Fault<'_>> {
    const SCRIPT: &str = "(echo 'add table inet locked { flags owner; }'
        echo 'add chain inet locked forward { type filter hook forward priority 0; policy drop; }'
        sleep 600) | nft -i";
    Ok(Fault::process(host.spawn("firewall", &["sh", "-c", SCRIPT])?))
}

pub(crate) fn clock_off(host: &Host, minutes: i32) -> Result<Fault<'_>> {
    tests::half_alive::step_clock(host, minutes).map(Fault)
}

fn state(host: &Host) -> String {
    host.folder().join("state").display().to_string()
}

/// Gives the log a disk of its own, for [`full_disk`]. Call it before netd starts.
pub(crate) fn mount_log_disk(host: &Host) -> Result<()> {
    host.script(
        "mkdir -p $1/raft; mount -t tmpfs -o size=512m,mode=700 none $1/raft",
        &[&state(host)],
    )
    .map(drop)
}

pub(crate) fn full_disk(host: &Host) -> Result<Fault<'_>> {
    let log = format!("{}/raft", state(host));
    Fault::script(
        host,
        &format!("mount -o remount,size=48m {log}; ! head -c 64M /dev/zero >{log}/ballast"),
        &format!("rm {log}/ballast; mount -o remount,size=512m {log}"),
    )
}

pub(crate) fn open_state_folder(host: &Host) -> Result<()> {
    host.script("chmod 777 $1", &[&state(host)]).map(drop)
}

/// Demands IPVS, so that netd does not start. Fails on a kernel that has it.
pub(crate) fn missing_module(host: &Host) -> Result<Fault<'_>> {
    host.stop_netd()?;
    host.use_data_path("ipvs")?;
    host.start_netd()
        .err()
        .context("netd has started, but this fault needs a kernel without IPVS")?;
    Ok(Fault(Box::new(|| {
        host.use_data_path("ebpf")?;
        host.start_netd().map(drop)
    })))
}

/// `taker` gets the address of `owner` beside its own.
pub(crate) fn same_address<'a>(lab: &'a Lab, taker: &'a Host, owner: &Host) -> Result<Fault<'a>> {
    let address = owner.address();
    // Otherwise chance decides whether the owner loses its resolver too.
    let mac = owner.script("ip -br link show eth0 | awk '{printf $3}'", &[])?.stdout;
    lab.switch()
        .sh(&format!("ip neighbour replace {address} lladdr {mac} dev br0"))?
        .ok()?;
    let (length, flags) = if address.is_ipv4() {
        (32, "")
    } else {
        (128, "nodad preferred_lft 0")
    };
    taker
        .sh(&format!("ip address add {address}/{length} dev eth0 {flags}"))?
        .ok()?;
    Ok(Fault(Box::new(move || {
        taker.sh(&format!("ip address del {address}/{length} dev eth0"))?.ok()?;
        for host in lab.nodes().iter().chain([lab.client()?]) {
            host.sh(&format!("ip neighbour flush to {address}"))?.ok()?;
        }
        Ok(())
    })))
}

/// The lab's resolver stops answering this host.
pub(crate) fn dead_resolver<'a>(lab: &'a Lab, host: &Host) -> Result<Fault<'a>> {
    drop_rule(lab.switch(), &format!("INPUT -s {} -p udp --dport 53", host.address()))
}

pub(crate) fn port_taken(host: &Host, port: u16) -> Result<Fault<'_>> {
    let mut server = host.spawn(
        "squatter",
        &["lab-tool", "serve", "--task", "squatter", "--port", &port.to_string()],
    )?;
    server.line("ready", SOON)?;
    Ok(Fault::process(server))
}

pub(crate) fn no_runner(host: &Host) -> Result<Fault<'_>> {
    host.stop_runner()?;
    Ok(Fault(Box::new(|| host.start_runner())))
}
