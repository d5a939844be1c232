//! The commands that make firewalld admit netd's traffic. From version 2.2 on it lets nobody else write into its table.

use std::path::Path;

use super::AllowedTraffic;

pub(super) const TABLE: &str = "firewalld";
/// As in dist/firewalld/services/netd.xml.
const TUNNEL_PORT: u16 = 4789;

/// Whether the service and the zone of netd's packages are installed.
pub(super) fn has_netd_files() -> bool {
    let installed = |file| ["/usr/lib/firewalld", "/etc/firewalld"].map(|folder| Path::new(folder).join(file).exists());
    installed("services/netd.xml").contains(&true) && installed("zones/netd.xml").contains(&true)
}

pub(super) fn commands(ways: &[AllowedTraffic], has_netd_files: bool) -> String {
    let zone = if has_netd_files { "netd" } else { "trusted" };
    let changes = ways.iter().map(|way| match way {
        AllowedTraffic::Tunnel(TUNNEL_PORT) if has_netd_files => "firewall-cmd --permanent --add-service=netd".into(),
        AllowedTraffic::Tunnel(port) => format!("firewall-cmd --permanent --add-port={port}/udp"),
        AllowedTraffic::From(prefix) => format!("firewall-cmd --permanent --zone={zone} --change-interface={prefix}+"),
        AllowedTraffic::To(_) => "sed -i /^StrictForwardPorts=/s/yes/no/ /etc/firewalld/firewalld.conf".into(),
    });
    let commands: Vec<String> = changes.chain(["firewall-cmd --reload".into()]).collect();
    commands.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packaged_service_and_zone_are_used_where_they_fit() {
        for (way, has_files, change) in [
            (AllowedTraffic::Tunnel(4789), true, "--add-service=netd"),
            (AllowedTraffic::Tunnel(4789), false, "--add-port=4789/udp"),
            (AllowedTraffic::Tunnel(14789), true, "--add-port=14789/udp"),
            (
                AllowedTraffic::From("nv".into()),
                true,
                "--zone=netd --change-interface=nv+",
            ),
            (
                AllowedTraffic::From("nv".into()),
                false,
                "--zone=trusted --change-interface=nv+",
            ),
        ] {
            let expected = format!("firewall-cmd --permanent {change}; firewall-cmd --reload");
            assert_eq!(commands(&[way], has_files), expected);
        }
    }
}
