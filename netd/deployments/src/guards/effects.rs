//! Lists what a deployment does to the guards of its services, for its preview.

use std::collections::BTreeSet;

use model::{
    Intent, Name, PublishAddress,
    api::{GuardEffect, GuardPreview},
    https::routes_of,
    spec::PolicyMode,
};
use policy::coverage::Direction;

use crate::guards::{Guard, LostGuard, lost_guards, ports};

/// Returns the guards that go between two states, and then those that the `changed` services have in the second.
pub fn list(before: &Intent, after: &Intent, changed: &BTreeSet<&Name>) -> Vec<GuardPreview> {
    let mut previews = Vec::new();
    for loss in lost_guards(before, after) {
        let lifted = GuardPreview {
            guard: match &loss.successor {
                Some(successor) => format!("{loss}, for the traffic that passes to {successor}"),
                None => loss.to_string(),
            },
            effect: GuardEffect::Lifted,
        };
        if is_listed(&loss.guard, after) && !loss.is_partial && !previews.contains(&lifted) {
            previews.push(lifted);
        }
    }

    // A password belongs to its route, which may move to another service.
    let mut passwords = Vec::from_iter(changed.iter().flat_map(|name| guards_of(before, name)));
    passwords.retain(|guard| matches!(guard, Guard::Password { .. }));

    for &name in changed {
        let present = guards_of(before, name);
        for guard in guards_of(after, name) {
            previews.push(GuardPreview {
                effect: if present.contains(&guard) || passwords.contains(&guard) {
                    GuardEffect::Kept
                } else {
                    GuardEffect::Set
                },
                guard: LostGuard::of_service(name, guard).to_string(),
            });
        }
    }
    previews
}

/// Whether the guards of the service `name` differ between two states.
pub fn has_other_guards(before: &Intent, after: &Intent, name: &Name) -> bool {
    guards_of(before, name) != guards_of(after, name)
}

/// Whether the loss of `guard` is listed. Absences, such as a port that is not published, are not.
fn is_listed(guard: &Guard, after: &Intent) -> bool {
    match guard {
        // A new password of the same route is listed as set instead.
        Guard::Password {
            route,
            is_replaced: true,
            ..
        } => !after
            .services
            .values()
            .any(|service| routes_of(&service.spec).contains_key(route)),
        Guard::Password { .. }
        | Guard::AllowList(_)
        | Guard::RouteAllowList { .. }
        | Guard::BoundPort { .. }
        | Guard::Mode(..)
        | Guard::Egress(_) => true,
        _ => false,
    }
}

/// Returns the guards that are set for the service `name`, including the modes of policy that its networks give it.
fn guards_of(intent: &Intent, name: &Name) -> Vec<Guard> {
    let Some(spec) = intent.services.get(name).map(|service| &service.spec) else {
        return Vec::new();
    };

    let mut guards = Vec::new();
    if !spec.allow_from.is_empty() {
        guards.push(Guard::AllowList(spec.allow_from.clone()));
    }
    for bound in ports::places_of(spec) {
        if bound.range.on != PublishAddress::All {
            let mut opened = bound;
            opened.range.on = PublishAddress::All;
            guards.push(Guard::BoundPort { bound, opened });
        }
    }
    for (route, options) in routes_of(spec) {
        guards.extend(options.password.map(|secret| Guard::Password {
            route,
            secret,
            is_replaced: false,
        }));
    }
    for direction in [Direction::In, Direction::Out] {
        if direction.is_enforced(intent, spec) {
            guards.push(Guard::Mode(direction, PolicyMode::Enforce));
        }
    }
    guards.extend(spec.egress.clone().map(Guard::Egress));
    guards
}
