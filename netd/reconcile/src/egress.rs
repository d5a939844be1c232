//! Orders the writes for `--egress` so that no packet leaves under another address (`overlay/src/egress.rs`).
//!
//! The data path's programs decide which tasks' packets reach the host, and the host's rules give them their source.
//! A packet that met no such rule, or an older entry of conntrack, would be masqueraded as the node. So a pass
//!
//! 1. writes the programs' rows, except the new ones that lead to the host: [`WithheldRows`];
//! 2. writes the rules, which with eBPF are [`EgressTable`];
//! 3. deletes the entries of conntrack that contradict them: [`EgressState::delete_stale_flows`];
//! 4. writes the withheld rows.
//!
//! If a step fails, the new clients stay refused.
//!
//! On IPVS, the flow program passes a task's packet to the host if it looks like the reply of a published port. That is
//! also true of a flow that the task has opened from that port, as SIP and WireGuard do. So the host drops the new
//! flows of local clients that must leave elsewhere, and step 3 also removes such flows from the program.
//!
//! While a service has the option, each pass computes the plan. For that, the holder and the nodes with clients of a
//! gateway read all endpoints of the cluster. A changed plan costs a full comparison of the node's network objects, so
//! a new client costs one on its own node and one on the holder.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use kernel::{
    Extent,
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
use netd_gossip::facts::Facts;
use overlay::{EgressPlan, GatewayRows, names};

use crate::{
    desired::{
        HostFacts,
        egress::{EgressInputs, egress_resolvers, egress_rules, egress_sources},
    },
    error::KernelError,
    kernel_cache::{KernelCache, Recheck, Rechecks},
    outcome::PassOutcome,
    stopping_services::StoppingServices,
};

/// What the passes of both data paths remember about `--egress`.
pub(crate) struct EgressState {
    /// The intent that `users` is from.
    intent: Arc<Intent>,
    /// The services with the option. Without one, a pass does no further work here.
    users: BTreeSet<Name>,
    /// The sources with which conntrack was last compared.
    swept: KernelCache<EgressSources>,
}

impl EgressState {
    pub(crate) fn new(rechecks: &Rechecks) -> Self {
        EgressState {
            intent: Arc::default(),
            users: BTreeSet::new(),
            swept: rechecks.new_cache(&[Recheck::Resync]),
        }
    }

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
            if new.is_some_and(|service| service.spec.egress.is_some()) {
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
        self.swept.clear();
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
        let swept = self.swept.take().unwrap_or_default();
        let is_swept = |(client, source)| swept.by_client.get(client) == Some(source);
        let has_lost_nodes = !swept.node_addresses.is_subset(&sources.node_addresses);
        let needs_sweep = has_lost_nodes || !sources.by_client.iter().all(is_swept);
        if needs_sweep {
            let deleted = conntrack::delete_by_addresses(|flow| sources.contradicts(flow))?;
            tracing::debug!(
                deleted,
                "checked the sources of the flows of services with an egress option"
            );
        }
        self.swept.store(sources, Extent::All);
        Ok(self.swept.applied().filter(|_| needs_sweep))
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
pub(crate) struct EgressTable {
    writer: TableWriter,
    rules: KernelCache<TableInput>,
}

/// Everything that the table depends on.
#[derive(Clone, PartialEq)]
struct TableInput {
    rules: EgressRules,
    veths: Device,
}

impl TableInput {
    fn for_host(host: &HostFacts) -> Self {
        TableInput {
            rules: egress_rules(&host.egress),
            // An uplink may have a name such as `nvme0`, and its packets need their egress address too.
            veths: Device::prefix_except(names::VETH_PREFIX, &host.ingress_devices),
        }
    }
}

impl EgressTable {
    pub(crate) fn new(rechecks: &Rechecks) -> Self {
        EgressTable {
            writer: TableWriter::new(OwnTable::Egress),
            rules: rechecks.new_cache(&[Recheck::Resync]),
        }
    }

    /// Restores the table if another program may have removed it. Returns the number of writes.
    ///
    /// Call it before the data path's own table is repaired, whose masquerading would apply in the meantime. After a
    /// start of netd, it does not know what the table had. It then keeps an existing table, or else writes the wanted one.
    pub(crate) fn repair(&mut self, host: &HostFacts) -> Result<u64, FirewallError> {
        if self.rules.applied().is_some() {
            return Ok(0);
        }
        match self.rules.last_applied().cloned() {
            Some(former) => self.write(former, Extent::All),
            None => self.write(TableInput::for_host(host), Extent::Additions),
        }
    }

    /// Returns the number of writes.
    pub(crate) fn apply(&mut self, host: &HostFacts) -> Result<u64, FirewallError> {
        self.write(TableInput::for_host(host), Extent::All)
    }

    fn write(&mut self, wanted: TableInput, extent: Extent) -> Result<u64, FirewallError> {
        self.rules.ensure(wanted, extent, |input| {
            let table = build_table(&input.rules.ebpf_rules(input.veths.clone()));
            self.writer.write(table, extent).map(u64::from)
        })
    }
}
