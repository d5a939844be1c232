//! Loads the eBPF program that enforces network policy, and keeps its maps up to date. Runs after either data path.
//!
//! An endpoint whose policy mode is not `off` gets a guard: the program on its veth, with the endpoint's own settings.
//! An endpoint also gets a guard that checks its connections to published ports.
//! Guards are keyed by [`Endpoint::guard_number`]. A node without such an endpoint loads nothing.
//!
//! A pass first plans: it derives the tables of rules from the intent (the cluster's configuration). Then it
//! writes those, the guards, and the *identities*, which tell the program who is behind a peer's address.

mod new_gateways;
mod wanted;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::view::{
    changed_endpoints, changed_node_rows, gateways::node_addresses, kept_ports, port_hosts::find_port_hosts,
    trusted_addresses::further_node_addresses,
};
use ebpf_abi::policy::{Guard, MAX_EDGES, MAX_RULE_ENTRIES, MAX_STREAMS, SHARED_CLASS};
use ipnet::IpNet;
use kernel::{
    Extent,
    bpf::{
        self, BpfError,
        policy::{GuardError, PolicyProgram, Veth},
    },
};
use model::{
    EndpointId, EndpointRow, Intent, Name,
    kept_ports::KeptPorts,
    port_hosts::PortHosts,
    problem::{Cause, Explain, Problem, Subject},
    reasons::task_messages::CANNOT_ENFORCE,
    row::{Datapath, ProbeKey},
};
use netd_agent::endpoints::Endpoint;
use netd_config::Config;
use netd_gossip::facts::Facts;
use policy::lower::{self, Local, ROOM_FOR_RULES, Tables};

use crate::{
    desired::peers, kernel_cache::KernelCache, outcome::PassOutcome, pass_inputs::PassInputs,
    stopping_services::StoppingServices,
};

/// How often the maps and the filters are read again, and ended streams forgotten.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// This node's endpoints, by guard number.
type Endpoints<'a> = BTreeMap<u64, (&'a EndpointId, &'a Endpoint)>;

/// The policy program, and what has been written to it.
pub(crate) struct Guards {
    pins: PathBuf,
    datapath_pins: PathBuf,
    /// The directory of the sandboxes, with IPVS.
    sandboxes: Option<PathBuf>,
    /// `None` leaves the key in the kernel as it is.
    pub(crate) probe_key: Option<ProbeKey>,
    program: Option<PolicyProgram>,
    opened_at: Instant,
    /// Why the kernel refused to load the program. Each try is costly, so the next waits for [`RESYNC_INTERVAL`].
    verifier_error: Option<Problem>,
    /// When the program began to count connections, as of the last pass.
    counting_since: Option<u64>,
    /// The result of [`policy::modes::watched`] in the last pass. Counting starts over when the set gains an entry.
    watched: Option<BTreeSet<String>>,
    /// Whether some removed service still had tasks in the last pass.
    has_stopping_services: bool,
    /// The endpoints of removed services whose saved definition is unreadable. Only their guards still have their modes.
    frozen: BTreeSet<u64>,
    /// The intent of the last pass. This and the fields down to `shut_in` are the result of [`Self::plan`].
    intent: Arc<Intent>,
    facts: Arc<Facts>,
    /// The endpoints that need a guard.
    locals: BTreeMap<u64, Local>,
    /// The ports of VIPs that rules name by their own number, and not by their target.
    kept_ports: KeptPorts,
    /// Empty unless some guard judges calls.
    port_hosts: PortHosts,
    tables: Arc<Tables>,
    /// The guarded endpoints that may reach nothing outside the cluster.
    shut_in: BTreeSet<u64>,
    /// The tables whose rules and ranges the open `program` has.
    written_tables: KernelCache<Arc<Tables>>,
    /// The settings and veth with which each guard was last written. A guard that still matches needs no system call.
    written_guards: BTreeMap<u64, (Guard, Veth)>,
}

