//! Refuses the moves, releases and choices of copies that would get around rules 1 and 2.
//!
//! When the register gives a replica another copy, the record takes whatever is there for the replica's files. So the
//! leader makes these checks first. They are no part of the state machine, since most need a node's response.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::NodeData,
    data_rules::{DataRules, Directory, is_gone},
    register::{CopyState, Users, VolumeCopy},
    replica_files::FilesState,
};
use netd_util::shell::Word;

use super::{Entry, all_entries, stack_entries, stays_with};
use crate::placement::nodes_within_constraints;
use crate::volumes::{Group, contains_slot, find_copy, is_bind};

/// Fails if a replica would wait for one of `sources` on `node`, because its files are gone by that node's `data`.
pub fn refuse_gone_files(
    intent: &Intent,
    node: NodeId,
    sources: &BTreeSet<String>,
    data: &NodeData,
) -> Result<(), ApiError> {
    let gone = all_entries(intent)
        .filter(|entry| entry.files.node == node && sources.contains(&entry.files.source))
        .find(|entry| is_awaited(intent, entry) && is_gone(find_directory(data, entry), entry.files.directory));
    let Some(entry) = gone else {
        return Ok(());
    };

    let message = format!(
        "the files of {} in {} on {} are gone",
        entry.replica.service,
        entry.files.source,
        entry.hostname(intent)
    );
    let hint = format!(
        "put them back, and repeat the command\n{}",
        release_hint(intent, &entry)
    );
    Err(ApiError::new(Code::Conflict, message, hint))
}

/// Fails if rule 2 holds the update of a task in `group`. Only its old task serves, and could not be started again.
pub fn refuse_held_update(intent: &Intent, node: NodeId, group: &Group) -> Result<(), ApiError> {
    let held = all_entries(intent).find(|entry| {
        let Entry { replica, files } = entry;
        files.node == node
            && files.state == FilesState::Current
            && !files.is_global
            && (group.volumes.contains(&files.source) || contains_slot(&group.slots, &replica.service, replica.slot))
            && intent.holds(&replica.service, node, replica.slot)
            && has_all_rules(intent, entry)
            && !entry.is_specified(intent)
    });
    let Some(entry) = held else {
        return Ok(());
    };

    let service = &entry.replica.service;
    let message = format!(
        "an update takes {} from {service}, so its task might not start again after a move",
        entry.files.source
    );
    // An update that drops the last mount may have ended, since no start on other files then supersedes the entry.
    let hint = format!(
        "to see what the update waits for: netctl service ps {service}\n\
         to undo it: netctl service rollback {service}\n\
         only if {service} no longer needs those files: {}",
        entry.release_command(intent)
    );
    Err(ApiError::new(Code::Conflict, message, hint))
}

/// The files that a request of `netctl volume release` names.
pub struct FilesToRelease<'a> {
    pub service: &'a Name,
    pub target: &'a str,
    pub node: Option<NodeId>,
    pub source: Option<&'a str>,
}

impl FilesToRelease<'_> {
    /// Returns the volumes into which the user may have copied these files, by node. Search for them before the release.
    pub fn list_possible_copies(&self, intent: &Intent) -> BTreeMap<NodeId, BTreeSet<String>> {
        let pairs = self.pair_with_new_volumes(intent);
        let of_pairs = pairs
            .iter()
            .flat_map(|(former, new)| [new.location(), (former.files.node, new.files.source.as_str())]);
        let placed = all_entries(intent)
            .filter(|entry| entry.replica.service == *self.service && entry.files.state == FilesState::Placed)
            .map(|entry| entry.location());

        let mut volumes = BTreeMap::<_, BTreeSet<_>>::new();
        for (node, source) in placed.chain(of_pairs) {
            if !is_bind(source) && intent.nodes.contains_key(&node) {
                volumes.entry(node).or_default().insert(source.to_owned());
            }
        }
        volumes
    }

    /// Fails if the release would start a replica on one node, while its volume was filled by hand beside these files.
    pub fn refuse_start_elsewhere(&self, intent: &Intent) -> Result<(), ApiError> {
        for (former, new) in self.pair_with_new_volumes(intent) {
            let Some(service) = new.service(intent) else { continue };
            let waiting = &new.replica.service;
            let volume = &new.files.source;
            let home = former.files.node;
            if home == new.files.node
                || *volume == former.files.source
                || !find_copy(intent, volume, home).is_some_and(may_be_filled_by_hand)
                || !nodes_within_constraints(intent, waiting, &service.spec).contains(&home)
            {
                continue;
            }

            let host = former.hostname(intent);
            let present_host = new.hostname(intent);
            // Replicas that were bound to one node would all write to its files.
            let constraint = if service.spec.replicas > 1 {
                format!("node.hostname!={present_host}")
            } else {
                format!("node.hostname=={host}")
            };
            let message =
                format!("{waiting} would start on {present_host}, and not on the files in {volume} on {host}");
            let hint = format!(
                "to run it on those: netctl service update {} --constraint-add {}\n\
                 only if they are not needed, first: netctl volume rm {} --node {}",
                Word(&waiting),
                Word(&constraint),
                Word(&volume),
                Word(&host)
            );
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        Ok(())
    }

    /// Pairs each entry of these files with the volumes that waiting replicas of the stack have in their place.
    fn pair_with_new_volumes<'a>(&self, intent: &'a Intent) -> Vec<(Entry<'a>, Entry<'a>)> {
        let named = all_entries(intent).filter(|entry| {
            let Entry { replica, files } = entry;
            replica.service == *self.service
                && files.target == self.target
                && self.node.is_none_or(|node| node == files.node)
                && self.source.is_none_or(|source| source == files.source)
        });

        let mut pairs = Vec::new();
        for former in named.filter(|entry| entry.is_protected() && !entry.is_mounted(intent)) {
            let stack = stack_entries(intent, &former.replica.stack, self.service);
            let waiting = stack.into_iter().filter(|new| {
                new.files.state == FilesState::Placed
                    && new.files.target == self.target
                    && !new.files.is_global
                    && new.replica.slot == former.replica.slot
                    && !is_bind(&new.files.source)
                    && new.is_mounted(intent)
            });
            pairs.extend(waiting.map(|new| (former, new)));
        }
        pairs
    }
}

