//! Moves the UDP flows of IPVS that are older than their published port.
//!
//! When `53:5353/udp` is published, a flow to port 53 of the VIP still belongs to the service for unpublished ports,
//! and so to port 53 of its backend. IPVS forgets it only with that destination, which therefore leaves for a moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    path::Path,
    time::Duration,
};

use kernel::{
    ipvs::{Ipvs, flows},
    netns::{self, Netns},
};
use mesh::ipvs::{
    BY_ADDRESS, Dest, DestKey, Family, IpvsStep, IpvsTable, ServiceKey, Target,
    rules::{Destination, SandboxRules, Transport},
};
use model::{Proto, error::chain};

/// The kernel expires a removed destination's flows a tick later, which is at most 10 ms. If the destination returns
/// before that, so do its flows.
const EXPIRY_TIME: Duration = Duration::from_millis(30);
/// A busy kernel may take longer, so later polls check again.
const CHECKS: u32 = 4;

/// The published UDP ports of one sandbox.
#[derive(Default)]
pub(crate) struct NewUdpPorts {
    known: BTreeSet<Destination>,
    checks_left: u32,
}

impl NewUdpPorts {
    /// Notes the rules that were written. A new port makes a check due.
    pub(crate) fn note_rules(&mut self, rules: &SandboxRules) {
        let marked = rules.marks.keys().copied();
        let ports = BTreeSet::from_iter(marked.filter(|to| to.transport == Transport::Udp && to.port.is_some()));
        if !ports.is_subset(&self.known) {
            self.checks_left = CHECKS;
        }
        self.known = ports;
    }

    /// Moves the flows, if a check is due. Returns whether the kernel still holds `table`.
    pub(crate) fn move_flows(
        &mut self,
        sandbox: &Path,
        rules: &SandboxRules,
        table: &IpvsTable,
        ipvs: &mut Ipvs,
    ) -> bool {
        if self.checks_left == 0 {
            return true;
        }
        self.checks_left -= 1;

        let flows = match read_flows(sandbox) {
            Ok(flows) => flows,
            Err(e) => {
                tracing::warn!("cannot read the flows of {}: {}", sandbox.display(), chain(&e));
                return true;
            }
        };
        let outdated = BTreeMap::from_iter(
            flows
                .into_iter()
                .filter_map(|(to, backend)| find_outdated_dest(rules, table, to, backend)),
        );
        if outdated.is_empty() {
            self.checks_left = 0;
            return true;
        }

        tracing::debug!(?outdated, "moving UDP flows to the target of a new port");
        let mut removals = Vec::new();
        let mut additions = Vec::new();
        for ((service, dest), value) in outdated {
            removals.push(IpvsStep::RemoveDest { service, dest });
            additions.push(IpvsStep::SetDest {
                service,
                dest,
                value,
                new: true,
            });
        }
        let has_removed = ipvs.apply(&removals).failed.is_empty();
        std::thread::sleep(EXPIRY_TIME * (CHECKS - self.checks_left));
        ipvs.apply(&additions).failed.is_empty() && has_removed
    }
}

fn read_flows(sandbox: &Path) -> io::Result<BTreeSet<(SocketAddr, SocketAddr)>> {
    let netns = Netns::open(sandbox).map_err(io::Error::other)?;
    netns::run_in(&netns, flows::list_udp_backends).map_err(io::Error::other)?
}

/// Returns the destination that leads a flow to `backend`, if the published port `to` has another target there.
fn find_outdated_dest(
    rules: &SandboxRules,
    table: &IpvsTable,
    to: SocketAddr,
    backend: SocketAddr,
) -> Option<((ServiceKey, DestKey), Dest)> {
    let address = to.ip();
    let find_mark = |transport, port| {
        rules
            .marks
            .get(&Destination {
                address,
                transport,
                port,
            })
            .copied()
    };
    let unpublished = find_mark(Transport::Udp, None)?;
    // In a service for both protocols, the removal would end TCP connections.
    if backend.port() != to.port() || find_mark(Transport::Tcp, None) == Some(unpublished) {
        return None;
    }

    let published = match find_mark(Transport::Udp, Some(to.port()))? {
        BY_ADDRESS => ServiceKey::by_address(Target {
            address,
            proto: Proto::Udp,
            port: to.port(),
        }),
        mark => ServiceKey::by_mark(mark, Family::of(address)),
    };
    let current = DestKey {
        address: backend.ip(),
        port: backend.port(),
    };
    if table.services.get(&published)?.dests.contains_key(&current) {
        return None;
    }

    let service = ServiceKey::by_mark(unpublished, Family::of(address));
    let dest = DestKey { port: 0, ..current };
    Some(((service, dest), *table.services.get(&service)?.dests.get(&dest)?))
}
