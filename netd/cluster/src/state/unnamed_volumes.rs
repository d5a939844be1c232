//! Records the unnamed volumes of slots, and which of their bind mounts are on a node's own disk.
//!
//! An *unnamed volume* comes from an image's `VOLUME`, or from a mount without a source, so only the node knows its
//! name. To keep a task with such data (the policy `stay`), the leader writes the node's *inventory* to the log.
//! From then on the volume counts as a named one of that slot. A copy is *unbound* if it is on a server or in memory,
//! and so ties no task to its node. See "Unnamed volumes" in docs/design/volumes.md.
//!
//! Only a random or derived name that no other service uses is accepted, and an entry is never replaced. An entry goes
//! with the volume's last copy, or when a service of that name is created under the policy `move`.

use std::collections::BTreeSet;

use model::{
    Name, NodeId, STACK_LABEL, ServiceSpec,
    register::{CopyState, UnnamedVolume},
    spec::Mount,
    task_data::{is_random_name, is_unnamed_volume, mount_at, normalize_target},
};

use super::{CommandRefusal, State, volumes::assign};
use crate::{
    stored::Rules,
    volumes::{self, UnnamedUse, Use},
};

/// The maximum number of unnamed volumes of one slot. It bounds what a node can add to the log.
const MAX_PER_SLOT: usize = 64;

impl State {
    /// Records the unnamed volumes and the binds that a node has reported.
    pub(super) fn record_inventory(
        &mut self,
        index: u64,
        node: NodeId,
        unnamed: &[UnnamedUse],
        binds: &[Use],
        unbound: &BTreeSet<String>,
    ) -> Result<(), CommandRefusal> {
        self.node(node)?;
        for found in unnamed {
            self.record_unnamed(index, node, found, unbound)?;
        }
        for bind in binds {
            self.record_bind(index, node, bind, unbound.contains(&bind.volume));
        }
        Ok(())
    }

    /// Records one reported volume. Skips a late or implausible report, so that the others still count.
    fn record_unnamed(
        &mut self,
        index: u64,
        node: NodeId,
        found: &UnnamedUse,
        unbound: &BTreeSet<String>,
    ) -> Result<(), CommandRefusal> {
        let Some(service) = self.intent.services.get(&found.service) else {
            return Ok(());
        };
        if !self.may_record(found) {
            return Ok(());
        }

        let (spec, _generation) = service.template(found.slot);
        let mount = mount_at(&spec.run().mounts, &found.target);
        let volume = UnnamedVolume::new(found.volume.clone(), self.is_of_image(mount));
        let used = Use {
            service: found.service.clone(),
            slot: found.slot,
            volume: found.volume.clone(),
            writes: mount.is_none_or(|mount| !mount.read_only),
        };

        let is_known = volumes::unnamed_of_slot(&self.intent, &found.service, found.slot)
            .is_some_and(|targets| targets.contains_key(&found.target));
        let has_new_files = used.writes && !is_known;

        self.record_uses(index, node, &[used], unbound)?;
        if has_new_files {
            self.record_kept_files(index, node, found);
        }
        self.set_unnamed(index, &found.service, found.slot, &found.target, volume);
        Ok(())
    }

    /// Takes over what a surviving node knows about a volume that netd began to keep after the backup.
    pub(super) fn restore_unnamed(&mut self, index: u64, found: &UnnamedUse) {
        let Some(service) = self.intent.services.get(&found.service) else {
            return;
        };
        if !self.may_record(found) {
            return;
        }

        let (spec, _generation) = service.template(found.slot);
        let is_of_image = self.is_of_image(mount_at(&spec.run().mounts, &found.target));
        let volume = UnnamedVolume::new(found.volume.clone(), is_of_image);
        self.set_unnamed(index, &found.service, found.slot, &found.target, volume);
    }

    /// Whether a kept volume comes from the image, given the `mount` that its slot now has at that path.
    ///
    /// An update may have covered the volume with a named mount before the report. A rollback uncovers it again.
    fn is_of_image(&self, mount: Option<&Mount>) -> bool {
        mount.is_none_or(|mount| Rules::of(&self.intent).keeps_covered_volumes_of_image && !is_unnamed_volume(mount))
    }

