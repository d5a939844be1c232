//! One reconciler pass: observe, plan, apply, report.
//!
//! [`KernelHandles::pass`] reads the host, and then updates encryption, reserved ports, the data path (eBPF or IPVS),
//! network policy and other programs' firewall chains, in that order. `pass_loop` decides when to call it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Instant,
};

use cluster::{port_set::PortSet, rows::Facts, view};
use kernel::firewall::foreign_chains::RequiredTraffic;
use mesh::ipvs::Family;
use model::{
    EndpointId, Intent, Map,
    encryption::EncryptionPhase,
    problem::{Cause, Explain, Problem},
    row::Datapath,
};
use netd_agent::{datapath::DatapathInputs, datapath_choice, endpoints::Endpoint, host};
use overlay::{Protection, TunnelKind};

use super::{DatapathHandles, KernelHandles};
use crate::{
    collisions,
    desired::{self, HostFacts},
    ebpf::Ebpf,
    egress::EgressState,
    error::KernelError,
    index_owners::IndexOwners,
    ipvs::Ipvs,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
    veth_prefixes::veth_prefixes,
};

/// The underlay MTU to assume while no device has the data-path address: Ethernet's.
const FALLBACK_MTU: u32 = 1500;

impl KernelHandles {
    /// Stands in for a pass if only other nodes' endpoints have changed since the last one. Returns the number of
    /// writes, or `None` if a pass is needed after all.
    pub fn follow_backends(&mut self, intent: &Arc<Intent>, facts: &Arc<Facts>) -> Option<u64> {
        let mut outcome = PassOutcome::default();
        let is_done = match &mut self.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.follow_backends(intent, facts, &mut outcome),
            DatapathHandles::Ipvs(ipvs) => ipvs.follow_backends(intent, facts, &mut outcome),
        };
        self.datapath.report_changed_ports(&mut self.conntrack);
        if is_done {
            self.conntrack.note_rows(intent, facts);
        }
        let policy_writes = self.guards.follow_rows(facts)?;
        if is_done && let Some(groups) = self.datapath.groups() {
            outcome.writes += self.multicast.follow_rows(groups, intent, facts)?;
        }
        is_done.then_some(outcome.writes + policy_writes)
    }

    /// Runs one pass. Calls `publish_addresses` with this host's addresses before writing anything, so that subscribers
    /// learn of an address change without waiting for the firewall.
    pub fn pass(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        endpoints: &Map<EndpointId, Endpoint>,
        publish_addresses: &dyn Fn(&BTreeSet<IpAddr>),
    ) -> PassOutcome {
        let mut outcome = PassOutcome {
            index_owners: IndexOwners {
                intent: intent.clone(),
                endpoints: endpoints.clone(),
            },
            ..PassOutcome::default()
        };
        if let Err(e) = self.try_pass(inputs, intent, facts, endpoints, publish_addresses, &mut outcome) {
            outcome.problems.push(e.explain());
        }

        self.task_namespaces.report_impairments(intent, endpoints, &mut outcome);
        if outcome.postponed_for.is_none() {
            self.report_collisions(
                &inputs.config,
                intent,
                collisions::READ_INTERVAL,
                &mut outcome.lasting_problems,
            );
        }

        outcome.bypassed = self.foreign_chains.bypassed().to_vec();
        let mut tunnel = TunnelKind::Plain;
        let node_problem = outcome.problems.first().cloned();
        if let Some(status) = &mut outcome.encryption {
            status.report.pass_problem = node_problem;
            tunnel = TunnelKind::sending_in(status.report.phase);
        }
        outcome.locations = match &self.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.locations(intent, tunnel),
            DatapathHandles::Ipvs(ipvs) => ipvs.locations(tunnel),
        };
        outcome
    }

    /// Runs the stages of a pass. Problems that let it continue go to `outcome`.
    fn try_pass(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        endpoints: &Map<EndpointId, Endpoint>,
        publish_addresses: &dyn Fn(&BTreeSet<IpAddr>),
        outcome: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        let vtep = inputs.addresses.borrow().source;
        let observed_host = self.observe_host(vtep)?;
        publish_addresses(&observed_host.addresses);
        outcome.addresses = Some(observed_host.addresses.clone());
        outcome.postponed_for = self
            .address_grace
            .hold_off(observed_host.underlay.is_some(), Instant::now());
        if outcome.postponed_for.is_some() {
            return Ok(());
        }

        let mut host = self.prepare_host(inputs, intent, facts, vtep, &observed_host, outcome)?;
        let used_networks = endpoints.values().map(|endpoint| endpoint.vni);
        host.unused_networks = self.unused_networks.update(intent, used_networks, Instant::now());
        if self.chosen.datapath == Datapath::Ipvs {
            self.released.update(intent, &self.collisions.report);
            host.released.clone_from(&self.released.in_use);
        }
        outcome.floating.clone_from(&host.floating);
        warn_of_addresses(intent, facts, &host, outcome);

        self.stopping.update(intent, facts, endpoints, self.guards.is_in_use());
        outcome.lasting_problems.extend(self.stopping.save().err());
        host.egress = self.egress.plan(intent, facts, &host, endpoints, &self.stopping);
        self.egress
            .report_resolvers(&inputs.config, endpoints, &host.egress, outcome);

        let published = self.reserve_host_ports(intent, endpoints, inputs.only_add, outcome);
        if !inputs.only_add {
            self.remove_previous_datapath(outcome)?;
        }
        // eBPF forwards published ports at a device's ingress, before the host's firewall sees the packets.
        if self.chosen.datapath == Datapath::Ebpf {
            self.foreign_chains.set_bypassing(&observed_host.ingress_devices);
        }

        match self
            .guards
            .prepare_for_gateways(intent, facts, endpoints, &self.stopping, &host)
        {
            Ok(writes) => outcome.writes += writes,
            Err(e) => outcome.problems.push(e.explain()),
        }

        let devices = veth_prefixes(self.chosen.datapath, &observed_host.ingress_devices);
        let phase = host.protection.phase;
        let (uplink, _) = observed_host.underlay.clone().unwrap_or_default();
        let required = self.required_traffic(intent, phase, vtep, uplink, devices);
        let has_synced_chains = self.follow_forwarding_rules(intent, &required, outcome);
        let mut pass = PassInputs {
            inputs,
            intent,
            facts,
            endpoints,
            observed_host,
            sysctl_restore: &mut self.sysctl_restore,
            namespaces: &mut self.namespaces,
            task_namespaces: &mut self.task_namespaces,
            host,
        };
        // The remaining steps run even if the data path fails.
        let result = match &mut self.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.pass(&mut pass, outcome),
            DatapathHandles::Ipvs(ipvs) => ipvs.pass(&mut pass, outcome),
        };
        if result.is_ok() && !inputs.only_add && outcome.problems.is_empty() {
            let written = match &self.datapath {
                DatapathHandles::Ipvs(ipvs) if ipvs.has_omitted_wireguard_rules() => None,
                _ => pass.host.protection.untracked,
            };
            self.encryption.note_host_rules(written);
        }
        // A sweep needs the rules that the kernel really has, and a view that is not outdated.
        if result.is_ok() && !inputs.only_add {
            self.datapath.report_changed_ports(&mut self.conntrack);
            self.conntrack.note_view(&pass.view());
            match open_exits(&mut self.datapath, &mut self.egress, &pass) {
                Ok(writes) => outcome.writes += writes,
                Err(e) => outcome.problems.push(e.explain()),
            }
        }
        outcome.lasting_problems.extend(self.conntrack.warning());
        outcome.lasting_problems.extend(self.port_tables.warning());

        self.nat64
            .pass(&mut self.rtnl, desired::nat64::is_active(intent, &pass.host), outcome);
        self.guards
            .pass(intent, facts, endpoints, &self.stopping, &pass.host, outcome);
        // After the guards, so that a new endpoint gets no copy that its policy would deny.
        if let Some(groups) = self.datapath.groups() {
            self.multicast.pass(groups, &pass, result.is_err(), outcome);
        }
        // Reserve ports before the task is reported as attached and its command starts.
        outcome.writes +=
            self.task_reserved_ports
                .follow(&published, endpoints, &outcome.attached, &mut outcome.problems);

        if !has_synced_chains {
            outcome.writes += self.foreign_chains.sync(required)?;
        }
        outcome
            .lasting_problems
            .extend_from_slice(self.foreign_chains.obstacles());

        // WireGuard goes last, after the data path has been moved to the plain tunnel.
        if phase == EncryptionPhase::Off && !inputs.only_add {
            outcome.writes += self.encryption.remove()?;
        }
        result
    }

    /// Under `protection=strict`, tells the data path which ports the host's forwarding rules concern.
    ///
    /// Returns whether that has synced other programs' chains. A second sync in this pass could consume a change of which
    /// the data path would never hear.
    fn follow_forwarding_rules(
        &mut self,
        intent: &Intent,
        required: &RequiredTraffic,
        outcome: &mut PassOutcome,
    ) -> bool {
        // With IPVS and nf_tables, every client passes those rules anyway.
        let always_hold = matches!(&self.datapath, DatapathHandles::Ipvs(ipvs) if !ipvs.uses_shared_chains());
        let must_read = intent.fields.cluster.strict_protection && !always_hold;
        self.foreign_chains.set_strict(must_read);
        if must_read {
            match self.foreign_chains.sync(required.clone()) {
                Ok(writes) => outcome.writes += writes,
                Err(e) => outcome.problems.push(e.explain()),
            }
        }

        let concerned = self.foreign_chains.concerned();
        match &mut self.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.set_concerned_ports(&concerned),
            DatapathHandles::Ipvs(_) if concerned.is_empty() => {}
            DatapathHandles::Ipvs(_) => outcome.lasting_problems.push(Problem::new(
                "the rules in DOCKER-USER guard no published port on this node, because IPVS needs nf_tables for that",
                "netctl service update NAME --allow-from SUBNET",
            )),
        }
        must_read
    }

    /// Reads the host's devices and addresses, unless they are cached for this tunnel address.
    fn observe_host(&mut self, vtep: IpAddr) -> Result<host::Host, KernelError> {
        if let Some((address, cached)) = &self.cached_host
            && *address == vtep
        {
            return Ok(cached.clone());
        }
        let observed = host::read_host(&mut self.rtnl, vtep)?;
        self.cached_host = Some((vtep, observed.clone()));
        Ok(observed)
    }

    /// Syncs WireGuard, and works out how the tunnel is protected: by encryption, or by the device that it is bound to.
    fn protect_tunnel(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Intent,
        facts: &Facts,
        underlay_mtu: u32,
        outcome: &mut PassOutcome,
    ) -> Result<Protection, KernelError> {
        let mut protection = self.encryption.pass(inputs, intent, facts, underlay_mtu, outcome);

        let named_device = inputs.addresses.borrow().named_device.clone();
        if let Some(named) = &named_device {
            let peers = intent
                .nodes
                .iter()
                .filter(|(id, _)| **id != inputs.me)
                .filter_map(|(_, node)| node.machine.address);
            protection.device = host::tunnel_device(&mut self.rtnl, named, peers)?;
        }
        if let Some(device) = &protection.device {
            protection.vpn = host::vpn_state(&mut self.rtnl, device)?;
        }

        if self.chosen.datapath == Datapath::Ipvs
            && let Some(device) = protection.stamping_device()
            && self.rtnl.has_foreign_ingress(device)?
        {
            let message = format!(
                "another program filters the ingress of {device}, so only the firewall keeps tunnel packets from \
                 other devices out"
            );
            outcome
                .lasting_problems
                .push(Problem::new(message, format!("tc filter show dev {device} ingress")));
            protection.vpn_has_foreign_filters = true;
        }

        if protection.phase == EncryptionPhase::On {
            protection.ambiguous = desired::ambiguous_addresses(intent, facts);
        }
        Ok(protection)
    }

    /// Sets up the tunnel's protection, and gathers the properties of the host that the desired state depends on.
    fn prepare_host(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Intent,
        facts: &Facts,
        vtep: IpAddr,
        observed_host: &host::Host,
        outcome: &mut PassOutcome,
    ) -> Result<HostFacts, KernelError> {
        let underlay_mtu = match &observed_host.underlay {
            Some((_, mtu)) => *mtu,
            None => {
                outcome.problems.push(
                    Problem::new(
                        format!("no device of this host holds the data-path address {vtep}"),
                        "restore it, or name one of this host's: netctl cluster advertise ADDR",
                    )
                    .caused_by(Cause::NodeAddress),
                );
                FALLBACK_MTU
            }
        };
        let protection = self.protect_tunnel(inputs, intent, facts, underlay_mtu, outcome)?;

        let mut addresses = observed_host.addresses.clone();
        addresses.extend(desired::routed_addresses(&observed_host.local_routes).map(|(address, _)| address));
        let mut host = HostFacts {
            me: inputs.me,
            datapath: self.chosen.datapath,
            vtep,
            vxlan_port: intent.settings.data_path_port,
            underlay_mtu,
            uplinks: observed_host.uplinks.clone(),
            ingress_devices: observed_host.ingress_devices.clone(),
            reply_tables: match self.chosen.datapath {
                Datapath::Ipvs => {
                    let floating = observed_host.floating.values().flatten();
                    let all = addresses.iter().chain(floating).copied().collect();
                    host::source_route_tables(&mut self.rtnl, &all)?
                }
                Datapath::Ebpf if cluster::nat64::is_on(intent) => {
                    let floating = observed_host.floating.values().flatten();
                    let ipv6 = addresses
                        .iter()
                        .chain(floating)
                        .copied()
                        .filter(IpAddr::is_ipv6)
                        .collect();
                    host::source_route_tables(&mut self.rtnl, &ipv6)?
                }
                Datapath::Ebpf => BTreeMap::new(),
            },
            direct_tunnel: false,
            protection,
            floating: Default::default(),
            addresses,
            local_routes: observed_host.local_routes.clone(),
            devices: observed_host.devices.clone(),
            ifindex: Map::new(),
            unused_networks: BTreeSet::new(),
            released: BTreeSet::new(),
            egress: Arc::default(),
        };
        host.add_floating(&observed_host.floating);
        Ok(host)
    }

    /// Keeps the host's outgoing connections off all published and mapped ports, and returns those ports.
    fn reserve_host_ports(
        &mut self,
        intent: &Intent,
        endpoints: &Map<EndpointId, Endpoint>,
        only_add: bool,
        outcome: &mut PassOutcome,
    ) -> PortSet {
        let mapped = endpoints.values().flat_map(Endpoint::mapped_ports);
        let mapped: PortSet = mapped.map(|(_, port)| port.published..=port.published).collect();
        let published = self.published_ports.update(&intent.services).union(&mapped);

        let reserved = if only_add {
            // The view may be stale, so earlier reservations stay.
            self.reserved_ports.sync(&published.union(&self.reserved_ports.owned()))
        } else if self.reserved_for.as_ref() == Some(&published) {
            Ok(0)
        } else {
            self.reserved_ports.sync(&published)
        };
        self.reserved_for = reserved.is_ok().then(|| published.clone());
        match reserved {
            Ok(writes) => outcome.writes += writes,
            Err(e) => outcome.problems.push(e.explain()),
        }
        published
    }

    /// Removes everything that the previous data path left in the kernel. A node uses exactly one. Runs just before the
    /// new one's first pass, to keep the outage short.
    fn remove_previous_datapath(&mut self, outcome: &mut PassOutcome) -> Result<(), KernelError> {
        let Some(old) = self.last_datapath.leaving() else {
            return Ok(());
        };
        let failures = match old {
            Datapath::Ebpf => Ebpf::remove_leftovers(&self.dirs.bpffs)?,
            Datapath::Ipvs => Ipvs::remove_leftovers(&self.dirs.netns, &self.dirs.ipvs_pins)?,
        };
        if failures.is_empty() {
            tracing::info!("nothing of data path {} is left", datapath_choice::config_name(old));
            return Ok(self.last_datapath.finish_switch()?);
        }

        let old = datapath_choice::config_name(old);
        for failure in failures {
            let problem = failure.context(format_args!("cannot remove the remains of data path {old}"));
            outcome.problems.push(problem);
        }
        Ok(())
    }

    /// Describes the traffic that other programs' firewall chains must let through.
    fn required_traffic(
        &self,
        intent: &Intent,
        phase: EncryptionPhase,
        vtep: IpAddr,
        uplink: String,
        mut devices: Vec<String>,
    ) -> RequiredTraffic {
        let filters_ports = self.chosen.datapath == Datapath::Ebpf && intent.fields.cluster.strict_protection;
        if filters_ports && !devices.iter().any(|prefix| overlay::names::FILTER.starts_with(prefix)) {
            devices.push(overlay::names::FILTER.to_owned());
        }

        let in_shared_chains = match &self.datapath {
            DatapathHandles::Ebpf(_) => false,
            DatapathHandles::Ipvs(ipvs) => ipvs.uses_shared_chains(),
        };
        // While encryption is being switched on or off, both tunnels are open.
        let ports = [
            (phase != EncryptionPhase::On).then_some(intent.settings.data_path_port),
            (phase != EncryptionPhase::Off).then(|| intent.fields.encryption_port()),
        ];
        RequiredTraffic {
            // In a shared chain, our own rules already come first.
            devices: if in_shared_chains { Vec::new() } else { devices },
            tunnels: ports
                .into_iter()
                .flatten()
                .map(|port| (Family::of(vtep), port))
                .collect(),
            uplink,
            yields_to_user_chain: intent.fields.cluster.strict_protection,
            forwards_ports: self.chosen.datapath == Datapath::Ipvs || filters_ports,
        }
    }
}

