//! Diffs wanted against observed objects and orders the resulting steps.
//!
//! [`links`] plans namespaces and devices, and then [`namespace`] plans the objects on them. Each step gets a
//! [`Stage`], by which the plan is sorted. [`endpoints`] and [`growth`] plan common changes without a full reading
//! of the kernel. A *sandbox* is a network's own namespace on the IPVS data path.

mod endpoints;
mod growth;
mod handover;
mod links;
mod namespace;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use model::problem::Problem;
use netd_util::shell::Word;

use crate::{
    common::IPV6_FORWARDING,
    handover::Handover,
    objects::{Ns, ObservedNamespace, ObservedObjects, ObservedSandbox, WantedObjects},
    step::{OverlayStep, device_of_sysctl},
};

pub use endpoints::{ChangedEndpoints, EndpointPart};
pub use growth::plan_growth;

/// A foreign object that has the name of a wanted one. netd leaves it alone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    pub ns: Ns,
    /// The device's name; empty: the namespace itself.
    pub link: String,
    /// The purpose for which netd needs the name.
    pub wanted_as: String,
}

impl Conflict {
    pub fn to_problem(&self) -> Problem {
        let Conflict { ns, link, wanted_as } = self;
        if link.is_empty() {
            return Problem::new(
                format!("[{ns}] a namespace exists there that is not netd's (its lo has no alias {wanted_as})"),
                format!(
                    "give it another name, or remove it with `umount {ns} && rm {ns}`",
                    ns = Word(&ns)
                ),
            );
        }
        Problem::new(
            format!("[{ns}] a device {link} exists that is not netd's (no alias {wanted_as})"),
            format!("rename it, or remove it with `ip link del {}`", Word(&link)),
        )
    }
}

/// The changes that the kernel needs, and the obstacles that no step can remove.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OverlayPlan {
    /// The steps, in the order in which they must run.
    pub steps: Vec<OverlayStep>,
    pub conflicts: BTreeSet<Conflict>,
    /// Namespaces that endpoints want and that are gone.
    pub gone: BTreeSet<PathBuf>,
    /// The successors of [`WantedObjects::handovers`], which hold once the steps have succeeded.
    pub handovers: BTreeMap<PathBuf, Handover>,
}

impl OverlayPlan {
    /// Whether there are no steps. Conflicts may remain.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Keeps only the steps that add to `observed`, without removing or replacing anything. Use it when the node's
    /// knowledge of the cluster may be older than the kernel's state, so that a removal could hit a live object.
    pub fn additions(mut self, observed: &ObservedObjects) -> OverlayPlan {
        // A device is replaced by deleting and creating it. Without the deletion, the creation must go too.
        let kept: BTreeSet<(Ns, String)> = self
            .steps
            .iter()
            .filter(|step| matches!(step, OverlayStep::DeleteLink { .. }))
            .flat_map(created_or_deleted_devices)
            .collect();

        self.steps.retain(|step| match step {
            OverlayStep::DeleteLink { .. }
            | OverlayStep::DeleteStray(_)
            | OverlayStep::DeleteAddress { .. }
            | OverlayStep::DeleteNeighbour { .. }
            | OverlayStep::DeleteFdb { .. }
            | OverlayStep::DeleteClassifier { .. }
            | OverlayStep::DeleteRoute { .. }
            | OverlayStep::DeleteRule { .. }
            | OverlayStep::RemoveSandbox { .. }
            | OverlayStep::RemoveFilter => false,
            OverlayStep::AddRoute { replace, .. } => !replace,
            OverlayStep::SetFdb { ns, link, mac, .. } => {
                let mut entries = observed.space(ns).into_iter().flat_map(|space| &space.fdb);
                !entries.any(|(entry_link, entry_mac, _)| entry_link == link && entry_mac == mac)
            }
            OverlayStep::SetFilter(_) => !observed.filter_present,
            OverlayStep::CreateVxlan { .. } | OverlayStep::CreateTunnel { .. } | OverlayStep::CreateVeth { .. } => {
                !created_or_deleted_devices(step)
                    .iter()
                    .any(|device| kept.contains(device))
            }
            OverlayStep::CreateSandbox { .. }
            | OverlayStep::ChangeLink { .. }
            | OverlayStep::SetSysctl { .. }
            | OverlayStep::AddAddress { .. }
            | OverlayStep::SetNeighbour { .. }
            | OverlayStep::AddClsact { .. }
            | OverlayStep::AddClassifier { .. }
            | OverlayStep::AddRule { .. } => true,
        });
        self
    }
}

