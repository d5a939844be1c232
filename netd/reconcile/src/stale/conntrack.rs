//! Deletes the entries of the host's conntrack table that contradict netd's rules.
//!
//! [`mesh::stale::HostTranslations`] judges each entry by the present state. So the first sweep after a start also
//! repairs what has changed while netd was stopped.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::view::egress::networks_by_default_route;
use kernel::conntrack::ConntrackError;
use mesh::{
    rules::Transport,
    stale::{AddressHolder, Ends, ForwardedPorts, HostTranslations, StaleReason},
};
use model::{
    EndpointState, Intent, Proto, PublishMode,
    intent::Service,
    problem::{Explain, Problem},
    row::Datapath,
};
use netd_agent::endpoints::Endpoint;
use netd_gossip::facts::Facts;

use crate::desired::{ViewInputs, publishes_udp};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The pauses before the sweeps that follow one that has moved clients. A former task that sends to its client may
/// take the flow back at any time before that client's next datagram.
const FOLLOW_UP_MS: [u64; 5] = [250, 500, 2000, 8000, 20_000];
/// A sweep holds up passes. So the next one waits this many times as long as it took, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The changes since the last sweep.
#[derive(Default)]
pub(crate) struct ConntrackSweep {
    /// The view that was last applied.
    view: Option<ViewInputs>,
    ports: ForwardedPorts,
    /// See [`HostTranslations::filtered`].
    filtered: Option<ForwardedPorts>,
    /// The addresses of the local endpoints and VIPs that have gone.
    released: BTreeSet<IpAddr>,
    /// See [`HostTranslations::moved_clients`].
    moved_clients: BTreeSet<Ends>,
    /// Whether a change has asked for the next sweep. Only such a sweep starts follow-ups, so that they end.
    has_changed: bool,
    /// The rest of [`FOLLOW_UP_MS`].
    follow_ups: &'static [u64],
    due_at: Option<Instant>,
    paused_until: Option<Instant>,
    warning: Option<Problem>,
}

impl ConntrackSweep {
    /// Notes that the host's rules were written, and which ports they forward now.
    pub(crate) fn note_ports(&mut self, ports: ForwardedPorts) {
        self.ports = ports;
        self.schedule();
    }

    /// Notes the ports that eBPF leads through the host's firewall.
    ///
    /// After a change of the host's rules it sweeps at once.
    /// The entries of a port that is no longer filtered miss packets from now on, and would find their
    /// connections invalid if the port came back, as it does when fail2ban restarts.
    pub(crate) fn note_filtered_ports(&mut self, ports: ForwardedPorts, has_new_rules: bool) {
        self.filtered = Some(ports);
        if has_new_rules {
            self.sweep();
        }
        self.schedule();
    }

    /// Notes the view that a pass has applied.
    pub(crate) fn note_view(&mut self, now: &ViewInputs) {
        let Some(before) = self.view.replace(now.clone()) else {
            self.schedule();
            return;
        };

        let mut acquired = BTreeSet::new();
        for (_, old, new) in before.endpoints.diff(&now.endpoints) {
            if !served_targets(&before.intent, old).is_subset(&served_targets(&now.intent, new)) {
                self.schedule();
            }

            let old = endpoint_addresses(&before.intent, old);
            let new = endpoint_addresses(&now.intent, new);
            self.released.extend(old.difference(&new));
            acquired.extend(new.difference(&old));
        }
        // With eBPF, only the entries of filtered ports have a VIP, and they go with their ports.
        if now.host.datapath == Datapath::Ipvs {
            for (_, old, new) in before.intent.services.diff(&now.intent.services) {
                let old = service_addresses(old);
                let new = service_addresses(new);
                self.released.extend(old.difference(&new));
                acquired.extend(new.difference(&old));
            }
        }

        if !self.released.is_disjoint(&acquired) {
            // A fixed address has passed to its next holder. A later sweep would delete that one's flows too.
            self.sweep();
            self.released.retain(|address| !acquired.contains(address));
        } else if !self.released.is_empty() || before.host.addresses != now.host.addresses {
            self.schedule();
        }
    }

