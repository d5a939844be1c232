//! Applies the rule *one server* to a database whose tasks are on several nodes, and whose files are on shared storage.
//!
//! Only a task's node knows whether the image is a database and whether a source is shared. So this module lists the
//! tasks elsewhere that would come first in that case, and netd-run decides.

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    data_sharing::{Program, Relation, has_share_label},
    intent::Service,
    replica_files::{Expectation, ExpectedFiles, FilesState, RecordedFiles},
};

use super::{Entry, TaskMount, all_entries, entries_of, is_recorded, mounts_by_spec, task_mounts};
use crate::{replica_record::find_record, volumes::writers::may_have_written};

/// A task that might be a database's second server.
struct Candidate<'a> {
    intent: &'a Intent,
    name: &'a Name,
    spec: &'a ServiceSpec,
    slot: u32,
    node: NodeId,
}

/// Returns an [`Expectation::Served`] for each source of the task that an earlier task on another node may write to.
pub(super) fn served_files(
    intent: &Intent,
    name: &Name,
    service: &Service,
    slot: u32,
    node: NodeId,
) -> Vec<ExpectedFiles> {
    let newest = &service.spec;
    let (spec, _) = service.template(slot);
    let is_guarded = DataRules::hold_as_in_format_7(intent, newest) && is_recorded(newest) && !has_share_label(newest);
    if !is_guarded || spec.run().image.is_none() {
        return Vec::new();
    }

    let candidate = Candidate {
        intent,
        name,
        spec,
        slot,
        node,
    };
    let mounts = task_mounts(intent, name, service, slot, node);
    let written = mounts.iter().filter(|mount| mount.writes && !mount.is_unnamed);
    written.filter_map(|mount| candidate.find_server(mount)).collect()
}

/// Orders the replicas that have the same files: those that have run there first, and then by the time of their entries.
pub(in crate::volumes) fn seniority(entry: &Entry<'_>) -> (bool, u64) {
    (!entry.has_run(), entry.files.revision)
}

impl Candidate<'_> {
    fn find_server(&self, mount: &TaskMount) -> Option<ExpectedFiles> {
        let record = find_record(self.intent, self.name, self.slot)?;
        let own = &entries_of(record).find(|entry| entry.files.node == self.node && mount.leads_to(entry.files))?;
        if own.files.state == FilesState::Current {
            return None;
        }

        let rank = |entry: &Entry<'_>| (seniority(entry), entry.replica.service.clone(), entry.replica.slot);
        let earlier = all_entries(self.intent).find(|other| {
            mount.has_files_of(other.files)
                && other.files.node != self.node
                && rank(other) < rank(own)
                && self.is_rival(&other.replica.service, other.replica.slot)
                && other.is_mounted(self.intent)
        });
        let (service, node) = match earlier {
            Some(entry) => (&entry.replica.service, entry.files.node),
            None => self.find_departed_server(own)?,
        };

        let mut files = RecordedFiles::new(mount.target.clone(), mount.source.clone(), node);
        files.hostname.clone_from(&self.intent.nodes.get(&node)?.hostname);
        let mut served = ExpectedFiles::new(Expectation::Served, service.clone(), &files, self.node);
        served.successor = earlier.map(|_| self.name.clone());
        Some(served)
    }

    /// Finds a task that has lost its place on another node, but may still run there.
    fn find_departed_server(&self, own: &Entry<'_>) -> Option<(&Name, NodeId)> {
        self.intent.register().writers.iter().find_map(|(name, writers)| {
            let fenced = writers.fences.iter();
            let fenced = fenced.flat_map(|(node, fence)| fence.slots.iter().map(|slot| (*node, *slot)));
            let leaving = self.intent.leaving.get(name).into_iter().flatten();
            let leaving = leaving.flat_map(|(node, slots)| slots.iter().map(|slot| (*node, slot)));

            let mut elsewhere = fenced.chain(leaving).filter(|(node, _)| *node != self.node);
            let (node, _) = elsewhere.find(|(node, slot)| match self.intent.services.get(name) {
                Some(service) => {
                    let mounts = mounts_by_spec(self.intent, name, service.template(*slot).0, *slot, *node);
                    let has_same_files = |theirs: &TaskMount| theirs.writes && theirs.has_files_of(own.files);
                    self.is_rival(name, *slot) && mounts.iter().any(has_same_files)
                }
                None => !own.has_run() && may_have_written(writers, &[&own.files.source]),
            })?;
            Some((name, node))
        })
    }

    /// Whether a slot of `other` is a replica of this service, or runs its program and may not share its files.
    fn is_rival(&self, other: &Name, slot: u32) -> bool {
        let services = &self.intent.services;
        let (Some(ours), Some(theirs)) = (services.get(self.name), services.get(other)) else {
            return false;
        };
        let allows = |service: &Service, name: &Name| Relation::SharesWith.read(&service.spec).contains(name);
        let may_share = has_share_label(&theirs.spec) || allows(ours, other) || allows(theirs, self.name);
        other == self.name
            || (Program::of(theirs.template(slot).0).is_same_server(&Program::of(self.spec)) && !may_share)
    }
}