impl Guards {
    pub(crate) fn new(config: &Config, datapath: Datapath) -> Guards {
        Guards {
            pins: config.policy_pin_dir(),
            datapath_pins: config.node.bpffs_dir.clone(),
            sandboxes: (datapath == Datapath::Ipvs).then(|| config.netns_dir()),
            probe_key: None,
            program: None,
            opened_at: Instant::now(),
            verifier_error: None,
            counting_since: None,
            watched: None,
            has_stopping_services: false,
            frozen: BTreeSet::new(),
            intent: Arc::default(),
            facts: Arc::default(),
            locals: BTreeMap::new(),
            kept_ports: KeptPorts::new(),
            port_hosts: PortHosts::default(),
            tables: Arc::default(),
            shut_in: BTreeSet::new(),
            written_tables: KernelCache::default(),
            written_guards: BTreeMap::new(),
        }
    }

    /// Whether the last pass found an endpoint that needs a guard.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.locals.is_empty()
    }

    pub(crate) fn unload(&mut self) -> Result<(), BpfError> {
        self.program = None;
        bpf::policy::remove(&self.pins)
    }

    /// Brings the guards up to date. A new endpoint that must enforce policy stays in `outcome.attached` only if it has
    /// got its guard.
    pub(crate) fn pass(&mut self, pass: &PassInputs<'_>, stopping: &StoppingServices, outcome: &mut PassOutcome) {
        self.plan(pass, stopping);
        // No guard is wanted, and without pins there is none to remove.
        if self.locals.is_empty() && !self.pins.is_dir() {
            self.program = None;
            return;
        }

        let endpoints = Endpoints::from_iter(
            pass.endpoints
                .iter()
                .map(|(id, endpoint)| (endpoint.guard_number(id), (id, endpoint))),
        );
        outcome.shut_in = self
            .shut_in
            .iter()
            .filter_map(|number| Some(endpoints.get(number)?.0.clone()))
            .collect();

        if let Err(why) = self.apply_unless_refused(&endpoints, pass.extent, outcome) {
            // A program that has never loaded guards nothing, and no endpoint needs it now.
            if self.locals.is_empty() && self.verifier_error.is_some() && self.unload().is_ok() {
                return;
            }
            for number in self
                .locals
                .keys()
                .filter(|number| !self.written_guards.contains_key(number))
            {
                self.refuse_endpoint(*number, &endpoints, &why, outcome);
            }
            outcome.add_policy_failure(why);
        }
    }

    /// Calls [`Self::apply`], or repeats a recent error of the verifier.
    fn apply_unless_refused(
        &mut self,
        endpoints: &Endpoints<'_>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), Problem> {
        if let Some(problem) = &self.verifier_error
            && self.opened_at.elapsed() < RESYNC_INTERVAL
        {
            return Err(problem.clone());
        }

        self.verifier_error = None;
        let Err(error) = self.apply(endpoints, extent, outcome) else {
            return Ok(());
        };
        let problem = error.explain().context(CANNOT_ENFORCE).caused_by(Cause::Policy);
        if matches!(error, GuardError::Map(BpfError::Program { .. })) {
            self.verifier_error = Some(problem.clone());
        }
        Err(problem)
    }

    /// Stores the inputs, and recomputes the tables if the guarded endpoints or the rules have changed.
    fn plan(&mut self, pass: &PassInputs<'_>, stopping: &StoppingServices) {
        let PassInputs {
            facts, endpoints, host, ..
        } = pass;
        let intent = stopping.extend_intent(pass.intent);
        self.has_stopping_services = !stopping.is_empty();
        self.frozen = endpoints
            .iter()
            .filter(|(_, endpoint)| stopping.may_have_lost(&intent, endpoint.service.as_ref()))
            .map(|(id, endpoint)| endpoint.guard_number(id))
            .collect();

        let locals = wanted::locals(&intent, endpoints);
        let needs_guards = !locals.is_empty();
        let nodes_differ = || changed_node_rows(&self.facts, facts).next().is_some();
        let kept_ports = if needs_guards {
            kept_ports::all(&intent, facts)
        } else {
            KeptPorts::new()
        };
        let mut port_hosts = PortHosts::default();
        if locals.values().any(|local| local.caller.is_some()) {
            port_hosts = find_port_hosts(&intent, facts);
            port_hosts.add(host.me, host.addresses.iter().copied().map(IpNet::from));
            port_hosts.add(host.me, host.local_routes.keys().copied());
        }

        let inputs_differ = locals != self.locals || kept_ports != self.kept_ports || port_hosts != self.port_hosts;
        if inputs_differ || (needs_guards && (rules_may_differ(&self.intent, &intent) || nodes_differ())) {
            self.tables = Arc::new(lower::build_tables(
                &intent,
                &locals,
                &node_addresses(&intent, facts),
                &further_node_addresses(&intent, facts),
                &kept_ports,
                &port_hosts,
            ));
            self.shut_in = wanted::shut_in(&intent, &locals);
        }

        self.intent = intent;
        self.facts = pass.facts.clone();
        self.locals = locals;
        self.kept_ports = kept_ports;
        self.port_hosts = port_hosts;
    }

    /// Returns the endpoint's id if it must enforce policy, and its task does not run yet.
    fn id_if_awaiting_guard<'a>(&self, number: u64, endpoints: &Endpoints<'a>) -> Option<&'a EndpointId> {
        let enforces = self.locals.get(&number).is_some_and(Local::enforces);
        let (id, endpoint) = endpoints.get(&number)?;
        // `served` also covers a task that ran before netd restarted.
        let is_running = endpoint.attached || endpoint.served;
        (enforces && !is_running).then_some(*id)
    }

    /// Reports a new endpoint as unattached if it must enforce policy. A task that runs already keeps its traffic.
    fn refuse_endpoint(&self, number: u64, endpoints: &Endpoints<'_>, why: &Problem, outcome: &mut PassOutcome) {
        if let Some(id) = self.id_if_awaiting_guard(number, endpoints) {
            outcome.attached.remove(id);
            outcome.unguarded.insert(id.clone());
            outcome.endpoints.insert(id.clone(), why.clone());
        }
    }

    /// Takes the open program out of `self`. Opens it anew after a failure, and once in each [`RESYNC_INTERVAL`].
    fn take_program(&mut self, endpoints: &Endpoints<'_>) -> Result<PolicyProgram, GuardError> {
        if let Some(program) = self.program.take()
            && self.opened_at.elapsed() < RESYNC_INTERVAL
        {
            return Ok(program);
        }

        self.opened_at = Instant::now();
        self.written_tables.clear();
        self.written_guards.clear();
        let program = PolicyProgram::open(&self.pins, &self.datapath_pins)?;
        if let Some(key) = self.probe_key {
            program.set_probe_key(key)?;
        }
        program.sweep(|number| endpoints.get(&number).map(|(_, endpoint)| &*endpoint.netns))?;
        Ok(program)
    }

    /// Writes the planned tables and guards to the kernel.
    fn apply(
        &mut self,
        endpoints: &Endpoints<'_>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), GuardError> {
        let mut program = self.take_program(endpoints)?;
        let writes_before = outcome.writes;
        let has_new_tables = !self.written_tables.holds(&self.tables, extent);
        self.written_tables.clear();

        // New entries come before the guards that need them. Without them, a guard denies.
        let added = self.add_table_entries(&mut program, has_new_tables, extent, outcome);
        self.write_guards(&mut program, endpoints, extent, outcome);
        match extent {
            // The sync writes whatever could not be added, so its result replaces `added`.
            Extent::All => self.sync_tables(&mut program, has_new_tables, outcome)?,
            Extent::Additions => added?,
        }

        // Check open connections against the new rules. With truncated tables, that would cut allowed ones.
        let has_changed = has_new_tables || outcome.writes > writes_before;
        if has_changed && !self.tables.is_cut {
            program.recheck_flows()?;
        }
        self.written_tables.store(self.tables.clone(), extent);
        self.update_counting(&program)?;
        self.warn_of_full_maps(&program, outcome)?;

        // While the cluster uses policy the program stays, so that its counters outlive the tasks of a job.
        if self.locals.is_empty() && program.endpoints().is_empty() && !policy::modes::are_used(&self.intent) {
            return Ok(self.unload()?);
        }
        self.program = Some(program);
        Ok(())
    }

    /// Counts the open connections again after a reset or a new mode, so that the new count includes idle ones.
    fn update_counting(&mut self, program: &PolicyProgram) -> Result<(), GuardError> {
        let watched = policy::modes::watched(&self.intent);
        if self.watched.as_ref().is_some_and(|before| !watched.is_subset(before)) {
            program.restart_clock()?;
        }
        self.watched = Some(watched);

        let since = program.counting_since()?;
        if self.counting_since.is_some_and(|before| before != since) {
            for (number, local) in &self.locals {
                if let Some((_, veth)) = self.written_guards.get(number) {
                    program.recount(*number, &veth.netns, &local.encoded_addresses())?;
                }
            }
        }
        self.counting_since = Some(since);
        Ok(())
    }

    fn networks(&self) -> BTreeSet<Name> {
        self.locals.values().map(|local| local.network.clone()).collect()
    }

    /// Adds missing rules and identities, and removes nothing.
    fn add_table_entries(
        &self,
        program: &mut PolicyProgram,
        has_new_tables: bool,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        let Tables {
            rules, ranges, hosts, ..
        } = &*self.tables;
        if has_new_tables {
            outcome.writes += program.rules.add(rules)?.writes() + program.ranges.add(ranges)?.writes();
            outcome.writes += program.hosts.add(hosts)?.writes();
        }
        // Under unchanged rules, new identities can wait for `sync_tables`. A pass that only adds skips that.
        if has_new_tables || extent == Extent::Additions {
            outcome.writes += program.peers.add(&self.identities(outcome))?.writes();
        }
        Ok(())
    }

    /// Makes the rules and identities in the kernel equal to the wanted ones.
    fn sync_tables(
        &self,
        program: &mut PolicyProgram,
        has_new_tables: bool,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        let Tables {
            rules, ranges, hosts, ..
        } = &*self.tables;
        if has_new_tables {
            // An address gets its new group of ports before the entries of the old one go.
            outcome.writes += program.hosts.sync(hosts)?.writes();
            outcome.writes += remove_shared_entries(program, &self.tables)?;
            outcome.writes += program.ranges.sync(ranges)?.writes() + program.rules.sync(rules)?.writes();
        }
        outcome.writes += program.peers.sync(&self.identities(outcome))?.writes();
        Ok(())
    }

    fn identities(&self, outcome: &PassOutcome) -> BTreeMap<ebpf_abi::Addr, u64> {
        let host_addresses = outcome.addresses.iter().flatten().copied().collect();
        peers::all_identities(&self.intent, &self.facts, &self.networks(), &host_addresses)
    }

    /// Locates an endpoint's veth. Returns `None` if the endpoint is not attached.
    fn veth(&self, (id, endpoint): (&EndpointId, &Endpoint), outcome: &PassOutcome) -> Option<Veth> {
        Some(Veth {
            outer_index: *outcome.attached.get(id)?,
            outer_name: overlay::names::veth(id),
            sandbox: self
                .sandboxes
                .as_ref()
                .map(|folder| overlay::names::sandbox(folder, endpoint.vni)),
            netns: endpoint.netns.clone(),
            interface: endpoint.interface.clone(),
        })
    }

    /// Installs or updates the wanted guards, and releases the others.
    fn write_guards(
        &mut self,
        program: &mut PolicyProgram,
        endpoints: &Endpoints<'_>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) {
        let guarded = BTreeSet::from_iter(program.endpoints());
        let all = &guarded | &self.locals.keys().copied().collect();
        let to_visit = match extent {
            Extent::All => all,
            Extent::Additions => &all - &guarded,
        };
        for number in to_visit {
            if guarded.contains(&number) && self.frozen.contains(&number) {
                continue;
            }

            let veth = endpoints
                .get(&number)
                .and_then(|endpoint| self.veth(*endpoint, outcome));
            match self.write_guard(program, number, veth) {
                Ok(writes) => outcome.writes += writes,
                // Its task has just ended.
                Err(GuardError::Namespace(e)) if e.is_absent() => {}
                // If this were reported as a failure to enforce policy, the new task's service would avoid a healthy
                // node. For any other task, the next arm reports a missing veth that way.
                Err(e @ GuardError::NoDevice(_)) if let Some(id) = self.id_if_awaiting_guard(number, endpoints) => {
                    outcome.attached.remove(id);
                    outcome.endpoints.insert(id.clone(), e.explain());
                    let problem = e.explain().context(format_args!("cannot attach {id}"));
                    outcome
                        .object_problems
                        .push(problem.about(Subject::Endpoint { id: id.clone() }));
                }
                Err(e) => {
                    let id = endpoints
                        .get(&number)
                        .map_or("a removed endpoint", |(id, _)| id.as_str());
                    let why = e
                        .explain()
                        .context(format_args!("{CANNOT_ENFORCE} for {id}"))
                        .caused_by(Cause::Policy);
                    self.refuse_endpoint(number, endpoints, &why, outcome);
                    outcome.add_policy_failure(why);
                }
            }
        }
    }

    /// Installs, updates or releases one guard. Returns the number of writes.
    fn write_guard(&mut self, program: &mut PolicyProgram, number: u64, veth: Option<Veth>) -> Result<u64, GuardError> {
        // The entry returns only on success, so that the next pass retries a failure.
        let last_written = self.written_guards.remove(&number);
        let Some((guard, local)) = self.tables.guards.get(&number).zip(self.locals.get(&number)) else {
            program.release(number, veth.as_ref())?;
            return Ok(1);
        };
        // An unattached endpoint gets its guard in the pass that attaches it.
        let Some(veth) = veth else { return Ok(0) };

        let writes = match last_written {
            Some((last_guard, last_veth)) if last_guard == *guard && last_veth == veth => 0,
            _ => program.guard(*guard, &veth, &local.encoded_addresses())?,
        };
        self.written_guards.insert(number, (*guard, veth));
        Ok(writes)
    }

    fn warn_of_full_maps(&self, program: &PolicyProgram, outcome: &mut PassOutcome) -> Result<(), BpfError> {
        if self.tables.is_cut {
            let message = format!(
                "the rules for this node's tasks need more than {ROOM_FOR_RULES} entries, so some rules allow \
                 no new connections, and removing a rule does not close existing ones"
            );
            outcome.lasting_problems.push(
                Problem::new(message, "replace rules between large groups by network:NAME").caused_by(Cause::Policy),
            );
        }
        if !self.tables.hosts.is_empty() && self.tables.rules.len() >= MAX_RULE_ENTRIES {
            outcome.lasting_problems.push(
                Problem::new(
                    "policy has no room to judge all calls of published ports on this node, so some pass",
                    "spread the services over more nodes or networks",
                )
                .caused_by(Cause::Policy),
            );
        }
        if program.has_full_streams()? {
            outcome.lasting_problems.push(
                Problem::new(
                    format!("policy tracks {MAX_STREAMS} TCP connections on this node, and has no room for new ones"),
                    "spread the tasks over more nodes",
                )
                .caused_by(Cause::Policy),
            );
        }
        if program.has_lost_misses()? {
            outcome.lasting_problems.push(
                Problem::new(
                    format!(
                        "policy has counted {MAX_EDGES} kinds of connections without a rule, and counts no further ones"
                    ),
                    "netctl policy reset",
                )
                .caused_by(Cause::Policy),
            );
        }
        Ok(())
    }

    /// Follows changed rows of other nodes. Returns the number of writes, or `None` if a pass is needed.
    /// That includes a failed write, which the pass repeats and reports.
    pub(crate) fn follow_rows(&mut self, facts: &Arc<Facts>) -> Option<u64> {
        if self.locals.is_empty() {
            return Some(0);
        }
        // The rules of a removed service must go with its last endpoint, which only a pass notices.
        if self.has_stopping_services || self.written_tables.applied().is_none() {
            return None;
        }
        if self.kept_ports_differ(facts) || self.host_ports_may_differ(facts) {
            return None;
        }

        let networks = self.networks();
        let program = self.program.as_mut()?;
        let mut writes = 0;
        for (node, ..) in self.facts.rows.diff(&facts.rows) {
            let [before, now] =
                [&self.facts, facts].map(|facts| peers::endpoint_identities(&self.intent, facts, &networks, *node));
            for (address, identity) in &now {
                writes += u64::from(program.peers.upsert(*address, *identity).ok()?);
            }
            for address in before.keys().filter(|address| !now.contains_key(address)) {
                writes += u64::from(program.peers.remove(address).ok()?);
            }
        }

        if writes > 0 && !self.tables.is_cut {
            program.recheck_flows().ok()?;
        }
        self.facts = facts.clone();
        Some(writes)
    }

    /// Whether a service with a port of mode `host` has gained or lost an endpoint in `facts`.
    fn host_ports_may_differ(&self, facts: &Facts) -> bool {
        let services = &self.port_hosts.task_nodes;
        !services.is_empty()
            && changed_endpoints(&self.facts, facts, &BTreeSet::new())
                .iter()
                .filter_map(|change| change.before.xor(change.now)?.service.as_ref())
                .any(|name| services.contains_key(name))
    }

    /// Whether VIPs keep other ports with `facts`. Reads all endpoints only if a changed one may affect such a port.
    fn kept_ports_differ(&self, facts: &Facts) -> bool {
        let may_matter = |row: &EndpointRow| {
            let Some(name) = &row.service else { return false };
            let service = self.intent.services.get(name);
            service.is_some_and(|service| kept_ports::ports_kept_by(service, row).next().is_some())
                || self.kept_ports.iter().any(|port| port.service == *name)
        };

        let changes = changed_endpoints(&self.facts, facts, &BTreeSet::new());
        let mut rows = changes
            .iter()
            .flat_map(|change| change.before.into_iter().chain(change.now));
        rows.any(may_matter) && kept_ports::all(&self.intent, facts) != self.kept_ports
    }
}

/// Removes the unwanted verdicts on the calls of whole networks. They must go before the exceptions of single classes.
fn remove_shared_entries(program: &mut PolicyProgram, wanted: &Tables) -> Result<u64, BpfError> {
    let shared = program.rules.get_all().keys().filter(|key| key.class() == SHARED_CLASS);
    let unwanted = Vec::from_iter(shared.filter(|key| !wanted.rules.contains_key(key)).copied());
    for key in &unwanted {
        program.rules.remove(key)?;
    }
    Ok(unwanted.len() as u64)
}

/// Whether two intents differ in a part that policy rules are derived from.
fn rules_may_differ(old: &Intent, new: &Intent) -> bool {
    new.services != old.services
        || new.networks != old.networks
        || cluster::task_changes::cluster_differs_outside_replica_files(&old.fields, &new.fields)
        || new.fields.networks != old.fields.networks
}