    /// Notes the rows of other nodes that were applied without a pass.
    pub(crate) fn note_rows(&mut self, intent: &Arc<Intent>, facts: &Arc<Facts>) {
        if let Some(view) = &self.view {
            self.note_view(&view.with(intent, facts));
        }
    }

    fn schedule(&mut self) {
        self.has_changed = true;
        self.due_at = Some(self.paused_until.unwrap_or_else(Instant::now));
    }

    /// Why the last sweep failed.
    pub(crate) fn warning(&self) -> Option<Problem> {
        self.warning.clone()
    }

    /// Returns whether the warning has changed.
    pub(crate) fn sweep_if_due(&mut self) -> bool {
        if self.due_at.is_none_or(|at| at > Instant::now()) {
            return false;
        }
        let former_warning = self.warning();
        self.sweep();
        self.warning != former_warning
    }

    /// Deletes all entries that are translated from or to netd's addresses, when the node leaves its cluster.
    pub(crate) fn release_all(&mut self) {
        self.ports = ForwardedPorts::default();
        self.released.extend(self.describe_host().holders.into_keys());
        // Also with eBPF, since entries with a VIP may remain from a time when the node ran IPVS.
        for service in self.view.iter().flat_map(|view| view.intent.services.values()) {
            self.released.extend(service_addresses(Some(service)));
        }
        self.sweep();
        if let Some(warning) = std::mem::take(self).warning {
            tracing::warn!("{warning}");
        }
    }

    fn sweep(&mut self) {
        let began = Instant::now();
        let follows_change = self.has_changed;
        let translations = self.describe_host();
        let result = kernel::conntrack::delete_flows(|flow| {
            let reason = translations.judge(flow)?;
            tracing::debug!(?flow, ?reason, "deleting a conntrack entry");

            let has_moved = matches!(reason, StaleReason::PortChanged | StaleReason::PortUnpublished);
            // Masquerading keeps a task's source port, so only a task with the published port can take it.
            let has_same_port = flow.reply.from.port() == flow.request.to.port();
            if follows_change && flow.transport == Transport::Udp && has_moved && has_same_port {
                self.moved_clients.insert(flow.request);
                self.follow_ups = &FOLLOW_UP_MS;
            }
            Some(reason)
        });
        self.paused_until = Some(Instant::now() + MAX_PAUSE.min(began.elapsed() * PAUSE_FACTOR));

        match result {
            Ok(deleted) => {
                tracing::debug!(deleted, "checked the conntrack table");
                self.released.clear();
                self.has_changed = false;
                self.schedule_follow_up();
                self.warning = None;
            }
            Err(e) => {
                // Without the module, the set would grow for ever.
                if matches!(e, ConntrackError::Missing) {
                    self.released.clear();
                }
                self.due_at = Some(Instant::now() + RETRY_INTERVAL);
                self.warning = Some(e.explain().context("UDP clients may stay with former tasks"));
            }
        }
    }

    fn schedule_follow_up(&mut self) {
        if let Some((pause, rest)) = self.follow_ups.split_first() {
            self.follow_ups = rest;
            self.due_at = self
                .paused_until
                .max(Some(Instant::now() + Duration::from_millis(*pause)));
        } else {
            self.moved_clients.clear();
            self.due_at = None;
        }
    }

    fn describe_host(&self) -> HostTranslations {
        let Some(view) = &self.view else {
            return HostTranslations::default();
        };
        let ViewInputs {
            intent,
            host,
            endpoints,
            ..
        } = view;
        let addresses = host.addresses.iter().map(|address| (*address).into());
        let mut translations = HostTranslations {
            ports: self.ports.clone(),
            filtered: self.filtered.clone(),
            local: addresses.chain(host.local_routes.keys().copied()).collect(),
            subnets: intent.networks.values().flat_map(|network| network.subnets()).collect(),
            released: self.released.clone(),
            moved_clients: self.moved_clients.clone(),
            ..HostTranslations::default()
        };

        // With eBPF, only filtered ports lead to a VIP.
        if host.datapath == Datapath::Ipvs || self.filtered.is_some() {
            add_vips(&mut translations, view);
        }
        for endpoint in endpoints.values() {
            let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
            let holder = AddressHolder::LocalEndpoint {
                service: service.map(|service| service.index),
            };
            for address in endpoint_addresses(intent, Some(endpoint)) {
                translations.holders.insert(address, holder);
                let targets = served_targets(intent, Some(endpoint));
                translations
                    .serving
                    .extend(targets.into_iter().map(|target| (address, target)));
            }
        }
        translations
    }
}

