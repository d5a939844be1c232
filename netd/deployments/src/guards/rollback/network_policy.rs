//! Keeps the stricter modes of policy through a rollback, and only the rules of both specifications.

use model::{Intent, Name, ServiceSpec, spec::PolicyMode};
use policy::coverage::{self, Direction};

use crate::guards::labels::{label_value, set_label};

pub(super) fn keep_guards(intent: &Intent, name: &Name, restored: &mut ServiceSpec, failed: &ServiceSpec) {
    let failed = on_networks(intent, failed, &restored.networks);
    for direction in Direction::BOTH {
        keep_rules(intent, name, direction, restored, &failed);
        keep_mode(intent, direction, restored, &failed);
    }
    for (key, _) in coverage::added_selecting_labels(intent, &failed, restored) {
        set_label(restored, &key, None);
    }
}

fn keep_rules(intent: &Intent, name: &Name, direction: Direction, restored: &mut ServiceSpec, failed: &ServiceSpec) {
    let key = direction.rule_label();
    // A specification that does not enforce admits everything, whichever rules it has.
    match (
        direction.is_enforced(intent, restored),
        direction.is_enforced(intent, failed),
    ) {
        (true, false) => {}
        (false, true) => set_label(restored, key, label_value(failed, key)),
        _ if coverage::added_label_rules(intent, name, direction, failed, restored).is_empty() => {}
        _ => {
            let common = coverage::common_label_entries(intent, name, direction, restored, failed);
            set_label(restored, key, Some(&common));
        }
    }
}

fn keep_mode(intent: &Intent, direction: Direction, restored: &mut ServiceSpec, failed: &ServiceSpec) {
    let modes = Vec::from_iter(restored.networks.iter().map(|network| {
        (
            direction.mode_on(intent, restored, network),
            direction.mode_on(intent, failed, network),
        )
    }));
    if modes.iter().all(|(previous, newer)| previous >= newer) {
        return;
    }

    let key = direction.mode_label();
    let field = if modes.iter().all(|(previous, newer)| newer >= previous) {
        set_label(restored, key, label_value(failed, key));
        match direction {
            Direction::In => failed.policy_in,
            Direction::Out => failed.policy_out,
        }
    } else {
        // Each is stricter on some network, and a service has only one mode for all of them.
        modes.iter().map(|(previous, newer)| *previous.max(newer)).max()
    };
    set_mode(restored, direction, field);
}

/// Moves `spec` to these networks. A stricter mode that it had from its own networks becomes its own.
fn on_networks(intent: &Intent, spec: &ServiceSpec, networks: &[Name]) -> ServiceSpec {
    let mut moved = spec.clone();
    moved.networks = networks.to_vec();
    for direction in Direction::BOTH {
        let mode = direction.weakest_mode(intent, spec);
        if direction.weakest_mode(intent, &moved) < mode {
            set_mode(&mut moved, direction, Some(mode));
        }
    }
    moved
}

fn set_mode(spec: &mut ServiceSpec, direction: Direction, mode: Option<PolicyMode>) {
    match direction {
        Direction::In => spec.policy_in = mode,
        Direction::Out => spec.policy_out = mode,
    }
}
