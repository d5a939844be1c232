//! Reconciles the policy program, after either data path. A node without a mode loads nothing.

mod stopping;
mod wanted;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::rows::Facts;
use ebpf_abi::policy::{Guard, MAX_EDGES, MAX_STREAMS};
use kernel::bpf::{
    self, BpfError,
    policy::{GuardError, PolicyProgram, Veth},
};
use model::{
    EndpointId, Intent, Map, Name,
    error::chain,
    reasons::v0_4::CANNOT_ENFORCE,
    row::{Datapath, ProbeKey},
};
use netd_agent::endpoints::Endpoint;
use netd_config::Config;
use policy::lower::{self, Local, ROOM_FOR_RULES, Tables};
use stopping::StoppingServices;

use crate::{desired::peers, outcome::PassOutcome};

/// How often the maps and the filters are read again, and ended streams forgotten.
const RESYNC: Duration = Duration::from_secs(60);

type Endpoints<'a> = BTreeMap<u64, (&'a EndpointId, &'a Endpoint)>;

pub(crate) struct Guards {
    pins: PathBuf,
    datapath_pins: PathBuf,
    /// The folder of the sandboxes, with IPVS.
    sandboxes: Option<PathBuf>,
    only_add: bool,
    /// `None` leaves the key in the kernel as it is.
    pub(crate) probe_key: Option<ProbeKey>,
    program: Option<PolicyProgram>,
    opened_at: Instant,
    /// The verifier's refusal. Each try is costly.
    refusal: Option<String>,
    counting_since: Option<u64>,
    watched: Option<BTreeSet<String>>,
    stopping: StoppingServices,
    /// The inputs of the last pass, and what follows from them.
    intent: Arc<Intent>,
    facts: Arc<Facts>,
    locals: BTreeMap<u64, Local>,
    tables: Tables,
    shut_in: BTreeSet<u64>,
    /// Whether the kernel has the rules and ranges of `tables`.
    is_written: bool,
    /// What each guard was last checked with.
    checked: BTreeMap<u64, (Guard, Veth)>,
}

impl Guards {
    pub(crate) fn new(config: &Config, datapath: Datapath, only_add: bool) -> Guards {
        Guards {
            pins: config.policy_pin_dir(),
            datapath_pins: config.node.bpffs_dir.clone(),
            sandboxes: (datapath == Datapath::Ipvs).then(|| config.netns_dir()),
            only_add,
            probe_key: None,
            program: None,
            opened_at: Instant::now(),
            refusal: None,
            counting_since: None,
            watched: None,
            stopping: StoppingServices::open(config),
            intent: Arc::default(),
            facts: Arc::default(),
            locals: BTreeMap::new(),
            tables: Tables::default(),
            shut_in: BTreeSet::new(),
            is_written: false,
            checked: BTreeMap::new(),
        }
    }

    pub(crate) fn unload(&mut self) -> Result<(), BpfError> {
        self.program = None;
        bpf::policy::remove(&self.pins)
    }

    /// A new endpoint that must enforce counts as attached only with its guard.
    pub(crate) fn pass(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        endpoints: &Map<EndpointId, Endpoint>,
        outcome: &mut PassOutcome,
    ) {
        self.plan(intent, facts, endpoints);
        outcome.warnings.extend(self.stopping.save().err());
        if self.locals.is_empty() && !self.pins.is_dir() {
            self.program = None;
            return;
        }
        let endpoints = Endpoints::from_iter(endpoints.iter().map(|(id, e)| (e.guard_number(id), (id, e))));
        outcome.shut_in = self
            .shut_in
            .iter()
            .filter_map(|number| Some(endpoints.get(number)?.0.clone()))
            .collect();
        let mut failure = self.refusal.clone().filter(|_| self.opened_at.elapsed() < RESYNC);
        if failure.is_none() {
            let error = self.apply(&endpoints, outcome).err();
            failure = error.as_ref().map(|e| format!("{CANNOT_ENFORCE}: {}", chain(e)));
            self.refusal = failure
                .clone()
                .filter(|_| matches!(error, Some(GuardError::Map(BpfError::Program { .. }))));
        }
        if let Some(why) = failure {
            // A program that has never loaded guards nothing, and no endpoint needs it now.
            if self.locals.is_empty() && self.refusal.is_some() && self.unload().is_ok() {
                return;
            }
            for number in self.locals.keys().filter(|number| !self.checked.contains_key(number)) {
                self.refuse(*number, &endpoints, &why, outcome);
            }
            outcome.add_policy_failure(why);
        }
    }

