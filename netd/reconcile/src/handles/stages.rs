//! The stages of a pass, in their order.

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use cluster::{port_set::PortSet, view};
use kernel::firewall::foreign_chains::RequiredTraffic;
use mesh::Family;
use model::{
    encryption::EncryptionPhase,
    problem::{Cause, Explain, Problem},
    row::Datapath,
};
use netd_agent::{datapath_choice, endpoints::Endpoint, host};
use netd_util::shell::Word;

use super::{DatapathHandles, Parts};
use crate::{
    desired,
    ebpf::Ebpf,
    error::KernelError,
    ipvs::Ipvs,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
    stage::{Stage, StageResult},
    veth_prefixes::veth_prefixes,
};

pub(super) const STAGES: &[Stage<Parts>] = &[
    // These complete `pass.host`, on which all wanted state depends.
    Stage::new("tunnel", Parts::protect_tunnel).essential(),
    Stage::new("reply tables", Parts::find_reply_tables).essential(),
    Stage::new("addresses", Parts::track_addresses),
    Stage::new("stopping services", Parts::track_stopping_services),
    Stage::new("egress plan", Parts::plan_egress),
    // These must precede what the data path opens.
    Stage::new("host's ports", Parts::reserve_host_ports),
    Stage::new("former data path", Parts::remove_former_datapath)
        .needs_current_view()
        .essential(),
    Stage::new("new gateways", Parts::narrow_policy_for_gateways).needs_current_view(),
    Stage::new("forwarding", Parts::guard_forwarding).essential(),
    Stage::new("foreign chains", Parts::sync_foreign_chains),
    Stage::new("concerned ports", Parts::announce_concerned_ports),
    // The remaining stages run even if the data path fails, unless they say otherwise.
    Stage::new("data path", Parts::apply_datapath),
    Stage::new("WireGuard's rules", Parts::confirm_wireguard_rules).needs_applied_datapath(),
    Stage::new("stale flows", Parts::schedule_conntrack_sweep).needs_applied_datapath(),
    Stage::new("exits", Parts::open_exits).needs_applied_datapath(),
    Stage::new("tables of flows", Parts::warn_of_flow_tables),
    Stage::new("translator", Parts::attach_translator),
    Stage::new("policy", Parts::enforce_policy),
    // After policy, so that a new endpoint gets no copy that its policy would deny.
    Stage::new("multicast", Parts::serve_multicast),
    Stage::new("tasks' ports", Parts::reserve_task_ports),
    // WireGuard goes last, after the data path has been moved to the plain tunnel.
    Stage::new("former tunnel", Parts::remove_unused_wireguard).needs_current_view(),
];

impl Parts {
    /// Syncs WireGuard, and works out how the tunnel is protected: by encryption, or by the device that it is bound to.
    fn protect_tunnel(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let mut protection = self.encryption.pass(pass, outcome);

        let named_device = pass.inputs.addresses.borrow().named_device.clone();
        if let Some(named) = &named_device {
            let others = pass.intent.nodes.iter().filter(|(id, _)| **id != pass.inputs.me);
            let peers = others.filter_map(|(_, node)| node.machine.address);
            protection.device = host::tunnel_device(&mut self.rtnl, named, peers)?;
        }
        if let Some(device) = &protection.device {
            protection.vpn = host::vpn_state(&mut self.rtnl, device)?;
        }

        // A join or a move without the VPN is refused, but a member starts with whatever its configuration says.
        if cluster::encryption::is_waived(&pass.intent.fields)
            && pass.intent.nodes.len() > 1
            && !host::is_named_vpn(&mut self.rtnl, named_device.as_ref())?
        {
            outcome
                .lasting_problems
                .push(cluster::encryption::outside_vpn("this node"));
        }

        if pass.host.datapath == Datapath::Ipvs
            && let Some(device) = protection.stamping_device()
            && self.rtnl.has_foreign_ingress(device)?
        {
            let message = format!(
                "another program filters the ingress of {device}, so only the firewall keeps tunnel packets from \
                 other devices out"
            );
            outcome.lasting_problems.push(Problem::new(
                message,
                format!("tc filter show dev {} ingress", Word(&device)),
            ));
            protection.vpn_has_foreign_filters = true;
        }

        if protection.phase == EncryptionPhase::On {
            protection.ambiguous = desired::ambiguous_addresses(pass.intent, pass.facts);
        }
        pass.host.protection = protection;
        Ok(())
    }

    /// Finds the routing table for the replies from each address, where the host's rules must choose it.
    fn find_reply_tables(&mut self, pass: &mut PassInputs<'_>, _: &mut PassOutcome) -> StageResult {
        let addresses = pass.host.addresses.iter().copied();
        let sources: BTreeSet<IpAddr> = match pass.host.datapath {
            Datapath::Ipvs => addresses.collect(),
            Datapath::Ebpf if cluster::nat64::is_on(pass.intent) => addresses.filter(IpAddr::is_ipv6).collect(),
            Datapath::Ebpf => return Ok(()),
        };
        pass.host.reply_tables = host::source_route_tables(&mut self.rtnl, &sources)?;
        Ok(())
    }

