//! Orders the writes for `--egress` so that no packet leaves under another address (docs/design/egress.md).
//!
//! The data path's programs decide which tasks' packets reach the host, and the host's rules give them their source.
//! A packet that met no such rule, or an older entry of conntrack, would be masqueraded as the node. So a pass
//!
//! 1. writes the programs' rows, except the new ones that lead to the host: [`WithheldRows`];
//! 2. writes the rules, which with eBPF are [`EgressTable`];
//! 3. deletes the entries of conntrack that contradict them: [`EgressState::delete_stale_flows`];
//! 4. writes the withheld rows.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use cluster::rows::Facts;
use kernel::{
    bpf::ipvs_datagrams::DatagramFlows,
    conntrack::{self, ConntrackError},
    firewall::{FirewallError, OwnTable, TableWriter},
};
use mesh::{
    rules::{Device, EgressRules, nft::build_table},
    stale::EgressSources,
};
use model::{
    EndpointId, Intent, Map, Name,
    problem::{Cause, Problem},
};
use netd_agent::{endpoints::Endpoint, host_peers};
use netd_config::Config;
use overlay::{EgressPlan, GatewayRows, names};

use crate::{
    desired::{
        HostFacts,
        egress::{EgressInputs, egress_resolvers, egress_sources},
    },
    error::KernelError,
    outcome::PassOutcome,
    stopping_services::StoppingServices,
};

/// What the passes of both data paths remember about `--egress`.
#[derive(Default)]
pub(crate) struct EgressState {
    /// The intent that `users` is from.
    intent: Arc<Intent>,
    /// The services with the option. Without one, a pass does no further work here.
    users: BTreeSet<Name>,
    /// The sources with which conntrack was last compared.
    swept: EgressSources,
}

impl EgressState {
    /// Computes this node's part for the pass that begins.
    pub(crate) fn plan(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Facts,
        host: &HostFacts,
        own: &Map<EndpointId, Endpoint>,
        stopping: &StoppingServices,
    ) -> Arc<EgressPlan> {
        for (name, _, new) in self.intent.services.diff(&intent.services) {
            if new.is_some_and(|service| service.spec.fields.egress.is_some()) {
                self.users.insert(name.clone());
            } else {
                self.users.remove(name);
            }
        }
        self.intent = intent.clone();

        let orphans = stopping.endpoints_with_egress(intent, own);
        if self.users.is_empty() && orphans.is_empty() {
            return Arc::default();
        }

        // A stopping task keeps its default route. On another network, it would have other rights.
        let beside_gateway = stopping.select_beside_gateway(intent, own, &orphans);
        let inputs = EgressInputs {
            intent,
            facts,
            host,
            own,
            users: &self.users,
            orphans,
        };
        let mut plan = inputs.plan();
        plan.beside_gateway.extend(beside_gateway);
        Arc::new(plan)
    }

    /// Makes the next pass read conntrack, because the rules may have been missing for a moment.
    pub(crate) fn distrust_flows(&mut self) {
        self.swept = EgressSources::default();
    }

    /// Deletes the flows that leave under another source than `plan` gives them. Call it when the host has its rules.
    ///
    /// Returns the sources if it has read conntrack, and `None` if they have not changed since the last time.
    pub(crate) fn delete_stale_flows(&mut self, plan: &EgressPlan) -> Result<Option<&EgressSources>, ConntrackError> {
        if plan.restricted.is_empty() && plan.remote_clients.is_empty() {
            self.distrust_flows();
            return Ok(None);
        }

        let sources = egress_sources(&self.intent, plan);
        let is_swept = |(client, source)| self.swept.by_client.get(client) == Some(source);
        let has_lost_nodes = !self.swept.node_addresses.is_subset(&sources.node_addresses);
        let needs_sweep = has_lost_nodes || !sources.by_client.iter().all(is_swept);
        if needs_sweep {
            let deleted = conntrack::delete_by_addresses(|flow| sources.contradicts(flow))?;
            tracing::debug!(
                deleted,
                "checked the sources of the flows of services with an egress option"
            );
        }
        self.swept = sources;
        Ok(needs_sweep.then_some(&self.swept))
    }