    fn plan(&mut self, intent: &Arc<Intent>, facts: &Arc<Facts>, endpoints: &Map<EndpointId, Endpoint>) {
        if !self.locals.is_empty() {
            self.stopping.add_removed(&self.intent, intent);
        }
        let intent = self.stopping.complete(intent, facts);
        if !endpoints
            .values()
            .any(|e| self.stopping.may_have_lost(&intent, e.service.as_ref()))
        {
            self.stopping.forget_read_error();
        }
        let locals = wanted::locals(&intent, endpoints);
        let has_same_rules = |a: &Intent, b: &Intent| {
            a.services == b.services && a.networks == b.networks && a.fields.cluster == b.fields.cluster
        };
        if locals != self.locals || !(locals.is_empty() || has_same_rules(&intent, &self.intent)) {
            (self.tables, self.shut_in, self.is_written) = (
                lower::tables(&intent, &locals),
                wanted::shut_in(&intent, &locals),
                false,
            );
        }
        (self.intent, self.facts, self.locals) = (intent, facts.clone(), locals);
    }

    /// A task that runs already keeps its traffic.
    fn refuse(&self, number: u64, endpoints: &Endpoints<'_>, why: &str, outcome: &mut PassOutcome) {
        let enforces = self.locals.get(&number).is_some_and(|local| local.modes.enforce());
        if let Some((id, _)) = endpoints
            .get(&number)
            .filter(|(_, e)| enforces && !e.attached && !e.served)
        {
            outcome.attached.remove(*id);
            outcome.unguarded.insert((*id).clone());
            outcome.endpoints.insert((*id).clone(), why.to_owned());
        }
    }

    fn apply(&mut self, endpoints: &Endpoints<'_>, outcome: &mut PassOutcome) -> Result<(), GuardError> {
        let mut program = match self.program.take().filter(|_| self.opened_at.elapsed() < RESYNC) {
            Some(program) => program,
            None => {
                (self.opened_at, self.is_written) = (Instant::now(), false);
                self.checked.clear();
                let program = PolicyProgram::open(&self.pins, &self.datapath_pins)?;
                if let Some(key) = self.probe_key {
                    program.set_probe_key(key)?;
                }
                program.sweep(|number| Some(&*endpoints.get(&number)?.1.netns))?;
                program
            }
        };
        let writes = outcome.writes;
        // New entries come before the guards that need them. Without them, a guard denies.
        let added = self.write_tables(&mut program, true, outcome);
        self.write_guards(&mut program, endpoints, outcome);
        if self.only_add {
            added?;
        } else {
            self.write_tables(&mut program, false, outcome)?;
        }
        // Open connections must not pay for entries that had no room.
        if (!self.is_written || outcome.writes > writes) && !self.tables.is_cut {
            program.judge_again()?;
        }
        self.is_written = true;
        self.follow_reset(&program)?;
        self.warn(&program, outcome)?;
        // The counters outlive the tasks of a job.
        if self.locals.is_empty() && program.endpoints().is_empty() && !policy::modes::are_used(&self.intent) {
            return Ok(self.unload()?);
        }
        self.program = Some(program);
        Ok(())
    }

    /// A reset or a new mode begins a new count, from which idle connections must not be missing.
    fn follow_reset(&mut self, program: &PolicyProgram) -> Result<(), GuardError> {
        let watched = policy::modes::watched(&self.intent);
        if self.watched.as_ref().is_some_and(|before| !watched.is_subset(before)) {
            program.restart_clock()?;
        }
        self.watched = Some(watched);
        let since = program.counting_since()?;
        if self.counting_since.is_some_and(|before| before != since) {
            for (number, local) in &self.locals {
                if let Some((_, veth)) = self.checked.get(number) {
                    program.recount(*number, &veth.netns, &local.words())?;
                }
            }
        }
        self.counting_since = Some(since);
        Ok(())
    }

    fn networks(&self) -> BTreeSet<Name> {
        self.locals.values().map(|local| local.network.clone()).collect()
    }

    fn write_tables(
        &self,
        program: &mut PolicyProgram,
        only_add: bool,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        let Tables { rules, ranges, .. } = &self.tables;
        if !self.is_written && only_add {
            outcome.writes += program.rules.add(rules)?.writes() + program.ranges.add(ranges)?.writes();
        } else if !self.is_written {
            outcome.writes += program.ranges.sync(ranges)?.writes() + program.rules.sync(rules)?.writes();
        }
        if !only_add || self.only_add || !self.is_written {
            let own = outcome.addresses.iter().flatten().copied().collect();
            let peers = peers::all(&self.intent, &self.facts, &self.networks(), &own);
            outcome.writes += if only_add {
                program.peers.add(&peers)
            } else {
                program.peers.sync(&peers)
            }?
            .writes();
        }
        Ok(())
    }