    /// Notes the networks and addresses that are no longer in use. Warns if this host's tunnel address keeps it from
    /// reaching other nodes, or them from reaching it.
    fn track_addresses(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let used_networks = pass.endpoints.values().map(|endpoint| endpoint.vni);
        pass.host.unused_networks = self.unused_networks.update(pass.intent, used_networks, Instant::now());
        if pass.host.datapath == Datapath::Ipvs {
            self.released.update(pass.intent, &self.collisions.report);
            pass.host.released.clone_from(&self.released.in_use);
        }
        outcome.floating.clone_from(&pass.host.floating);

        outcome
            .lasting_problems
            .extend(desired::unreachable_nodes(pass.intent, pass.facts, &pass.host));
        let vtep = pass.host.vtep;
        if let Some((name, subnet)) = view::overlay_containing(pass.intent, vtep) {
            let message = format!(
                "this host's address {vtep} lies inside the network {name} ({subnet}), whose addresses are reserved for \
                 tasks: members may not reach this host"
            );
            let remedy = format!("give this host another address, or move the services of {name} to a new network");
            outcome
                .lasting_problems
                .push(Problem::new(message, remedy).caused_by(Cause::NodeAddress));
        }
        Ok(())
    }

    fn track_stopping_services(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        self.stopping
            .update(pass.intent, pass.facts, pass.endpoints, self.guards.is_in_use());
        outcome.lasting_problems.extend(self.stopping.save().err());
        Ok(())
    }

    fn plan_egress(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        pass.host.egress = self
            .egress
            .plan(pass.intent, pass.facts, &pass.host, pass.endpoints, &self.stopping);
        self.egress
            .report_resolvers(&pass.inputs.config, pass.endpoints, &pass.host.egress, outcome);
        Ok(())
    }

    /// Keeps the host's outgoing connections off all published and mapped ports.
    fn reserve_host_ports(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let mapped = pass.endpoints.values().flat_map(Endpoint::mapped_ports);
        let mapped: PortSet = mapped.map(|(_, port)| port.published..=port.published).collect();
        pass.reserved_ports = self.published_ports.update(&pass.intent.services).union(&mapped);

        outcome.writes += self
            .reserved_for
            .ensure(pass.reserved_ports.clone(), pass.extent, |ports| {
                self.reserved_ports.sync(ports, pass.extent)
            })?;
        Ok(())
    }

    /// Removes everything that the former data path left in the kernel. A node uses exactly one. Runs just before the
    /// new one's first pass, to keep the outage short.
    fn remove_former_datapath(&mut self, _: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let Some(old) = self.last_datapath.leaving() else {
            return Ok(());
        };
        let failures = match old {
            Datapath::Ebpf => Ebpf::remove_leftovers(&self.dirs.bpffs)?,
            Datapath::Ipvs => Ipvs::remove_leftovers(&self.dirs.netns, &self.dirs.ipvs_pins)?,
        };

        let old = datapath_choice::config_name(old);
        if failures.is_empty() {
            tracing::info!("nothing of data path {old} is left");
            self.last_datapath.finish_switch()?;
        }
        for failure in failures {
            let problem = failure.context(format_args!("cannot remove the remains of data path {old}"));
            outcome.problems.push(problem);
        }
        Ok(())
    }

    fn narrow_policy_for_gateways(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        outcome.writes += self.guards.prepare_for_gateways(pass, &self.stopping)?;
        Ok(())
    }

    /// Drops the packets that the host would forward only because the data path turns forwarding on.
    fn guard_forwarding(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let rules = self.forwarding.find_rules(&pass.observed_host)?;
        if self.datapath.uses_shared_chains() {
            pass.host.forwarding_in_iptables = rules;
        } else {
            outcome.writes += self.forwarding.write_table(rules, &pass.observed_host)?;
        }
        Ok(())
    }

    /// Finds out which ports the host's forwarding rules concern. Makes other programs' chains accept netd's traffic,
    /// and warns of those that still refuse it.
    fn sync_foreign_chains(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        self.foreign_chains
            .set_client_devices(&pass.observed_host.ingress_devices, pass.host.datapath);
        outcome.writes += self.foreign_chains.sync(required_traffic(pass))?;
        outcome
            .lasting_problems
            .extend_from_slice(self.foreign_chains.obstacles());
        outcome
            .lasting_problems
            .extend(self.foreign_chains.describe_redirects(pass.intent));
        Ok(())
    }

