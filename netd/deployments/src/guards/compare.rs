//! Compares two states of the cluster, and names the guards that the second one lacks.

use std::collections::BTreeSet;

use model::{
    Intent, Name, PublishAddress, ServiceSpec,
    api::GuardOwner,
    https::{has_routes, routes_of, table::routes_without_password},
    intent::Service,
    link_local,
    spec::PolicyMode,
};
use policy::coverage::{self, Direction};

use crate::guards::{Guard, LostGuard, allow_list, ports, routes};

/// Names each guard that `before` has and `after` lacks.
///
/// Its cost follows the number of services that differ, unless their routes or the labels of policy's rules do.
pub fn lost_guards(before: &Intent, after: &Intent) -> Vec<LostGuard> {
    let absent = ServiceSpec::default();
    let mut losses = Vec::new();
    let mut changes = Vec::new();
    for (name, old, new) in before.services.diff(&after.services) {
        let change = ServiceChange {
            name,
            old: old.map_or(&absent, |service| &service.spec),
            new: new.map_or(&absent, |service| &service.spec),
        };
        if old.is_some() && new.is_some() && change.old != change.new {
            let guards = lost_options(&change).into_iter().chain(lost_policy(after, &change));
            losses.extend(guards.map(|guard| LostGuard::of_service(name, guard)));
        }
        changes.push(change);
    }

    losses.extend(lost_at_ports(&changes));
    if changes.iter().any(ServiceChange::concerns_routes) {
        losses.extend(routes::find_losses(before, after));
    }
    losses.extend(lost_network_modes(before, after));
    losses.extend(lost_settings(before, after));

    // Several ports or requests can show the same loss.
    let mut distinct = Vec::new();
    for loss in losses {
        let may_repeat = loss.successor.is_some() || loss.guard.route().is_some();
        if !may_repeat || !distinct.contains(&loss) {
            distinct.push(loss);
        }
    }
    distinct
}

/// Names each guard that `after` has and `before` lacks, as the loss that a return to `before` would be. So the
/// `successor` of such a guard is the service that had its port or route before.
pub fn added_guards(before: &Intent, after: &Intent) -> Vec<LostGuard> {
    lost_guards(after, before)
}

/// Whether `loss` is only a port that passes between services, and was as open in `before`. Any guard that its former
/// holder had there is a loss of its own.
pub fn is_moved_port(before: &Intent, loss: &LostGuard) -> bool {
    let specs = before.services.values().map(|service| &service.spec);
    matches!(loss.guard, Guard::ClosedPort(place) if ports::is_covered(place, specs))
}

/// Returns `intent` as it would be if the service `name` had `spec`. Only its guards are meaningful.
pub fn with_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Intent {
    let mut service = Service {
        // Of two equal claims to a route, that of the older service wins.
        index: intent.services.get(name).map_or(u32::MAX, |stored| stored.index),
        spec: spec.clone(),
        ..Service::default()
    };
    if service.spec.networks.is_empty() {
        service.spec.networks.extend("default".parse::<Name>());
    }

    let mut next = intent.clone();
    next.services.insert(name.clone(), service);
    next
}

/// Builds a state that has only these services, for a client that cannot read the cluster's own.
pub fn intent_of<'a>(services: impl IntoIterator<Item = (&'a Name, &'a ServiceSpec)>) -> Intent {
    let services = services.into_iter();
    services.fold(Intent::default(), |intent, (name, spec)| {
        with_service(&intent, name, spec)
    })
}

/// A service in two states. Where it does not exist, it has the default specification.
struct ServiceChange<'a> {
    name: &'a Name,
    old: &'a ServiceSpec,
    new: &'a ServiceSpec,
}

impl ServiceChange<'_> {
    fn concerns_routes(&self) -> bool {
        let changes_list = self.old.allow_from != self.new.allow_from;
        routes_of(self.old) != routes_of(self.new)
            || routes_without_password(self.old) != routes_without_password(self.new)
            || (changes_list && has_routes(self.new))
    }
}

fn lost_options(&ServiceChange { old, new, .. }: &ServiceChange<'_>) -> Vec<Guard> {
    let mut guards = Vec::new();
    if allow_list::is_widened(&old.allow_from, &new.allow_from) {
        guards.push(Guard::AllowList(old.allow_from.clone()));
    }
    if old.egress != new.egress {
        guards.extend(old.egress.clone().map(Guard::Egress));
    }

    let [was_open, is_open] = [old, new].map(|spec| BTreeSet::from_iter(link_local::opened(spec)));
    guards.extend(is_open.difference(&was_open).copied().map(Guard::ClosedLinkLocal));

    for (option, was_on, is_on) in [
        ("gateway", old.gateway, new.gateway),
        ("read-metrics", old.read_metrics, new.read_metrics),
        ("attachable", old.attachable, new.attachable),
    ] {
        if is_on && !was_on {
            guards.push(Guard::DisabledOption(option));
        }
    }
    guards
}