    /// Reports the resolvers that netd may ask only from inside their tasks, and warns of the tasks that have none.
    pub(crate) fn report_resolvers(
        &self,
        config: &Config,
        own: &Map<EndpointId, Endpoint>,
        plan: &EgressPlan,
        outcome: &mut PassOutcome,
    ) {
        let read_host_resolvers = || -> Vec<IpAddr> { host_peers::resolvers(&config.dns.resolv_conf) };
        outcome.egress_resolvers = egress_resolvers(&self.intent, own, plan, read_host_resolvers);

        let without = outcome
            .egress_resolvers
            .iter()
            .filter(|(_, servers)| servers.is_empty());
        let services: BTreeSet<&Name> = without.filter_map(|(id, _)| own.get(id)?.service.as_ref()).collect();
        for name in services.into_iter().filter(|name| self.users.contains(*name)) {
            outcome.lasting_problems.push(
                Problem::new(
                    format!("{name} resolves no outside name, because its gateway cannot reach this host's resolvers"),
                    format!("name the resolver of your VPN, as in: netctl service update {name} --dns-add 10.8.0.1"),
                )
                .about_service(name)
                .caused_by(Cause::Egress),
            );
        }
    }
}

/// On IPVS, makes the flow program forget the flows that tasks have opened themselves from a published port, and that
/// may no longer leave from this host. Their next packets take the way out.
///
/// The program cannot tell a peer's reply to that port from a request. Only the host's conntrack knows the difference.
pub(crate) fn forget_barred_datagrams(flows: &DatagramFlows, sources: &EgressSources) -> Result<(), KernelError> {
    if sources.by_client.values().all(Option::is_some) {
        return Ok(());
    }
    let mut barred = flows.list_from_host()?;
    barred.retain(|flow| sources.bars(flow.task.ip(), flow.peer.ip()));
    if barred.is_empty() {
        return Ok(());
    }

    // A request enters conntrack first, so this later list has each flow of a published port among `barred`.
    // Only the client can be compared, because IPVS changes the server's address and port after the host's conntrack.
    let published = conntrack::translated_clients().map_err(KernelError::StaleEgress)?;
    for flow in barred {
        if !published.contains(&(flow.transport, flow.peer)) {
            tracing::debug!(task = %flow.task, peer = %flow.peer, "a flow must take its service's way out");
            flows.remove(&flow)?;
        }
    }
    Ok(())
}

/// The rows that would let further tasks' packets into the host.
#[derive(Default)]
pub(crate) struct WithheldRows(GatewayRows);

impl WithheldRows {
    /// Moves the rows that lead into the host from `wanted` to `self`, unless they are `installed` already.
    pub(crate) fn take_from(&mut self, wanted: &mut GatewayRows, installed: &GatewayRows) {
        let is_open = |key| installed.get(key).is_some_and(|place| key.admits_to_host(place));
        self.0 = wanted
            .iter()
            .filter(|(key, place)| key.admits_to_host(place) && !is_open(*key))
            .map(|(key, place)| (*key, *place))
            .collect();
        wanted.retain(|key, _| !self.0.contains_key(key));
    }

    pub(crate) fn rows(&self) -> &GatewayRows {
        &self.0
    }

    /// Call it once the kernel has the rows.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The host's rules on the eBPF data path.
#[derive(Default)]
pub(crate) struct EgressTable {
    /// Stays open, because it caches the kernel's table.
    table: Option<TableWriter>,
    /// `None` forces a comparison with the kernel.
    installed: Option<EgressRules>,
}

impl EgressTable {
    /// Restores the table if another program has removed it. Returns whether that needed a write.
    ///
    /// Call it before the data path's own table is repaired, whose masquerading would apply in the meantime. After a
    /// start of netd, it does not know what the table had. It then keeps an existing table, or else writes `wanted`.
    pub(crate) fn repair(&mut self, wanted: EgressRules) -> Result<bool, FirewallError> {
        match self.installed.take() {
            Some(installed) => self.apply(installed),
            None if wanted.sources.is_empty() || self.open()?.exists()? => Ok(false),
            None => self.apply(wanted),
        }
    }

    /// Whether the kernel's table may differ from the last one that was written.
    pub(crate) fn is_unknown(&self) -> bool {
        self.installed.is_none()
    }

    fn open(&mut self) -> Result<&mut TableWriter, FirewallError> {
        let table = match self.table.take() {
            Some(table) => table,
            None => TableWriter::new(OwnTable::Egress),
        };
        Ok(self.table.insert(table))
    }

    /// Returns whether that needed a write.
    pub(crate) fn apply(&mut self, wanted: EgressRules) -> Result<bool, FirewallError> {
        if self.installed.as_ref() == Some(&wanted) {
            return Ok(false);
        }
        self.installed = None;

        let rules = wanted.ebpf_rules(Device::prefix(names::VETH_PREFIX));
        let wrote = self.open()?.apply(build_table(&rules))?;
        self.installed = Some(wanted);
        Ok(wrote)
    }

    pub(crate) fn remove(&mut self) -> Result<(), FirewallError> {
        self.installed = None;
        self.apply(EgressRules::default()).map(drop)
    }
}
