//! Reserves published ports in the ephemeral range (`net.ipv4.ip_local_reserved_ports`).
//!
//! If an outgoing connection used such a port, its replies would look like traffic for the service. Tasks need the
//! setting too, because their outgoing packets keep their port under the host's address.

mod tasks;

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use cluster::port_set::PortSet;
use kernel::{
    Extent,
    sysctl::{self, SysctlError},
};
use model::{Map, Name, intent::Service};

pub(crate) use tasks::TaskReservedPorts;

const RESERVED_PORTS: &str = "net/ipv4/ip_local_reserved_ports";
/// Separates the saved ports from the boot id in the file.
const BOOT_ID_PREFIX: &str = ",boot=";
const EPHEMERAL_RANGE: &str = "net/ipv4/ip_local_port_range";

/// The set of published port numbers, updated incrementally.
#[derive(Debug, Default)]
pub(crate) struct PublishedPortNumbers {
    services: Map<Name, Service>,
    /// How many services publish each first and last port.
    publishers: BTreeMap<(u16, u16), usize>,
    ports: PortSet,
}

impl PublishedPortNumbers {
    /// Updates the set from `services` and returns it.
    pub(crate) fn update(&mut self, services: &Map<Name, Service>) -> &PortSet {
        let before = std::mem::replace(&mut self.services, services.clone());
        let mut changed = false;
        for (_, old, new) in before.diff(services) {
            // Add first, so that a range which the service keeps does not count as a change.
            for range in published_ranges(new) {
                changed |= self.add_publisher(range);
            }
            for range in published_ranges(old) {
                changed |= self.remove_publisher(range);
            }
        }

        if changed {
            self.ports = self.publishers.keys().map(|(first, last)| *first..=*last).collect();
        }
        &self.ports
    }

    /// Returns whether it is the first publisher of `range`.
    fn add_publisher(&mut self, range: (u16, u16)) -> bool {
        let publishers = self.publishers.entry(range).or_default();
        *publishers += 1;
        *publishers == 1
    }

    /// Returns whether it was the last publisher of `range`.
    fn remove_publisher(&mut self, range: (u16, u16)) -> bool {
        let Some(publishers) = self.publishers.get_mut(&range) else {
            return false;
        };
        *publishers -= 1;
        let was_last = *publishers == 0;
        if was_last {
            self.publishers.remove(&range);
        }
        was_last
    }
}

/// Returns the first and the last port of each range that the service publishes.
fn published_ranges(service: Option<&Service>) -> Vec<(u16, u16)> {
    let published = service.map(Service::published).unwrap_or_default();
    published.places().map(|place| (place.first, place.last)).collect()
}

/// The ports that netd reserved. Saved in the state directory, to distinguish them from the operator's after a restart.
#[derive(Debug)]
pub(crate) struct ReservedPorts {
    file: PathBuf,
    boot: String,
    ours: PortSet,
}

impl ReservedPorts {
    /// Loads the saved ports. Without a readable file, all present entries count as the operator's, and stay.
    pub(crate) fn open(state_dir: &Path) -> ReservedPorts {
        let file = state_dir.join("reserved-ports");
        let boot = kernel::netns::boot_id().unwrap_or_default();
        let ours = std::fs::read_to_string(&file)
            .map(|text| saved_ports(&text, &boot))
            .unwrap_or_default();
        ReservedPorts { file, ours, boot }
    }

    /// Reserves these ports and keeps other programs' entries. Returns the number of writes.
    pub(crate) fn sync(&mut self, published: &PortSet, extent: Extent) -> Result<u64, SysctlError> {
        let Some(range) = ephemeral_range()? else {
            return Ok(0);
        };
        let wanted = reservable(published, &range);
        if wanted.is_empty() && self.ours.is_empty() {
            return Ok(0);
        }

        let current = parse_ports(&sysctl::read(RESERVED_PORTS)?.unwrap_or_default());
        let (list, ours) = merge(&current, &self.ours, &wanted, extent);
        if ours != self.ours {
            // Record our entries before writing the sysctl, so that a crash in between never removes the operator's.
            let text = format_ports(&ours) + BOOT_ID_PREFIX + &self.boot;
            if let Err(e) = netd_config::write_atomic(&self.file, text.as_bytes(), 0o600) {
                tracing::warn!("{}: {e}", self.file.display());
            }
            self.ours = ours;
        }

        if list == current {
            Ok(0)
        } else {
            Ok(u64::from(sysctl::set(RESERVED_PORTS, &format_ports(&list))?))
        }
    }
}