/// A confined worker's copy counts too, since a refusal brings that worker no task.
fn may_be_filled_by_hand(copy: &VolumeCopy) -> bool {
    let has_unknown_origin = copy.state == CopyState::Current && copy.writers.is_none();
    copy.users.is_empty() && (has_unknown_origin || copy.state == CopyState::Unconfirmed)
}

/// Protected files that a replica would leave for another node's copy.
pub struct FilesToLeave<'a> {
    intent: &'a Intent,
    entry: Entry<'a>,
}

impl<'a> FilesToLeave<'a> {
    /// Lists the files that `slots` leave if they are sent to the node `to`.
    pub fn list(intent: &'a Intent, slots: &Users, to: NodeId) -> Vec<FilesToLeave<'a>> {
        let left = all_entries(intent).filter(|entry| {
            let Entry { replica, files } = entry;
            files.node != to
                && contains_slot(slots, &replica.service, replica.slot)
                && find_copy(intent, &files.source, files.node).is_some()
                && is_awaited(intent, entry)
                && entry.is_specified(intent)
        });
        left.map(|entry| FilesToLeave { intent, entry }).collect()
    }

    /// Returns their node, and the name of their volume or the path of their bind.
    pub fn location(&self) -> (NodeId, &'a str) {
        self.entry.location()
    }

    /// Whether the node that has reported `data` has any file in their place.
    pub fn has_substitute(&self, data: &NodeData) -> bool {
        find_directory(data, &self.entry).is_some_and(|found| !found.is_empty)
    }

    /// Fails unless the replica may exchange these files for an empty directory on `host`.
    ///
    /// `present` is the report of the node with the files, or `None` if that node does not respond.
    pub fn check_empty_start(&self, host: &str, present: Option<&NodeData>) -> Result<(), ApiError> {
        let FilesToLeave { intent, entry } = self;
        let is_allowed = match present.map(|data| find_directory(data, entry)) {
            Some(found) if is_gone(found, entry.files.directory) => false,
            // A spool that is empty on both nodes loses nothing.
            Some(Some(found)) if found.is_empty => true,
            _ => !has_all_rules(intent, entry),
        };
        if is_allowed {
            return Ok(());
        }

        let message = format!(
            "{host} has no files in {}, so {} would start empty",
            entry.files.source, entry.replica.service
        );
        let hint = format!(
            "put its files there, and repeat the command\n{}",
            release_hint(intent, entry)
        );
        Err(ApiError::new(Code::Conflict, message, hint))
    }
}

/// Whether rule 1 holds for these files.
fn is_awaited(intent: &Intent, entry: &Entry<'_>) -> bool {
    let service = entry.service(intent);
    entry.has_held_files() && service.is_some_and(|service| stays_with(intent, &service.spec, &entry.files.source))
}

fn has_all_rules(intent: &Intent, entry: &Entry<'_>) -> bool {
    let service = entry.service(intent);
    service.is_some_and(|service| DataRules::of(intent, &service.spec) == DataRules::Stay)
}

fn find_directory(data: &NodeData, entry: &Entry<'_>) -> Option<Directory> {
    let source = &entry.files.source;
    let store = if is_bind(source) {
        data.paths.get(source)
    } else {
        data.volume(source)
    };
    store.map(Directory::from)
}

fn release_hint(intent: &Intent, entry: &Entry<'_>) -> String {
    format!("only if it may start empty, first: {}", entry.release_command(intent))
}
