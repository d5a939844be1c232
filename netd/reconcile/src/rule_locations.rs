//! Describes where the data path lives in the kernel, so that operators can inspect it with other tools.

use std::path::Path;

use kernel::firewall::FirewallKind;
use mesh::ebpf::Sizes;
use mesh::ipvs::IpvsTable;
use model::{Vni, api::DatapathLocation, spec::FlowTimeouts};
use netd_util::shell::Word;
use overlay::{TunnelKind, names};

/// Describes the host's rules for published ports on the IPVS data path.
pub(crate) fn ipvs_host(kind: FirewallKind) -> DatapathLocation {
    DatapathLocation {
        rules: describe_rules(kind),
        look: inspect_commands(kind, ""),
        ..DatapathLocation::default()
    }
}

/// Describes the namespace that holds one network's devices, rules and IPVS table.
pub(crate) fn ipvs_network(
    folder: &Path,
    vni: Vni,
    kind: FirewallKind,
    table: Option<&IpvsTable>,
    tunnel: TunnelKind,
) -> DatapathLocation {
    let path = names::sandbox(folder, vni).display().to_string();
    let nsenter = format!("nsenter --net={} ", Word(&path));
    let timeouts = |table: &IpvsTable| FlowTimeouts {
        tcp_s: table.timeouts.tcp,
        tcp_fin_s: table.timeouts.tcp_fin,
        udp_s: table.timeouts.udp,
    };
    let devices = [
        (tunnel.network_device(vni), "to the other nodes: VXLAN".to_owned()),
        (
            names::SANDBOX_END.to_owned(),
            format!("to the host: the other end is {} there", names::host_end(vni)),
        ),
        (
            format!("{}*", names::VETH_PREFIX),
            "to its tasks on this node, one each".to_owned(),
        ),
    ];

    let mut commands = vec![format!("{nsenter}ipvsadm -Ln")];
    commands.extend(inspect_commands(kind, &nsenter));
    commands.push(format!(
        "{nsenter}tc -s filter show dev {} ingress",
        Word(tunnel.network_device(vni))
    ));

    DatapathLocation {
        devices: devices.into(),
        rules: format!(
            "IPVS services by mark, marks by {}; who may send, and where replies go, by filters at the devices",
            describe_rules(kind)
        ),
        kept: table.map(timeouts),
        look: commands,
        namespace: Some(path),
    }
}

/// Describes the eBPF data path, which has one device and one set of maps for all networks.
pub(crate) fn ebpf(bpffs: &Path, sizes: Sizes, tunnel: TunnelKind) -> DatapathLocation {
    let folder = bpffs.display();
    DatapathLocation {
        devices: [(
            tunnel.node_device().to_owned(),
            "to the other nodes: VXLAN of all networks".to_owned(),
        )]
        .into(),
        rules: format!(
            "programs and maps below {folder}, on the devices of the host and the tasks; room for {} flows and {} lookup cells",
            sizes.flows, sizes.lut
        ),
        look: vec![
            format!("bpftool map dump pinned {folder}/map_services"),
            format!("ip -details link show {}", Word(tunnel.node_device())),
        ],
        ..DatapathLocation::default()
    }
}

fn describe_rules(kind: FirewallKind) -> String {
    match kind {
        FirewallKind::Nftables => "nf_tables, table inet netd".to_owned(),
        FirewallKind::Iptables => {
            "iptables-legacy and ip6tables-legacy, chains NETD-* of the tables raw, mangle, nat and filter".to_owned()
        }
    }
}

/// Commands that show the rules. Every namespace has rules for both address families.
fn inspect_commands(kind: FirewallKind, nsenter: &str) -> Vec<String> {
    let commands: &[&str] = match kind {
        FirewallKind::Nftables => &["nft list table inet netd"],
        FirewallKind::Iptables => &["iptables-legacy-save", "ip6tables-legacy-save"],
    };
    commands.iter().map(|command| format!("{nsenter}{command}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_names_the_namespace_devices_and_commands() {
        let vni = Vni::try_from(4097).unwrap();
        let table = IpvsTable::default();
        let location = ipvs_network(
            Path::new("/run/netd/netns"),
            vni,
            FirewallKind::Iptables,
            Some(&table),
            TunnelKind::Plain,
        );
        assert_eq!(location.namespace.as_deref(), Some("/run/netd/netns/net-4097"));
        assert_eq!(
            location.look,
            [
                "nsenter --net=/run/netd/netns/net-4097 ipvsadm -Ln",
                "nsenter --net=/run/netd/netns/net-4097 iptables-legacy-save",
                "nsenter --net=/run/netd/netns/net-4097 ip6tables-legacy-save",
                "nsenter --net=/run/netd/netns/net-4097 tc -s filter show dev nx4097 ingress"
            ]
        );
        let devices: Vec<&str> = location.devices.keys().map(String::as_str).collect();
        assert_eq!(devices, ["nv*", "nvup", "nx4097"]);
        assert!(location.devices["nvup"].contains("nvh4097"));
        assert_eq!(
            location.kept.map(|k| (k.tcp_s, k.tcp_fin_s, k.udp_s)),
            Some((900, 120, 300))
        );
        let host = ipvs_host(FirewallKind::Iptables);
        assert_eq!(host.look, ["iptables-legacy-save", "ip6tables-legacy-save"]);
        let host = ipvs_host(FirewallKind::Nftables);
        assert_eq!(
            (host.namespace, host.look),
            (None, vec!["nft list table inet netd".to_owned()])
        );
        let sizes = Sizes {
            flows: 4096,
            ..Sizes::default()
        };
        let maps = ebpf(Path::new("/sys/fs/bpf/netd"), sizes, TunnelKind::Plain);
        assert!(maps.look[0].ends_with(" /sys/fs/bpf/netd/map_services"));
        assert!(maps.rules.contains("room for 4096 flows"), "{}", maps.rules);
    }
}
