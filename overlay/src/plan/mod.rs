//! Diffs wanted against observed objects and orders the resulting steps.

mod endpoints;
mod growth;
mod links;
mod namespace;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
};

use crate::{
    objects::{Ns, ObservedNamespace, ObservedObjects, ObservedSandbox, WantedObjects},
    step::{OverlayStep, device_of},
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

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Conflict { ns, link, wanted_as } = self;
        if link.is_empty() {
            return write!(
                f,
                "[{ns}] a namespace exists there that is not netd's (its lo has no alias {wanted_as}); hint: give it another name, or remove it with `umount {ns} && rm {ns}`"
            );
        }
        write!(
            f,
            "[{ns}] a device {link} exists that is not netd's (no alias {wanted_as}); hint: rename it, or remove it with `ip link del {link}`"
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OverlayPlan {
    /// In this order.
    pub steps: Vec<OverlayStep>,
    pub conflicts: BTreeSet<Conflict>,
    /// Namespaces that endpoints want and that are gone.
    pub gone: BTreeSet<PathBuf>,
}

impl OverlayPlan {
    /// Whether there are no steps. Conflicts may remain.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Keeps only the steps that add to `observed`, without removing or replacing anything. Use it when the view may be
    /// older than the kernel's state.
    pub fn additions(mut self, observed: &ObservedObjects) -> OverlayPlan {
        let devices = |step: &OverlayStep| match step {
            OverlayStep::CreateVxlan { name, .. } => vec![(Ns::Host, name.clone())],
            OverlayStep::CreateTunnel { sandbox, name, .. } => {
                vec![(Ns::Host, name.clone()), (Ns::Sandbox(sandbox.clone()), name.clone())]
            }
            OverlayStep::CreateVeth {
                ns, name, far, peer, ..
            } => vec![(ns.clone(), name.clone()), (far.clone(), peer.clone())],
            OverlayStep::DeleteLink { ns, name } => vec![(ns.clone(), name.clone())],
            _ => Vec::new(),
        };
        // A device that would be replaced stays, so skip its replacement.
        let stays: BTreeSet<(Ns, String)> = self
            .steps
            .iter()
            .filter(|s| matches!(s, OverlayStep::DeleteLink { .. }))
            .flat_map(devices)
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
                let seen = observed.space(ns).into_iter().flat_map(|s| &s.fdb);
                !seen.into_iter().any(|(l, m, _)| l == link && m == mac)
            }
            OverlayStep::SetFilter(_) => !observed.filter_present,
            OverlayStep::CreateVxlan { .. } | OverlayStep::CreateTunnel { .. } | OverlayStep::CreateVeth { .. } => {
                !devices(step).iter().any(|d| stays.contains(d))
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

/// The order of steps. Dependencies are created first and removed last. Within a stage, steps are grouped by namespace
/// to share one system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Removes netd's outdated devices whose name, VNI or port is needed.
    MakeWay,
    /// Sandboxes that are not wanted any more, emptied by now.
    Clear,
    /// Namespaces and devices that are made from the host's, and its settings.
    Host,
    /// Devices, filters and settings of the sandboxes.
    Sandboxes,
    /// Everything inside the tasks.
    Tasks,
    /// The paths from a sandbox to its tasks.
    LeadInside,
    /// The paths from the host to tasks or sandboxes.
    Lead,
    /// Removes unwanted objects.
    Remove,
}

/// Order within a stage and namespace.
fn rank(step: &OverlayStep) -> u8 {
    match step {
        OverlayStep::CreateSandbox { .. } => 0,
        // Devices created afterwards inherit it.
        OverlayStep::SetSysctl {
            ns: Ns::Sandbox(_),
            key,
            ..
        } if device_of(key).is_none() => 0,
        OverlayStep::CreateVxlan { .. } | OverlayStep::CreateTunnel { .. } => 1,
        OverlayStep::CreateVeth { .. } => 2,
        // Configure the uplinks before the host becomes a router.
        OverlayStep::SetSysctl { key, .. } if key == "net/ipv6/conf/all/forwarding" => 4,
        OverlayStep::SetSysctl { .. } => 3,
        // Filters must exist before a device comes up. The kernel allows one filter per match, so the old one goes
        // first.
        OverlayStep::AddClsact { .. } => 5,
        OverlayStep::DeleteClassifier { .. } => 6,
        OverlayStep::AddClassifier { .. } => 7,
        OverlayStep::ChangeLink { .. } => 8,
        OverlayStep::AddAddress { .. } => 9,
        OverlayStep::SetNeighbour { .. } => 10,
        OverlayStep::SetFdb { .. } => 11,
        OverlayStep::AddRoute { .. } => 12,
        OverlayStep::AddRule { .. } => 13,
        OverlayStep::SetFilter(_) => 14,
        OverlayStep::DeleteRule { .. } => 15,
        OverlayStep::DeleteRoute { .. } => 16,
        OverlayStep::DeleteFdb { .. } => 17,
        OverlayStep::DeleteNeighbour { .. } => 18,
        OverlayStep::DeleteAddress { .. } => 19,
        OverlayStep::DeleteLink { .. } => 20,
        OverlayStep::DeleteStray(_) => 21,
        OverlayStep::RemoveSandbox { .. } => 22,
        OverlayStep::RemoveFilter => 23,
    }
}

/// The steps that lead from `observed` to `wanted`.
pub fn plan(wanted: &WantedObjects, observed: &ObservedObjects) -> OverlayPlan {
    let mut p = Planner {
        wanted,
        observed,
        staged: Vec::new(),
        out: OverlayPlan::default(),
        fresh: BTreeSet::new(),
        dropped: BTreeSet::new(),
        unknown: BTreeSet::new(),
        forgetful: BTreeSet::new(),
        condemned: BTreeSet::new(),
    };
    p.out.gone = wanted
        .tasks
        .keys()
        .filter(|path| matches!(observed.tasks.get(*path), Some(None)))
        .cloned()
        .collect();
    p.links();
    p.space(&Ns::Host, &wanted.host, &observed.host);
    for (path, sandbox) in &wanted.sandboxes {
        match observed.sandboxes.get(path) {
            Some(ObservedSandbox::Ours(seen)) => p.space(&Ns::Sandbox(path.clone()), &sandbox.space, seen),
            Some(ObservedSandbox::Absent) => p.space(&Ns::Sandbox(path.clone()), &sandbox.space, &EMPTY),
            Some(ObservedSandbox::Foreign) | None => {}
        }
    }
    for (path, space) in &wanted.tasks {
        if let Some(Some(seen)) = observed.tasks.get(path) {
            p.space(&Ns::Task(path.clone()), space, seen);
        }
    }
    match (&wanted.filter, &observed.filter) {
        (Some(w), seen) if seen.as_ref() != Some(w) => p.push(Stage::Lead, OverlayStep::SetFilter(w.clone())),
        (None, _) if observed.filter_present => p.push(Stage::Remove, OverlayStep::RemoveFilter),
        _ => {}
    }
    let Planner {
        mut staged, mut out, ..
    } = p;
    staged.sort_by(|(a, x), (b, y)| (a, x.ns(), rank(x)).cmp(&(b, y.ns(), rank(y))));
    out.steps = staged.into_iter().map(|(_, step)| step).collect();
    out
}

/// The contents of a namespace that does not exist yet.
static EMPTY: ObservedNamespace = ObservedNamespace {
    links: BTreeMap::new(),
    addresses: BTreeSet::new(),
    neighbours: BTreeMap::new(),
    routes: BTreeMap::new(),
    rules: BTreeSet::new(),
    fdb: BTreeSet::new(),
    clsact: BTreeSet::new(),
    classifiers: BTreeMap::new(),
    sysctls: BTreeMap::new(),
};

struct Planner<'a> {
    wanted: &'a WantedObjects,
    observed: &'a ObservedObjects,
    staged: Vec<(Stage, OverlayStep)>,
    out: OverlayPlan,
    /// Devices that this plan creates. Anything observed on their predecessors will be gone.
    fresh: BTreeSet<(Ns, String)>,
    /// Wanted devices that cannot be created. Nothing is planned on them.
    dropped: BTreeSet<(Ns, String)>,
    /// Devices of unreadable namespaces, and their peers. They stay unchanged.
    unknown: BTreeSet<(Ns, String)>,
    /// Devices that get another MAC: the kernel forgets their neighbours, permanent ones too (`neigh_changeaddr()` of
    /// net/core/neighbour.c).
    forgetful: BTreeSet<(Ns, String)>,
    /// Devices that this plan removes, along with everything attached to them.
    condemned: BTreeSet<(Ns, String)>,
}

impl Planner<'_> {
    fn push(&mut self, stage: Stage, step: OverlayStep) {
        self.staged.push((stage, step));
    }
}
