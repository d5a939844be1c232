//! Reads the backends from a worker's kernel, without asking netd.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use kernel::bpf::lookup::PinnedMaps;
use kernel::ipvs::Ipvs;
use kernel::netns::{self, Netns};
use lab::Host;
use mesh::ipvs::ServiceKey;

use super::crowd::VNI;

/// Each variant keeps where the last reading found each active backend.
pub(super) enum Backends {
    Ebpf(PathBuf, BTreeMap<IpAddr, u32>),
    Ipvs(Ipvs, BTreeMap<IpAddr, ServiceKey>),
}

impl Backends {
    pub(super) fn read(host: &Host, datapath: &str) -> anyhow::Result<Backends> {
        let root = PathBuf::from(format!("/proc/{}/root", host.init_pid()));
        if datapath == "ebpf" {
            let pins = root.join("sys/fs/bpf/netd");
            let cells = PinnedMaps(&pins).active_backends(0..u32::MAX)?;
            return Ok(Backends::Ebpf(pins, cells.into_iter().collect()));
        }
        let sandbox = Netns::open(&root.join(format!("run/netd/netns/net-{VNI}")))?;
        let mut ipvs = netns::run_in(&sandbox, Ipvs::open)??;
        let mut services = BTreeMap::new();
        for (key, service) in ipvs.observe()?.services {
            services.extend(
                service
                    .dests
                    .iter()
                    .filter(|(at, dest)| dest.weight > 0 && !kernel::ipvs::is_refusing_address(at.address))
                    .map(|(at, _)| (at.address, key)),
            );
        }
        Ok(Backends::Ipvs(ipvs, services))
    }

    pub(super) fn active_count(&self) -> usize {
        match self {
            Backends::Ebpf(_, cells) => cells.len(),
            Backends::Ipvs(_, services) => services.len(),
        }
    }

    pub(super) fn was_active(&self, address: &IpAddr) -> bool {
        match self {
            Backends::Ebpf(_, cells) => cells.contains_key(address),
            Backends::Ipvs(_, services) => services.contains_key(address),
        }
    }

    /// Reads a backend that was active again.
    pub(super) fn is_active(&mut self, address: &IpAddr) -> anyhow::Result<bool> {
        Ok(match self {
            Backends::Ebpf(pins, cells) => {
                let cell = cells[address];
                PinnedMaps(pins).active_backends(cell..cell + 1)? == [(*address, cell)]
            }
            Backends::Ipvs(ipvs, services) => {
                let backends = ipvs.backends_of(&services[address])?;
                backends
                    .iter()
                    .any(|(at, dest)| at.address == *address && dest.weight > 0)
            }
        })
    }
}