/// Compares a service's own policy. Both sides get the networks' modes of `intent`, which are guards of their own.
fn lost_policy(intent: &Intent, &ServiceChange { name, old, new }: &ServiceChange<'_>) -> Vec<Guard> {
    let mut guards = Vec::new();
    for direction in Direction::BOTH {
        let lowered = new.networks.iter().filter_map(|network| {
            let old_mode = if old.networks.contains(network) {
                direction.mode_on(intent, old, network)
            } else {
                direction.weakest_mode(intent, old)
            };
            (direction.mode_on(intent, new, network) < old_mode).then_some(old_mode)
        });
        guards.extend(lowered.max().map(|mode| Guard::Mode(direction, mode)));

        // The rules that come with the start of enforcement allow only what has passed anyway.
        let starts_enforcing = direction.is_enforced(intent, new) && !direction.is_enforced(intent, old);
        if !starts_enforcing {
            let added = coverage::added_label_rules(intent, name, direction, old, new);
            guards.extend(added.into_iter().map(Guard::AbsentRule));
        }
    }

    for (key, value) in coverage::added_selecting_labels(intent, old, new) {
        guards.push(Guard::AbsentLabel(format!("{key}={value}")));
    }
    guards
}

/// Finds the ports that open, and those that pass from one service to another without their guards.
fn lost_at_ports(changes: &[ServiceChange<'_>]) -> Vec<LostGuard> {
    let mut releases = Vec::new();
    for change in changes {
        let released = ports::places_beyond(change.old, change.new);
        if !released.is_empty() {
            releases.push((change, released));
        }
    }

    let mut losses = Vec::new();
    for taker in changes {
        let own_places = ports::places_of(taker.old);
        for opened in ports::places_beyond(taker.new, taker.old) {
            losses.push(LostGuard::of_service(taker.name, guard_against(opened, &own_places)));

            for (holder, released) in releases.iter().filter(|(holder, _)| holder.name != taker.name) {
                let guards = lost_in_handover(holder.old, taker.new, released, opened);
                losses.extend(guards.into_iter().map(|guard| LostGuard {
                    successor: Some(taker.name.clone()),
                    ..LostGuard::of_service(holder.name, guard)
                }));
            }
        }
    }
    losses
}

/// Names the guard that a service loses if it begins to answer at `opened`, and has answered at `before` so far.
fn guard_against(opened: ports::Place, before: &[ports::Place]) -> Guard {
    match before.iter().find(|place| place.shares_number_with(&opened)) {
        Some(&bound) => Guard::BoundPort { bound, opened },
        None => Guard::ClosedPort(opened),
    }
}

/// Lists the guards that `holder` had on its `released` ports, and that `taker` lacks where it has `opened` them.
fn lost_in_handover(
    holder: &ServiceSpec,
    taker: &ServiceSpec,
    released: &[ports::Place],
    opened: ports::Place,
) -> Vec<Guard> {
    let mut guards = Vec::new();
    for bound in ports::find_taken(released, &opened) {
        if bound.range.on != PublishAddress::All && opened.range.on == PublishAddress::All {
            guards.push(Guard::BoundPort { bound, opened });
        }
        if allow_list::is_widened(&holder.allow_from, &taker.allow_from) {
            guards.push(Guard::AllowList(holder.allow_from.clone()));
        }
    }
    guards
}

fn lost_network_modes(before: &Intent, after: &Intent) -> Vec<LostGuard> {
    let mut losses = Vec::new();
    let changed = before.fields.networks.diff(&after.fields.networks);
    for (name, ..) in changed.filter(|(name, ..)| after.networks.contains_key(*name)) {
        for direction in Direction::BOTH {
            let [old, new] = [before, after].map(|intent| {
                let modes = policy::modes::of_network(intent, name);
                direction.select(&modes).unwrap_or(PolicyMode::Off)
            });
            if new < old {
                losses.push(LostGuard::new(
                    GuardOwner::Network(name.clone()),
                    Guard::Mode(direction, old),
                ));
            }
        }
    }
    losses
}

fn lost_settings(before: &Intent, after: &Intent) -> Vec<LostGuard> {
    let old = &before.fields.cluster;
    let new = &after.fields.cluster;

    let mut losses = Vec::new();
    for range in &new.trusted_proxies {
        if !old.trusted_proxies.iter().any(|trusted| trusted.contains(range)) {
            let owner = GuardOwner::Setting("trusted-proxies".into());
            losses.push(LostGuard::new(owner, Guard::UntrustedProxy(*range)));
        }
    }
    for rule in coverage::added_typed_rules(before, after) {
        losses.push(LostGuard::new(
            GuardOwner::Rule(rule.to_string()),
            Guard::AbsentRule(rule),
        ));
    }
    losses
}