fn add_vips(translations: &mut HostTranslations, view: &ViewInputs) {
    let intent = &view.intent;
    // Which network a UDP port leads to also depends on the service's backends.
    let mut with_choice = BTreeSet::new();
    for (name, service) in &intent.services {
        if service.vips.len() > 1 && publishes_udp(service) {
            with_choice.insert(name.clone());
        }
    }
    let wanted = (!with_choice.is_empty()).then(|| view.mesh_of(with_choice));

    for service in intent.services.values() {
        let vips = match wanted.as_ref().and_then(|wanted| wanted.services.get(&service.index)) {
            Some(balanced) => Vec::from_iter(balanced.reply_networks.iter().filter_map(|vni| balanced.vips.get(vni))),
            None => {
                let names = networks_by_default_route(intent, service);
                Vec::from_iter(names.into_iter().filter_map(|name| service.vips.get(name)))
            }
        };
        // The first network may lack IPv6.
        let main_v4 = vips.first().map(|vip| IpAddr::V4(vip.v4));
        let main_v6 = vips.iter().find_map(|vip| vip.v6).map(IpAddr::V6);
        translations.main_vips.extend(main_v4.into_iter().chain(main_v6));

        for address in service_addresses(Some(service)) {
            translations
                .holders
                .insert(address, AddressHolder::Vip { service: service.index });
        }
    }
}

/// The targets of UDP ports in host mode at which an endpoint keeps its flows. `None` stands for the ranges.
fn served_targets(intent: &Intent, endpoint: Option<&Endpoint>) -> BTreeSet<Option<u16>> {
    let mut targets = BTreeSet::new();
    let listens_on_udp = |endpoint: &&Endpoint| endpoint.listening.iter().any(|(proto, _)| *proto == Proto::Udp);
    let Some(endpoint) = endpoint.filter(listens_on_udp) else {
        return targets;
    };
    let Some(service) = endpoint.service.as_ref().and_then(|name| intent.services.get(name)) else {
        return targets;
    };
    let has_failed = endpoint.state(intent) == EndpointState::Starting || endpoint.health() == Some(false);
    if has_failed {
        return targets;
    }

    for port in service.ports.values() {
        if port.spec.proto == Proto::Udp
            && port.spec.mode == PublishMode::Host
            && let Some(target) = endpoint.target(service, port)
            && endpoint.listening.contains(&(Proto::Udp, target))
        {
            targets.insert(Some(target));
        }
    }

    let mut ranges = service.spec.port_ranges.iter();
    if ranges.any(|range| range.proto == Proto::Udp && range.mode == PublishMode::Host) {
        targets.insert(None);
    }
    targets
}

fn endpoint_addresses(intent: &Intent, endpoint: Option<&Endpoint>) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    if let Some(endpoint) = endpoint
        && let Some((_, network)) = intent.network_by_vni(endpoint.vni)
    {
        addresses.insert(IpAddr::V4(network.v4(endpoint.offset)));
        addresses.extend(network.v6(endpoint.offset).map(IpAddr::V6));
    }
    addresses
}

fn service_addresses(service: Option<&Service>) -> BTreeSet<IpAddr> {
    let vips = service.into_iter().flat_map(|service| service.vips.values());
    vips.flat_map(|vip| [Some(IpAddr::V4(vip.v4)), vip.v6.map(IpAddr::V6)])
        .flatten()
        .collect()
}
