//! Tells the user why a slot waits for its data. A remedy that gives the data up comes last.
//!
//! These messages are part of the state, so a new wording needs a flag in [`Rules`].

use model::{Name, NodeId, Outage, intent::Availability, register::CopyState, replica_files::FilesState};
use netd_util::shell::Word;

use super::{DataLocation, Seeder, Slot};
use crate::{
    placement::Filter,
    stored::Rules,
    volumes::{
        mounts::{copies, hostname, is_bind},
        notices::describe_choice,
        replica_files::Entry,
        scope::stays,
        unnamed::unnamed_of_slot,
    },
};

/// The safe remedy for a node that is down, and the condition for any other.
const AWAIT_NODE: &str = "it starts when that node is back; if the node is lost for good, ";
/// Docker creates a missing volume, but not the source of a bind.
const WITHOUT_BIND: &str = "to start without it, create that folder on the other nodes, then";

/// Why a slot gets no node.
pub(super) enum Wait<'a> {
    /// A confined worker claims the slot's data. The text describes that claim.
    Dispute(String),
    /// The node with the slot's data is up, but lacks netd or netd-run.
    Outage(NodeId, Outage),
    /// The filter excludes the node with the slot's copy in the register.
    CopyOutOfReach(DataLocation<'a>, Filter),
    /// The filter excludes the node with files that only the record of replicas ties to the slot.
    FilesOutOfReach(Entry<'a>, Filter),
    /// Another node has unused files for one of the slot's volumes.
    SplitVolumes {
        own: DataLocation<'a>,
        other: DataLocation<'a>,
    },
    /// The operator must choose or confirm one of the copies on `hosts`.
    UnchosenCopy { volume: &'a str, hosts: Vec<&'a str> },
    /// `places` names the nodes on which earlier services have files in `path`, and `slots` is the number of slots
    /// that mount it.
    Ambiguity {
        path: &'a str,
        places: Vec<String>,
        slots: usize,
    },
}

impl<'a> Seeder<'a> {
    pub(super) fn describe_wait(&self, slot: &Slot, wait: Wait<'a>) -> String {
        match wait {
            Wait::Dispute(description) => description,
            Wait::Outage(node, outage) => netd_gossip::outage::describe_wait(self.intent, node, outage).to_string(),
            Wait::CopyOutOfReach(location, filter) => self.explain_wait(slot, &location, filter),
            Wait::FilesOutOfReach(entry, filter) => self.explain_recorded_wait(&entry, filter),
            Wait::SplitVolumes { own, other } => self.describe_split(own, other),
            Wait::UnchosenCopy { volume, hosts } => describe_choice(volume, &hosts),
            Wait::Ambiguity { path, places, slots } => self.describe_ambiguity(path, places, slots),
        }
    }

    fn describe_split(&self, own: DataLocation<'_>, other: DataLocation<'_>) -> String {
        let volume = other.volume;
        let there = hostname(self.intent, other.node, other.copy);
        let here = hostname(self.intent, own.node, own.copy);
        format!(
            "waits, since its volume {} is on {here}, and {volume} on {there}; to join them: netctl volume move {volume} {here} --from {there}; \
             to start without it: netctl volume rm {volume} --node {there} --forget",
            own.volume,
            volume = Word(&volume),
            here = Word(&here),
            there = Word(&there)
        )
    }

    /// Why a slot waits until the operator says which of the `candidates` has its files.
    pub(super) fn ask_for_constraint(&self, path: &'a str, candidates: &[&DataLocation<'_>], slots: usize) -> Wait<'a> {
        let places = Vec::from_iter(candidates.iter().map(|location| {
            let users = Vec::from_iter(location.copy.users.keys().map(Name::as_str));
            format!(
                "{} ({})",
                hostname(self.intent, location.node, location.copy),
                users.join(", ")
            )
        }));
        Wait::Ambiguity { path, places, slots }
    }

    fn describe_ambiguity(&self, path: &str, mut places: Vec<String>, slots: usize) -> String {
        places.sort();

        // Replicas that were bound to one node would all write to its files.
        let (goal, arguments) = if slots > 1 {
            ("to exclude a node", "--constraint-add node.hostname!=NODE")
        } else {
            ("to choose a node", "--constraint-add node.hostname==NODE")
        };
        format!(
            "waits, since netd cannot tell which node has its data: earlier services have files in {path} on {}; \
             {goal}: netctl service update {} {arguments}",
            places.join(", "),
            self.name
        )
    }

    /// Tells the user that the slot waits for the node with its data, which `filter` excludes, and what to do.
    fn explain_wait(&self, slot: &Slot, location: &DataLocation<'_>, filter: Filter) -> String {
        let rules = Rules::of(self.intent);
        let volume = location.volume;
        let host = hostname(self.intent, location.node, location.copy);
        let sources_of_moves = copies(self.intent, volume)
            .filter(|(node, _)| self.intent.nodes.contains_key(node) || !rules.explains_lost_nodes)
            .filter(|(_, copy)| copy.state == CopyState::Outdated)
            .map(|(node, copy)| hostname(self.intent, node, copy));
        let give_up = match &Vec::from_iter(sources_of_moves)[..] {
            [] => format!(
                "to start without it: netctl volume rm {} --node {} --forget",
                Word(&volume),
                Word(&host)
            ),
            // The log does not record which of them is the newest.
            several @ [_, _, ..] if rules.lists_all_remedies => format!(
                "to go back to an earlier state, find the newest of its copies on {}, then: netctl volume use {volume} NODE",
                several.join(", "),
                volume = Word(&volume)
            ),
            [first, ..] => format!(
                "to go back to its state before the move: netctl volume use {} {}",
                Word(&volume),
                Word(&first)
            ),
        };

        let is_down = matches!(filter, Filter::Health) && self.intent.nodes.contains_key(&location.node);
        let await_node = if is_down && rules.explains_lost_nodes {
            AWAIT_NODE
        } else {
            ""
        };
        let take_along = format!("to take it along: netctl volume move {} NODE", Word(&volume));
        let activate = format!("{take_along}; to run it there: netctl node activate {}", Word(&host));
        let is_unavailable = matches!(filter, Filter::Availability);
        let (state, remedy) = match (self.intent.nodes.get(&location.node), filter) {
            (None, _) if rules.explains_lost_nodes => (
                "has left the cluster".to_owned(),
                format!(
                    "once its files are in that volume on a new {host}: netctl volume use {volume} {host}; {give_up}",
                    volume = Word(&volume),
                    host = Word(&host)
                ),
            ),
            (None, _) => (
                "has left the cluster".to_owned(),
                format!(
                    "if it has joined again: netctl volume use {} {}; {give_up}",
                    Word(&volume),
                    Word(&host)
                ),
            ),
            (_, Filter::Health) => ("is down".to_owned(), format!("{await_node}{give_up}")),
            (Some(node), Filter::Availability) if node.availability == Availability::Drain => {
                ("is drained".to_owned(), activate)
            }
            (_, Filter::Availability) => ("is paused".to_owned(), activate),
            _ => (format!("is excluded by {}", self.check.describe(filter)), take_along),
        };

        // A new node may have the same host name.
        let awaited = if rules.explains_lost_nodes && !self.intent.nodes.contains_key(&location.node) {
            format!("the former {host}")
        } else {
            host.to_owned()
        };

        if is_bind(volume) {
            let name = self.name;
            let activate = if is_unavailable {
                format!("to run it there: netctl node activate {}; ", Word(&host))
            } else if !matches!(filter, Filter::Health) && rules.lists_all_remedies {
                "let it run there; or, ".to_owned()
            } else {
                await_node.to_owned()
            };
            let give_up = match self.entry_for(slot, location) {
                Some(entry) => format!("{WITHOUT_BIND}: {}", entry.release_command(self.intent)),
                None => format!("to start without it: netctl service update {name} --volumes move"),
            };
            return format!("waits for {awaited}, which has its folder {volume} and {state}; {activate}{give_up}");
        }

        let mut unnamed = unnamed_of_slot(self.intent, self.name, slot.number)
            .into_iter()
            .flatten();
        // Under `move`, a slot waits only for the end of a move, and another policy would not free it.
        if stays(self.intent, &self.service.spec)
            && let Some((target, _)) = unnamed.find(|(_, unnamed)| unnamed.name == volume)
        {
            let name = self.name;
            // A flag alone would be missing from the next cluster that the stack's file is deployed to.
            let by_label = if rules.lists_all_remedies {
                ", add the label netd.volumes=move, or run"
            } else {
                ""
            };
            return format!(
                "waits for {awaited}, which has its unnamed volume at {target} and {state}; {remedy}; \
                 if that is only a cache{by_label}: netctl service update {name} --volumes move"
            );
        }
        format!("waits for {awaited}, which has its volume {volume} and {state}; {remedy}")
    }

    /// Like [`Self::explain_wait`], for files that only the record of replicas ties to the slot.
    fn explain_recorded_wait(&self, entry: &Entry<'_>, filter: Filter) -> String {
        let host = entry.hostname(self.intent);
        let obstacle = match filter {
            Filter::Outage(outage) => {
                return netd_gossip::outage::describe_wait(self.intent, entry.files.node, outage).to_string();
            }
            Filter::Health => format!("is down; {AWAIT_NODE}"),
            Filter::Availability => format!("is not active; to run it there: netctl node activate {}; ", Word(&host)),
            _ => format!("is excluded by {}; let it run there; or, ", self.check.describe(filter)),
        };

        let has = if entry.files.state == FilesState::Placed {
            "may have"
        } else {
            "has"
        };
        let source = &entry.files.source;
        let (kind, give_up) = if is_bind(source) {
            ("folder", WITHOUT_BIND)
        } else {
            ("volume", "to start without it")
        };
        let release = entry.release_command(self.intent);
        format!("waits for {host}, which {has} its {kind} {source} and {obstacle}{give_up}: {release}")
    }
}