/// Parses the saved file. One from an earlier boot counts as empty, since a reboot clears netd's entries.
/// A file without a boot id counts as one of this boot.
fn saved_ports(text: &str, boot: &str) -> PortSet {
    match text.split_once(BOOT_ID_PREFIX) {
        Some((_, saved_boot)) if saved_boot != boot => PortSet::default(),
        _ => parse_ports(text),
    }
}

/// The ephemeral port range of the calling thread's namespace.
fn ephemeral_range() -> Result<Option<RangeInclusive<u16>>, SysctlError> {
    let text = sysctl::read(EPHEMERAL_RANGE)?.unwrap_or_default();
    let mut ends = text.split_whitespace().filter_map(|port| port.parse::<u16>().ok());
    Ok(ends.next().zip(ends.next()).map(|(low, high)| low..=high))
}

/// The published ports within `ephemeral`. Empty if they fill it, since no connection could begin then.
fn reservable(published: &PortSet, ephemeral: &RangeInclusive<u16>) -> PortSet {
    let ports = published.within(ephemeral);
    if ports.len() == ephemeral.len() {
        PortSet::default()
    } else {
        ports
    }
}

/// Returns the list to write and our share of it. An entry that someone else added never becomes ours.
fn merge(current: &PortSet, ours: &PortSet, wanted: &PortSet, extent: Extent) -> (PortSet, PortSet) {
    let foreign = current.difference(ours);
    let ours = match extent {
        Extent::All => wanted.difference(&foreign),
        Extent::Additions => wanted.difference(&foreign).union(ours),
    };
    (foreign.union(&ours), ours)
}

/// Parses a list such as `80,443,8000-8010`, as the kernel prints it.
fn parse_ports(text: &str) -> PortSet {
    let range = |part: &str| -> Option<RangeInclusive<u16>> {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
    };
    text.split(',').filter_map(range).collect()
}

fn format_ports(ports: &PortSet) -> String {
    let text = |(first, last): (u16, u16)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    let text: Vec<String> = ports.ranges().map(RangeInclusive::into_inner).map(text).collect();
    text.join(",") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_follow_services() {
        let services = |all: &[(&str, &[&str])]| -> Map<Name, Service> {
            let service = |ports: &[&str]| {
                let mut service = Service::default();
                for port in ports {
                    let spec: model::PortSpec = port.parse().unwrap();
                    let auto = false;
                    let mark = 1;
                    service
                        .ports
                        .insert(spec.key(), model::intent::PublishedPort { spec, auto, mark });
                }
                service
            };
            let all = all.iter().map(|(name, ports)| (name.parse().unwrap(), service(ports)));
            all.collect()
        };
        let mut published = PublishedPortNumbers::default();
        let mut update =
            |all: &[(&str, &[&str])]| -> Vec<u16> { published.update(&services(all)).ranges().flatten().collect() };
        assert_eq!(update(&[("a", &["53/udp", "53/tcp"]), ("b", &["80"])]), [53, 80]);
        assert_eq!(update(&[("a", &["53/udp", "81"])]), [53, 81]);
        assert_eq!(update(&[("b", &["53/tcp"]), ("a", &["81"])]), [53, 81]);
        assert_eq!(update(&[]), [0; 0]);
    }

    #[test]
    fn the_operators_entries_stay() {
        let set = |t: &str| parse_ports(t);
        let (list, ours) = merge(
            &set("40000-40002,50000"),
            &set("50000"),
            &set("40001,45000"),
            Extent::All,
        );
        assert_eq!(format_ports(&list), "40000-40002,45000\n");
        assert_eq!(format_ports(&ours), "45000\n");
        let (list, ours) = merge(&list, &ours, &set(""), Extent::All);
        assert_eq!(format_ports(&list), "40000-40002\n");
        assert!(ours.is_empty());
    }

    #[test]
    fn saved_ports_are_ours_until_a_reboot() {
        for (text, ours) in [("7,9\n", "7,9"), ("7,9\n,boot=1-2", "7,9"), ("7,9\n,boot=3-4", "")] {
            assert_eq!(saved_ports(text, "1-2"), parse_ports(ours), "{text}");
        }
    }
}