    fn veth(&self, (id, e): (&EndpointId, &Endpoint), outcome: &PassOutcome) -> Option<Veth> {
        Some(Veth {
            outer_index: *outcome.attached.get(id)?,
            outer_name: overlay::names::veth(id),
            sandbox: self
                .sandboxes
                .as_ref()
                .map(|folder| overlay::names::sandbox(folder, e.vni)),
            netns: e.netns.clone(),
            interface: e.interface.clone(),
        })
    }

    fn write_guards(&mut self, program: &mut PolicyProgram, endpoints: &Endpoints<'_>, outcome: &mut PassOutcome) {
        let guarded = BTreeSet::from_iter(program.endpoints());
        let all = &guarded | &self.locals.keys().copied().collect();
        for number in if self.only_add { &all - &guarded } else { all } {
            let service = endpoints.get(&number).and_then(|(_, e)| e.service.as_ref());
            if guarded.contains(&number) && self.stopping.may_have_lost(&self.intent, service) {
                continue;
            }

            let veth = endpoints
                .get(&number)
                .and_then(|endpoint| self.veth(*endpoint, outcome));
            let checked = self.checked.remove(&number);
            let written = match (self.tables.guards.get(&number).zip(self.locals.get(&number)), veth) {
                (None, veth) => program.release(number, veth.as_ref()).map(|()| 1),
                (Some(_), None) => Ok(0),
                (Some((guard, local)), Some(veth)) => {
                    let wanted = (*guard, veth);

                    let written = if checked.as_ref() == Some(&wanted) {
                        Ok(0)
                    } else {
                        program.guard(*guard, &wanted.1, &local.words())
                    };
                    self.checked.extend(written.is_ok().then_some((number, wanted)));
                    written
                }
            };
            match written {
                Ok(writes) => outcome.writes += writes,
                // Its task has just ended.
                Err(GuardError::Namespace(e)) if e.is_absent() => {}
                Err(e) => {
                    let id = endpoints
                        .get(&number)
                        .map_or("a removed endpoint", |(id, _)| id.as_str());
                    let why = format!("{CANNOT_ENFORCE} for {id}: {}", chain(&e));
                    self.refuse(number, endpoints, &why, outcome);
                    outcome.add_policy_failure(why);
                }
            }
        }
    }

    fn warn(&self, program: &PolicyProgram, outcome: &mut PassOutcome) -> Result<(), BpfError> {
        if self.tables.is_cut {
            outcome.warnings.push(format!("the rules for this node's tasks need more than {ROOM_FOR_RULES} entries, so some allow no new connection, and a removed one cuts none; hint: replace rules between large groups by network:NAME"));
        }
        if program.has_full_streams()? {
            outcome.warnings.push(format!("policy tracks {MAX_STREAMS} TCP connections on this node, and has no room for new ones; hint: spread the tasks over more nodes"));
        }
        if program.has_lost_misses()? {
            outcome.warnings.push(format!("policy has counted {MAX_EDGES} kinds of connections without a rule, and counts no further ones; try: netctl policy reset"));
        }
        Ok(())
    }

    /// Follows changed rows of other nodes. Returns the number of writes, or `None` if a pass is needed.
    pub(crate) fn follow_rows(&mut self, facts: &Arc<Facts>) -> Option<u64> {
        if self.locals.is_empty() {
            return Some(0);
        }
        // Their rules go with their last row.
        if !self.stopping.is_empty() {
            return None;
        }
        let (networks, mut writes) = (self.networks(), 0);
        let program = self.program.as_mut().filter(|_| !self.only_add)?;
        for (node, ..) in self.facts.rows.diff(&facts.rows) {
            let [before, now] = [&self.facts, facts].map(|facts| peers::of_node(&self.intent, facts, &networks, *node));
            for (address, identity) in &now {
                writes += u64::from(program.peers.upsert(*address, *identity).ok()?);
            }
            for address in before.keys().filter(|address| !now.contains_key(address)) {
                writes += u64::from(program.peers.remove(address).ok()?);
            }
        }
        if writes > 0 && !self.tables.is_cut {
            program.judge_again().ok()?;
        }
        self.facts = facts.clone();
        Some(writes)
    }
}
