//! Validates a service's placement rules before the state machine stores them.
//!
//! Constraints and spread keys must parse, and the relations to other services (`near`, `apart` and `after`) must not
//! contradict each other. Whether any node satisfies the rules is not checked: the service may wait for one.

use std::collections::BTreeSet;

use model::{
    Name,
    limits::{MAX_CONSTRAINTS, MAX_SPREAD_LABELS},
    spec::PlacementSpec,
};

use super::{CommandRefusal, State};
use crate::placement::constraint::{BadExpr, Constraint, ENGINE_LABELS, NodeAttribute, unknown_key};

impl From<BadExpr> for CommandRefusal {
    fn from(e: BadExpr) -> CommandRefusal {
        CommandRefusal::invalid(e.message, e.hint)
    }
}

impl State {
    pub(super) fn check_placement(&self, name: &Name, spec: &PlacementSpec) -> Result<(), CommandRefusal> {
        let list_lengths = [&spec.near, &spec.apart, &spec.after].map(Vec::len);
        if spec.constraints.len() > MAX_CONSTRAINTS || list_lengths.iter().any(|count| *count > MAX_CONSTRAINTS) {
            return Err(CommandRefusal::invalid(
                format!(
                    "a service may have {MAX_CONSTRAINTS} constraints at most, and as many of --near, --apart, --after"
                ),
                "fewer of them; one regular expression can stand for many values",
            ));
        }
        for text in &spec.constraints {
            Constraint::parse(text)?;
        }

        if spec.spread.len() > MAX_SPREAD_LABELS {
            return Err(CommandRefusal::invalid(
                format!("tasks can be spread over {MAX_SPREAD_LABELS} labels at most"),
                "fewer --spread",
            ));
        }
        for key in &spec.spread {
            NodeAttribute::parse(key)?;
        }

        // Old logs hold refusals of engine labels, and must replay alike. Once the cluster allows them, they are
        // rewritten before this check (see `extended_syntax`).
        let mut keys = spec
            .constraints
            .iter()
            .chain(&spec.spread)
            .map(|text| text.trim_start());
        if let Some(text) = keys.find(|text| text.starts_with(ENGINE_LABELS)) {
            let key = text.split(['=', '!']).next().unwrap_or(text);
            return Err(unknown_key(key.trim()).into());
        }

        if spec.max_per_node == Some(0) {
            return Err(CommandRefusal::invalid(
                "the limit of tasks per node must be at least 1",
                "--max-per-node 1",
            ));
        }

        self.check_relations(name, spec)
    }

    /// Refuses relations to other services that could never be satisfied.
    fn check_relations(&self, name: &Name, spec: &PlacementSpec) -> Result<(), CommandRefusal> {
        for (flag, names) in [("near", &spec.near), ("after", &spec.after)] {
            if names.contains(name) {
                return Err(CommandRefusal::invalid(
                    format!("{name} cannot be {flag} itself: its first task would never be placed"),
                    format!("--{flag} with another service"),
                ));
            }
        }
        if let Some(apart) = spec.near.iter().find(|other| spec.apart.contains(other)) {
            return Err(CommandRefusal::invalid(
                format!("{name} cannot be both near {apart} and apart from it"),
                "--near or --apart",
            ));
        }
        self.check_no_cycle(name, spec)
    }

    /// Refuses a cycle of services that wait for each other.
    fn check_no_cycle(&self, name: &Name, spec: &PlacementSpec) -> Result<(), CommandRefusal> {
        let mut visited = BTreeSet::new();
        let mut stack: Vec<&Name> = spec.after.iter().collect();
        while let Some(dependency) = stack.pop() {
            if dependency == name {
                let direct = spec.after.iter().map(Name::to_string).collect::<Vec<_>>().join(", ");
                return Err(CommandRefusal::invalid(
                    format!("{name} would be after {direct}, and that after {name}: neither would ever be placed"),
                    "one of them without --after",
                ));
            }
            if visited.insert(dependency)
                && let Some(service) = self.intent.services.get(dependency)
            {
                stack.extend(&service.spec.placement.after);
            }
        }
        Ok(())
    }
}
