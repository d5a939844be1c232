//! Suggests the commands that make firewalld admit netd's traffic.
//!
//! From version 2.2 on, firewalld lets no other program write into its table. So netd shows these commands
//! to the operator, and does not run them.

use std::{collections::BTreeSet, path::Path};

use super::AllowedTraffic;

pub(super) const TABLE: &str = "firewalld";
/// The port that the service in dist/firewalld/services/netd.xml opens.
const TUNNEL_PORT: u16 = 4789;

/// Whether the service and the zone of netd's packages are installed.
pub(super) fn has_netd_files() -> bool {
    is_installed("services/netd.xml") && is_installed("zones/netd.xml")
}

fn is_installed(file: &str) -> bool {
    ["/usr/lib/firewalld", "/etc/firewalld"]
        .iter()
        .any(|dir| Path::new(dir).join(file).exists())
}

/// Returns one shell line that admits all `blocked` traffic and reloads firewalld.
pub(super) fn commands(blocked: &[AllowedTraffic], has_netd_files: bool) -> String {
    let zone = if has_netd_files { "netd" } else { "trusted" };
    let changes = blocked.iter().map(|traffic| match traffic {
        AllowedTraffic::Tunnel(TUNNEL_PORT) if has_netd_files => "firewall-cmd --permanent --add-service=netd".into(),
        AllowedTraffic::Tunnel(port) => format!("firewall-cmd --permanent --add-port={port}/udp"),
        AllowedTraffic::From(prefix) => format!("firewall-cmd --permanent --zone={zone} --change-interface={prefix}+"),
        AllowedTraffic::To(_) => "sed -i /^StrictForwardPorts=/s/yes/no/ /etc/firewalld/firewalld.conf".into(),
    });
    let mut commands: Vec<String> = changes.chain(["firewall-cmd --reload".into()]).collect();

    // All prefixes share the command for traffic towards them.
    let mut listed = BTreeSet::new();
    commands.retain(|command| listed.insert(command.clone()));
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