fn created_or_deleted_devices(step: &OverlayStep) -> Vec<(Ns, String)> {
    match step {
        OverlayStep::CreateVxlan { name, .. } => vec![(Ns::Host, name.clone())],
        OverlayStep::CreateTunnel { sandbox, name, .. } => {
            vec![(Ns::Host, name.clone()), (Ns::Sandbox(sandbox.clone()), name.clone())]
        }
        OverlayStep::CreateVeth {
            ns, name, far, peer, ..
        } => vec![(ns.clone(), name.clone()), (far.clone(), peer.clone())],
        OverlayStep::DeleteLink { ns, name } => vec![(ns.clone(), name.clone())],
        _ => Vec::new(),
    }
}

/// The order of steps. Dependencies are created first and removed last. Within a stage, steps are grouped by namespace
/// to share one system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Removes netd's outdated devices whose name, VNI or port is needed.
    RemoveBlocking,
    /// Removes unwanted sandboxes, which the previous stage has emptied.
    RemoveSandboxes,
    /// New sandboxes, the devices that are created in the host's namespace, and the host's settings.
    Host,
    /// Devices, filters and settings of the sandboxes.
    Sandboxes,
    /// Everything inside the tasks.
    Tasks,
    /// The paths from a sandbox to its tasks.
    SandboxRoutes,
    /// The paths from the host to tasks or sandboxes.
    HostRoutes,
    /// Removes unwanted objects.
    Remove,
}

impl Stage {
    /// The stage that creates and configures the devices of `ns`.
    fn for_devices_in(ns: &Ns) -> Stage {
        match ns {
            Ns::Host => Stage::Host,
            Ns::Sandbox(_) => Stage::Sandboxes,
            Ns::Task(_) => Stage::Tasks,
        }
    }

    /// The stage that adds the addresses, neighbours, routes and rules of `ns`.
    fn for_routes_in(ns: &Ns) -> Stage {
        match ns {
            Ns::Host => Stage::HostRoutes,
            Ns::Sandbox(_) => Stage::SandboxRoutes,
            Ns::Task(_) => Stage::Tasks,
        }
    }
}

/// The order of the steps that share a [`Stage`] and a namespace. Earlier variants run first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum StepOrder {
    /// A sandbox, and its general sysctls, which the devices that are created afterwards inherit.
    PrepareSandbox,
    CreateTunnel,
    CreateVeth,
    SetSysctl,
    /// A router ignores advertisements, so the uplinks must first be set to accept them anyway.
    EnableIpv6Forwarding,
    AddClsact,
    /// The kernel allows one tc filter per match, so the old one goes first.
    DeleteClassifier,
    AddClassifier,
    /// This brings a device up, so its tc filters must exist already.
    ChangeLink,
    AddAddress,
    SetNeighbour,
    SetFdb,
    AddRoute,
    AddRule,
    SetFilter,
    DeleteRule,
    DeleteRoute,
    DeleteFdb,
    DeleteNeighbour,
    DeleteAddress,
    DeleteLink,
    DeleteStray,
    RemoveSandbox,
    RemoveFilter,
}

fn order_within_stage(step: &OverlayStep) -> StepOrder {
    match step {
        OverlayStep::CreateSandbox { .. } => StepOrder::PrepareSandbox,
        OverlayStep::SetSysctl {
            ns: Ns::Sandbox(_),
            key,
            ..
        } if device_of_sysctl(key).is_none() => StepOrder::PrepareSandbox,
        OverlayStep::CreateVxlan { .. } | OverlayStep::CreateTunnel { .. } => StepOrder::CreateTunnel,
        OverlayStep::CreateVeth { .. } => StepOrder::CreateVeth,
        OverlayStep::SetSysctl { key, .. } if key == IPV6_FORWARDING => StepOrder::EnableIpv6Forwarding,
        OverlayStep::SetSysctl { .. } => StepOrder::SetSysctl,
        OverlayStep::AddClsact { .. } => StepOrder::AddClsact,
        OverlayStep::DeleteClassifier { .. } => StepOrder::DeleteClassifier,
        OverlayStep::AddClassifier { .. } => StepOrder::AddClassifier,
        OverlayStep::ChangeLink { .. } => StepOrder::ChangeLink,
        OverlayStep::AddAddress { .. } => StepOrder::AddAddress,
        OverlayStep::SetNeighbour { .. } => StepOrder::SetNeighbour,
        OverlayStep::SetFdb { .. } => StepOrder::SetFdb,
        OverlayStep::AddRoute { .. } => StepOrder::AddRoute,
        OverlayStep::AddRule { .. } => StepOrder::AddRule,
        OverlayStep::SetFilter(_) => StepOrder::SetFilter,
        OverlayStep::DeleteRule { .. } => StepOrder::DeleteRule,
        OverlayStep::DeleteRoute { .. } => StepOrder::DeleteRoute,
        OverlayStep::DeleteFdb { .. } => StepOrder::DeleteFdb,
        OverlayStep::DeleteNeighbour { .. } => StepOrder::DeleteNeighbour,
        OverlayStep::DeleteAddress { .. } => StepOrder::DeleteAddress,
        OverlayStep::DeleteLink { .. } => StepOrder::DeleteLink,
        OverlayStep::DeleteStray(_) => StepOrder::DeleteStray,
        OverlayStep::RemoveSandbox { .. } => StepOrder::RemoveSandbox,
        OverlayStep::RemoveFilter => StepOrder::RemoveFilter,
    }
}

