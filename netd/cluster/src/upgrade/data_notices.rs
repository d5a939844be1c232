//! Lists the services for which finishing an upgrade changes the rules for data, each with its way to opt out.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name,
    data_rules::{DataRules, MAX_SLOTS},
    data_sharing::SHARE_LABEL,
    fields::ClusterFields,
    intent::Service,
    spec::{Mode, Mount, Order},
    storage::Storage,
    task_data::{is_unnamed_volume, normalize_target},
};

use crate::volumes::{
    self,
    replica_files::{is_recorded, writes_files},
};

/// Returns one line for each service that will notice if the cluster's fields become `fields`.
///
/// `unnamed` has the paths at which the tasks of each service mount unnamed volumes. Only nodes know those of an image.
pub fn data_notices(
    intent: &Intent,
    fields: &ClusterFields,
    unnamed: &BTreeMap<Name, BTreeSet<String>>,
) -> Vec<String> {
    let mut after = intent.clone();
    after.fields.cluster = fields.clone().into();

    let mut new_rivals: BTreeMap<&Name, BTreeSet<&str>> = BTreeMap::new();
    let new_pairs = &volumes::find_rival_pairs(&after) - &volumes::find_rival_pairs(intent);
    for (first, second) in &new_pairs {
        new_rivals.entry(first).or_default().insert(second.as_str());
        new_rivals.entry(second).or_default().insert(first.as_str());
    }

    let mut lines = Vec::new();
    for (name, service) in &intent.services {
        let change = RuleChange {
            before: intent,
            after: &after,
            name,
            service,
        };
        let mut clauses = Vec::from_iter(change.describe_staying(unnamed.get(name)));
        if change.loses_failover() {
            clauses.push(
                "will get no successor while its node is silent, since it writes to shared storage; \
                 to keep its failover, add the label netd.stop-when-cut-off=30s"
                    .to_owned(),
            );
        }
        if let Some(rivals) = new_rivals.remove(name) {
            clauses.push(format!(
                "will not start again while {} writes to the same files; \
                 if both may write there, add the label {SHARE_LABEL}=true",
                Vec::from_iter(rivals).join(" or ")
            ));
        }
        if !clauses.is_empty() {
            lines.push(format!("{name} {}", clauses.join("; it also ")));
        }
    }
    lines
}

/// One service, under the present rules and under the next ones.
struct RuleChange<'a> {
    before: &'a Intent,
    after: &'a Intent,
    name: &'a Name,
    service: &'a Service,
}

impl RuleChange<'_> {
    /// Says what rule 1 will newly do to the service, if anything.
    fn describe_staying(&self, reported: Option<&BTreeSet<String>>) -> Option<String> {
        let spec = &self.service.spec;
        let kept = self.newly_kept_targets(reported);

        let mut awaited = Vec::from_iter(self.newly_awaited_mounts().map(volumes::describe_source));
        let mut effects = Vec::new();
        if !kept.is_empty() {
            let targets = Vec::from_iter(kept.iter().map(String::as_str)).join(", ");
            effects.push(format!("keep its unnamed volume at {targets} through updates"));
            awaited.push("that volume".to_owned());
        }
        // The tasks of a global service never change their node.
        if !awaited.is_empty() && spec.mode == Mode::Replicated && spec.replicas <= MAX_SLOTS {
            effects.push(format!(
                "wait for the node with {} while that node is down or drained",
                awaited.join(", ")
            ));
        }
        if self.loses_start_first(!kept.is_empty()) {
            effects.push("be updated stop-first instead of start-first".to_owned());
        }

        let effects = effects.join(", and ");
        (!effects.is_empty()).then(|| format!("will {effects}; to opt out, add the label netd.volumes=move"))
    }

    /// The paths of the unnamed volumes that end with their tasks now, and will be kept.
    fn newly_kept_targets(&self, reported: Option<&BTreeSet<String>>) -> BTreeSet<String> {
        let spec = &self.service.spec;
        let begins_to_keep = volumes::keeps_unnamed(self.after, spec) && !volumes::keeps_unnamed(self.before, spec);
        if !begins_to_keep || !volumes::can_keep_unnamed(spec) {
            return BTreeSet::new();
        }

        let declared = spec.run().mounts.iter().filter(|mount| is_unnamed_volume(mount));
        let mut targets = BTreeSet::from_iter(declared.map(|mount| normalize_target(&mount.target)));
        targets.extend(reported.into_iter().flatten().cloned());
        targets
    }

    /// The named volumes and binds that begin to tie a replica to its node.
    fn newly_awaited_mounts(&self) -> impl Iterator<Item = &Mount> {
        let spec = &self.service.spec;
        let is_awaited = move |intent, mount| volumes::stays(intent, spec) && volumes::holds_data(intent, spec, mount);
        let is_shared = |mount| {
            let mut nodes = self.before.placements.get(self.name).into_iter().flatten();
            nodes.any(|(node, _)| volumes::is_on_shared_storage(self.before, mount, *node))
        };

        spec.run().mounts.iter().filter(move |mount| {
            Storage::of(mount).is_data()
                && is_awaited(self.after, *mount)
                && !is_awaited(self.before, *mount)
                && !is_shared(*mount)
        })
    }

    fn loses_failover(&self) -> bool {
        let spec = &self.service.spec;
        (spec.mode, spec.replicas) == (Mode::Replicated, 1)
            && is_recorded(spec)
            && spec.stop_when_cut_off_ms.is_none()
            && DataRules::is_stay_in_finished_cluster(self.after, spec)
            && !DataRules::is_stay_in_finished_cluster(self.before, spec)
            && volumes::writes_to_shared_storage(self.before, self.name, self.service)
    }

    fn loses_start_first(&self, gains_kept_volume: bool) -> bool {
        let spec = &self.service.spec;
        let will_stop_first =
            gains_kept_volume || (volumes::stays(self.after, spec) && writes_files(self.after, self.name, spec));
        spec.update.order == Order::StartFirst
            && will_stop_first
            && !volumes::must_stop_first(self.before, self.name, self.service)
    }
}
