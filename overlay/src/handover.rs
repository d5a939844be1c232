//! The record of what netd has written to a task's namespace, and of what the task has removed since.
//!
//! The reconciler stores it as JSON until the host reboots, so the next release must be able to read it.

use std::collections::{BTreeMap, BTreeSet};

use model::Mac;
use serde::{Deserialize, Serialize};

/// What netd has handed over to a task. The default stands for a namespace of which nothing is known yet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    /// The cookie of the namespace that this record describes.
    pub(crate) cookie: Option<u64>,
    /// The interfaces, by the names that netd gave them.
    pub(crate) interfaces: BTreeMap<String, Interface>,
    /// The objects that netd has written, each with its device if it has one.
    pub(crate) written: BTreeMap<ObjectKey, Option<String>>,
    /// The objects that the task has removed. They stay away even if netd must recreate their interface.
    pub(crate) removed: BTreeSet<ObjectKey>,
    /// The device of each default route that overrides netd's fallback, such as a container runtime's.
    pub(crate) runtime_defaults: BTreeMap<ObjectKey, String>,
    /// Whether a deleted veth counts as damage if netd has not seen at which end it was deleted.
    pub repairs_veths: bool,
    /// Whether this run of netd has read the namespace. Before that, another release may have rewritten it.
    #[serde(skip)]
    pub(crate) is_from_this_run: bool,
}

/// An interface as netd has set it up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Interface {
    pub(crate) alias: String,
    pub(crate) mac: Mac,
    pub(crate) mtu: u32,
    pub(crate) is_grouped: bool,
    /// Whether the veth's near end is in the host, and not in a sandbox.
    pub(crate) leads_to_host: bool,
    /// Whether it was deleted, as far as netd knows by the task.
    pub(crate) is_deleted: bool,
}

/// Identifies an address, neighbour, route, rule or setting within a namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ObjectKey(pub(crate) String);