/// Lets tasks leave from this host's egress addresses, once no older flow contradicts the rules that the data path has
/// written. Returns the number of writes.
fn open_exits(
    datapath: &mut DatapathHandles,
    egress: &mut EgressState,
    pass: &PassInputs<'_>,
) -> Result<u64, KernelError> {
    let plan = &pass.host.egress;
    let swept = match egress.delete_stale_flows(plan) {
        Ok(swept) => swept,
        // No task leaves from here, so an older flow carries nothing out. `ConntrackSweep` warns of the same failure.
        Err(_) if plan.sources().is_empty() => None,
        Err(e) => return Err(KernelError::StaleEgress(e)),
    };
    match datapath {
        DatapathHandles::Ebpf(ebpf) => ebpf.open_exits(),
        DatapathHandles::Ipvs(ipvs) => ipvs.open_exits(swept),
    }
}

/// Warns if this host's tunnel address keeps it from reaching other nodes, or them from reaching it.
fn warn_of_addresses(intent: &Intent, facts: &Facts, host: &HostFacts, outcome: &mut PassOutcome) {
    outcome
        .lasting_problems
        .extend(desired::unreachable_nodes(intent, facts, host));

    let vtep = host.vtep;
    if let Some((name, subnet)) = view::overlay_containing(intent, vtep) {
        let message = format!(
            "this host's address {vtep} lies inside the network {name} ({subnet}), whose addresses are reserved for \
             tasks: members may not reach this host"
        );
        outcome.lasting_problems.push(
            Problem::new(
                message,
                format!("give this host another address, or move the services of {name} to a new network"),
            )
            .caused_by(Cause::NodeAddress),
        );
    }
}
