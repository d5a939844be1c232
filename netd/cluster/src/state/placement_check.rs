//! Validates a service's placement rules.

use std::collections::BTreeSet;

use model::{Name, spec::PlacementSpec};

use super::{CommandRefusal, State};
use crate::placement::constraint::{BadExpr, Constraint, ENGINE_LABELS, NodeAttribute, unknown_key};

/// Per service. Also limits the services in `near`, `apart` and `after`.
const MAX_CONSTRAINTS: usize = 64;
/// Most labels to spread over.
const MAX_SPREAD: usize = 8;

impl From<BadExpr> for CommandRefusal {
    fn from(e: BadExpr) -> CommandRefusal {
        CommandRefusal::invalid(e.message, e.hint)
    }
}

impl State {
    pub(super) fn check_placement(&self, name: &Name, spec: &PlacementSpec) -> Result<(), CommandRefusal> {
        let lists = [&spec.near, &spec.apart, &spec.after].map(Vec::len);
        if spec.constraints.len() > MAX_CONSTRAINTS || lists.iter().any(|n| *n > MAX_CONSTRAINTS) {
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
        if spec.spread.len() > MAX_SPREAD {
            return Err(CommandRefusal::invalid(
                format!("tasks can be spread over {MAX_SPREAD} labels at most"),
                "fewer --spread",
            ));
        }
        for key in &spec.spread {
            NodeAttribute::parse(key)?;
        }
        // With the extended syntax, these keys do not get here.
        let mut keys = spec
            .constraints
            .iter()
            .chain(&spec.spread)
            .map(|text| text.trim_start());
        if let Some(text) = keys.find(|text| text.starts_with(ENGINE_LABELS)) {
            return Err(unknown_key(text.split(['=', '!']).next().unwrap_or(text).trim()).into());
        }
        if spec.max_per_node == Some(0) {
            return Err(CommandRefusal::invalid(
                "the limit of tasks per node must be at least 1",
                "--max-per-node 1",
            ));
        }
        for (flag, names) in [("near", &spec.near), ("after", &spec.after)] {
            if names.contains(name) {
                return Err(CommandRefusal::invalid(
                    format!("{name} cannot be {flag} itself: its first task would never be placed"),
                    format!("--{flag} with another service"),
                ));
            }
        }
        if let Some(apart) = spec.near.iter().find(|n| spec.apart.contains(n)) {
            return Err(CommandRefusal::invalid(
                format!("{name} cannot be both near {apart} and apart from it"),
                "--near or --apart",
            ));
        }
        self.no_circle(name, spec)
    }

    /// Refuses a cycle of services that wait for each other.
    fn no_circle(&self, name: &Name, spec: &PlacementSpec) -> Result<(), CommandRefusal> {
        let mut seen = BTreeSet::new();
        let mut next: Vec<&Name> = spec.after.iter().collect();
        while let Some(one) = next.pop() {
            if one == name {
                let first = spec.after.iter().map(Name::to_string).collect::<Vec<_>>().join(", ");
                return Err(CommandRefusal::invalid(
                    format!("{name} would be after {first}, and that after {name}: neither would ever be placed"),
                    "one of them without --after",
                ));
            }
            if seen.insert(one)
                && let Some(s) = self.intent.services.get(one)
            {
                next.extend(&s.spec.placement.after);
            }
        }
        Ok(())
    }
}