    /// Tells the data path of those ports. If the rules could not be read, the last reading counts.
    fn announce_concerned_ports(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let ports = self.foreign_chains.ports();
        // eBPF forwards published ports at a device's ingress, before the host's firewall sees the packets.
        if let DatapathHandles::Ebpf(ebpf) = &mut self.datapath {
            ebpf.set_concerned_ports(&ports.concerned);
        }
        pass.host.closed_to_ipv6.clone_from(&ports.closed_to_ipv6);
        outcome
            .lasting_problems
            .extend(desired::ipv4_limits::describe_closed_services(pass.intent, &pass.host));
        Ok(())
    }

    fn apply_datapath(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        pass.is_datapath_applied = match &mut self.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.pass(pass, outcome),
            DatapathHandles::Ipvs(ipvs) => ipvs.pass(pass, outcome),
        };
        Ok(())
    }

    /// Tells encryption which of WireGuard's packets the data path has exempted from conntrack.
    fn confirm_wireguard_rules(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        if outcome.problems.is_empty() {
            let written = match &self.datapath {
                DatapathHandles::Ipvs(ipvs) if ipvs.has_omitted_wireguard_rules() => None,
                _ => pass.host.protection.untracked,
            };
            self.encryption.note_host_rules(written);
        }
        Ok(())
    }

    fn schedule_conntrack_sweep(&mut self, pass: &mut PassInputs<'_>, _: &mut PassOutcome) -> StageResult {
        self.datapath.report_changed_ports(&mut self.conntrack);
        self.conntrack.note_view(&pass.view());
        Ok(())
    }

    /// Lets tasks leave from this host's egress addresses, once no older flow contradicts the rules that the data path
    /// has written.
    fn open_exits(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let plan = &pass.host.egress;
        let swept = match self.egress.delete_stale_flows(plan) {
            Ok(swept) => swept,
            // No task leaves from here, so an older flow carries nothing out. `ConntrackSweep` warns of the same failure.
            Err(_) if plan.sources().is_empty() => None,
            Err(e) => return Err(KernelError::StaleEgress(e)),
        };
        outcome.writes += match &mut self.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.open_exits()?,
            DatapathHandles::Ipvs(ipvs) => ipvs.open_exits(swept)?,
        };
        Ok(())
    }

    /// Reports what the sweeps and measurements between passes have found.
    fn warn_of_flow_tables(&mut self, _: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        outcome.lasting_problems.extend(self.conntrack.warning());
        outcome.lasting_problems.extend(self.lru_tables.warning());
        Ok(())
    }

    fn attach_translator(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let is_wanted = desired::nat64::is_active(pass.intent, &pass.host);
        self.nat64.pass(&mut self.rtnl, is_wanted, pass.extent, outcome);
        Ok(())
    }

    fn enforce_policy(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        self.guards.pass(pass, &self.stopping, outcome);
        Ok(())
    }

    fn serve_multicast(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        while let Some(groups) = self.datapath.groups() {
            let Err(error) = self.multicast.pass(groups, pass, outcome) else {
                break;
            };
            let has_more_room = match &mut self.datapath {
                DatapathHandles::Ebpf(ebpf) => error.full_map().is_some_and(|map| ebpf.grow_groups(map, outcome)),
                DatapathHandles::Ipvs(_) => false,
            };
            if !has_more_room {
                outcome.problems.push(error.explain());
                break;
            }
        }
        Ok(())
    }

    /// Reserves the ports in each task, before it is reported as attached and its command starts.
    fn reserve_task_ports(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        outcome.writes += self.task_reserved_ports.follow(
            &pass.reserved_ports,
            pass.endpoints,
            &outcome.attached,
            pass.extent,
            &mut outcome.problems,
        );
        Ok(())
    }

    fn remove_unused_wireguard(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        if pass.host.protection.phase == EncryptionPhase::Off {
            outcome.writes += self.encryption.remove()?;
        }
        Ok(())
    }
}

/// Describes the traffic that other programs' firewall chains must let through.
fn required_traffic(pass: &PassInputs<'_>) -> RequiredTraffic {
    let PassInputs { intent, host, .. } = pass;

    let mut devices = veth_prefixes(host.datapath, &host.ingress_devices);
    if host.datapath == Datapath::Ebpf && !devices.iter().any(|prefix| overlay::names::FILTER.starts_with(prefix)) {
        devices.push(overlay::names::FILTER.to_owned());
    }

    // While encryption is being switched on or off, both tunnels are open.
    let phase = host.protection.phase;
    let ports = [
        (phase != EncryptionPhase::On).then_some(intent.settings.data_path_port),
        (phase != EncryptionPhase::Off).then(|| intent.fields.encryption_port()),
    ];
    let tunnels = ports.into_iter().flatten().map(|port| (Family::of(host.vtep), port));

    let (uplink, _) = pass.observed_host.underlay.clone().unwrap_or_default();
    RequiredTraffic {
        devices,
        tunnels: tunnels.collect(),
        uplink,
        yields_to_user_chain: intent.fields.cluster.strict_protection,
    }
}