    /// Whether a reported volume may be recorded: it must be plausible, within the limit, and no other service's.
    ///
    /// The first volume at a target has the slot's data, so a later report never replaces it.
    fn may_record(&self, found: &UnnamedUse) -> bool {
        let of_slot = volumes::unnamed_of_slot(&self.intent, &found.service, found.slot);
        if let Some(recorded) = of_slot.and_then(|targets| targets.get(&found.target)) {
            return recorded.name == found.volume;
        }

        let record = self.intent.register().volumes.get(&found.volume);
        let copies = record.into_iter().flat_map(|record| record.copies.values());
        let is_foreign = copies
            .flat_map(|copy| copy.users.keys())
            .any(|user| *user != found.service);
        found.is_plausible() && !is_foreign && of_slot.is_none_or(|targets| targets.len() < MAX_PER_SLOT)
    }

    /// Records the volume that a slot has at the path `target`.
    ///
    /// Records nothing for a volume that the register lacks, since its entry would never be removed.
    fn set_unnamed(&mut self, index: u64, service: &Name, slot: u32, target: &str, volume: UnnamedVolume) {
        let recorded = volumes::unnamed_of_slot(&self.intent, service, slot).and_then(|targets| targets.get(target));
        if recorded == Some(&volume) || !self.intent.register().volumes.contains_key(&volume.name) {
            return;
        }

        let slots = self
            .intent_mut(index)
            .fields
            .cluster
            .unnamed_volumes
            .or_default(service.clone());
        slots.entry(slot).or_default().insert(target.to_owned(), volume);
    }

    /// Records that a slot uses a bind on `node`, if the slot is still placed there.
    ///
    /// Unlike `VolumeChange::Used`, this corrects a copy that was recorded before its node had examined the path.
    fn record_bind(&mut self, index: u64, node: NodeId, bind: &Use, is_unbound: bool) {
        let slots = self.intent.slots(&bind.service, node);
        if !slots.is_some_and(|slots| slots.contains(bind.slot)) {
            return;
        }

        self.edit_volume(index, &bind.volume, |record| {
            assign(record, bind, node);
            if is_unbound && let Some(copy) = record.copies.get_mut(&node) {
                copy.users.remove(&bind.service);
                if copy.users.is_empty() {
                    copy.state = CopyState::Unbound;
                }
            }
        });
    }

    /// Removes `volume` from all slots. Call it when the register has lost the volume's last copy.
    pub(super) fn forget_unnamed(&mut self, index: u64, volume: &str) {
        let recorded = self.intent.fields.cluster.unnamed_volumes.clone();
        for (service, slots) in &recorded {
            if !slots.values().flatten().any(|(_, unnamed)| unnamed.name == volume) {
                continue;
            }
            let mut slots = slots.clone();
            slots.retain(|_, targets| {
                targets.retain(|_, unnamed| unnamed.name != volume);
                !targets.is_empty()
            });

            let all = &mut self.intent_mut(index).fields.cluster.unnamed_volumes;
            if slots.is_empty() {
                all.remove(service);
            } else {
                all.insert(service.clone(), slots);
            }
        }
    }

    /// Forgets the unnamed volumes of a removed service when a new one takes its name.
    ///
    /// A new service gets the unnamed volumes of an earlier one of its name only with `stay`. Otherwise it starts
    /// with empty ones, as on Swarm, and the earlier ones remain as ordinary volumes.
    pub(super) fn drop_inherited_unnamed(&mut self, index: u64, service: &Name, spec: &ServiceSpec) {
        let has_some = self.intent.fields.cluster.unnamed_volumes.contains_key(service);
        if has_some && !volumes::keeps_unnamed(&self.intent, spec) {
            self.intent_mut(index).fields.cluster.unnamed_volumes.remove(service);
        }
    }

    /// Records where a removed service mounted the unnamed volumes that it took over from Compose. They have random
    /// names, so nothing else would lead the next deployment to them.
    pub(super) fn remember_taken_over(&mut self, index: u64, service: &Name, spec: &ServiceSpec) {
        if !Rules::of(&self.intent).remembers_volumes_of_compose {
            return;
        }

        for mount in &spec.run().mounts {
            // An external volume lacks the label, and needs no record: the Compose file names it.
            if is_random_name(&mount.source) && mount.labels.contains_key(STACK_LABEL) {
                let is_of_image = true;
                let volume = UnnamedVolume::new(mount.source.clone(), is_of_image);
                // netctl takes such a volume over only for a single replica.
                let only_slot = 1;
                self.set_unnamed(index, service, only_slot, &normalize_target(&mount.target), volume);
            }
        }
    }
}
