//! Deletes the entries of the host's conntrack table that contradict netd's rules.
//!
//! [`mesh::stale::HostTranslations`] judges each entry by the present state. So the first sweep after a start also
//! repairs what has changed while netd was stopped.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use mesh::stale::{AddressHolder, ForwardedPorts, HostTranslations};
use model::{Intent, error::chain, intent::Service};
use netd_agent::endpoints::Endpoint;

use crate::desired::ViewInputs;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The changes since the last sweep.
#[derive(Default)]
pub(crate) struct ConntrackSweep {
    /// The view of the last pass.
    view: Option<ViewInputs>,
    ports: ForwardedPorts,
    /// The addresses of the local endpoints and VIPs that have gone.
    released: BTreeSet<IpAddr>,
    due_at: Option<Instant>,
    warning: Option<String>,
}

impl ConntrackSweep {
    /// Notes that the host's rules were written, and which ports they forward now.
    pub(crate) fn note_ports(&mut self, ports: ForwardedPorts) {
        self.ports = ports;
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
            let old = endpoint_addresses(&before.intent, old);
            let new = endpoint_addresses(&now.intent, new);
            self.released.extend(old.difference(&new));
            acquired.extend(new.difference(&old));
        }
        for (_, old, new) in before.intent.services.diff(&now.intent.services) {
            let old = service_addresses(old);
            let new = service_addresses(new);
            self.released.extend(old.difference(&new));
            acquired.extend(new.difference(&old));
        }

        if !self.released.is_disjoint(&acquired) {
            // A fixed address has passed to its next holder. A later sweep would delete that one's flows too.
            self.sweep();
            self.released.retain(|address| !acquired.contains(address));
        } else if !self.released.is_empty() || before.host.addresses != now.host.addresses {
            self.schedule();
        }
    }

    fn schedule(&mut self) {
        self.due_at.get_or_insert_with(Instant::now);
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.due_at.is_some()
    }

    /// Why the last sweep failed.
    pub(crate) fn warning(&self) -> Option<String> {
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
        self.sweep();
        if let Some(warning) = std::mem::take(self).warning {
            tracing::warn!("{warning}");
        }
    }

    fn sweep(&mut self) {
        let translations = self.describe_host();
        let result = kernel::conntrack::delete_flows(|flow| {
            let reason = translations.judge(flow);
            if let Some(reason) = reason {
                tracing::debug!(?flow, ?reason, "deleting a conntrack entry");
            }
            reason.is_some()
        });

        match result {
            Ok(deleted) => {
                tracing::debug!(deleted, "checked the conntrack table");
                self.released.clear();
                self.due_at = None;
                self.warning = None;
            }
            Err(e) => {
                self.due_at = Some(Instant::now() + RETRY_INTERVAL);
                self.warning = Some(format!("UDP clients may stay with former tasks: {}", chain(&e)));
            }
        }
    }

    fn describe_host(&self) -> HostTranslations {
        let Some(ViewInputs {
            intent,
            host,
            endpoints,
            ..
        }) = &self.view
        else {
            return HostTranslations::default();
        };
        let addresses = host.addresses.iter().map(|address| (*address).into());
        let mut translations = HostTranslations {
            ports: self.ports.clone(),
            local: addresses.chain(host.local_routes.keys().copied()).collect(),
            subnets: intent.networks.values().flat_map(|network| network.subnets()).collect(),
            released: self.released.clone(),
            ..HostTranslations::default()
        };

        for service in intent.services.values() {
            // The first network that is not internal has the default route.
            let names = service.spec.networks.iter();
            let main = names.min_by_key(|name| intent.networks.get(*name).is_none_or(|network| network.internal));
            if let Some(vip) = main.and_then(|name| service.vips.get(name)) {
                translations.main_vips.insert(vip.v4.into());
                translations.main_vips.extend(vip.v6.map(IpAddr::V6));
            }

            for address in service_addresses(Some(service)) {
                translations
                    .holders
                    .insert(address, AddressHolder::Vip { service: service.index });
            }
        }
        for endpoint in endpoints.values() {
            let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
            let holder = AddressHolder::LocalEndpoint {
                service: service.map(|service| service.index),
            };
            for address in endpoint_addresses(intent, Some(endpoint)) {
                translations.holders.insert(address, holder);
            }
        }
        translations
    }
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