/// The steps that lead from `observed` to `wanted`.
pub fn plan(wanted: &WantedObjects, observed: &ObservedObjects) -> OverlayPlan {
    let mut planner = Planner {
        wanted,
        observed,
        staged: Vec::new(),
        plan: OverlayPlan::default(),
        created: BTreeSet::new(),
        blocked: BTreeSet::new(),
        unreadable: BTreeSet::new(),
        mac_changed: BTreeSet::new(),
        deleted: BTreeSet::new(),
    };
    // A task's namespace is `Some(None)` if it is gone, and `None` if it could not be read.
    planner.plan.gone = wanted
        .tasks
        .keys()
        .filter(|path| matches!(observed.tasks.get(*path), Some(None)))
        .cloned()
        .collect();

    planner.read_handovers();
    planner.plan_links();
    planner.plan_namespace(&Ns::Host, &wanted.host, &observed.host);
    for (path, sandbox) in &wanted.sandboxes {
        let current = match observed.sandboxes.get(path) {
            Some(ObservedSandbox::Ours(current)) => current,
            Some(ObservedSandbox::Absent) => &EMPTY_NAMESPACE,
            Some(ObservedSandbox::Foreign) | None => continue,
        };
        planner.plan_namespace(&Ns::Sandbox(path.clone()), &sandbox.space, current);
    }
    for (path, space) in &wanted.tasks {
        if let Some(Some(current)) = observed.tasks.get(path) {
            planner.plan_task(path, space, current);
        }
    }

    match &wanted.filter {
        Some(filter) if observed.filter != wanted.filter => {
            planner.push(Stage::HostRoutes, OverlayStep::SetFilter(filter.clone()))
        }
        None if observed.filter_present => planner.push(Stage::Remove, OverlayStep::RemoveFilter),
        _ => {}
    }
    planner.finish()
}

/// The contents of a namespace that does not exist yet.
static EMPTY_NAMESPACE: ObservedNamespace = ObservedNamespace {
    links: BTreeMap::new(),
    addresses: BTreeSet::new(),
    neighbours: BTreeMap::new(),
    routes: BTreeMap::new(),
    rules: BTreeSet::new(),
    fdb: BTreeSet::new(),
    clsact: BTreeSet::new(),
    classifiers: BTreeMap::new(),
    sysctls: BTreeMap::new(),
    cookie: 0,
    foreign_addresses: Vec::new(),
    foreign_routes: Vec::new(),
};

/// A plan under construction. Devices are identified by their namespace and name.
struct Planner<'a> {
    wanted: &'a WantedObjects,
    observed: &'a ObservedObjects,
    staged: Vec<(Stage, OverlayStep)>,
    plan: OverlayPlan,
    /// Devices that this plan creates. Anything observed on their predecessors will be gone.
    created: BTreeSet<(Ns, String)>,
    /// Wanted devices that cannot be created. Nothing is planned on them.
    blocked: BTreeSet<(Ns, String)>,
    /// Devices of unreadable namespaces, and their peers. They stay unchanged.
    unreadable: BTreeSet<(Ns, String)>,
    /// Devices that get another MAC: the kernel forgets their neighbours, permanent ones too (`neigh_changeaddr()` of
    /// net/core/neighbour.c).
    mac_changed: BTreeSet<(Ns, String)>,
    /// Devices that this plan removes, along with everything attached to them.
    deleted: BTreeSet<(Ns, String)>,
}

impl Planner<'_> {
    fn push(&mut self, stage: Stage, step: OverlayStep) {
        self.staged.push((stage, step));
    }

    /// Sorts the steps into their final order. Steps that compare equal keep the order in which they were planned.
    fn finish(mut self) -> OverlayPlan {
        self.staged.sort_by(|(a_stage, a), (b_stage, b)| {
            (a_stage, a.ns(), order_within_stage(a)).cmp(&(b_stage, b.ns(), order_within_stage(b)))
        });
        self.plan.steps = self.staged.into_iter().map(|(_, step)| step).collect();
        self.plan
    }
}
