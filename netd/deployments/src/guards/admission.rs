//! Decides whether a request may lose the guards that it would lose.
//!
//! A request that changes or removes a service speaks for that service's guards, so they may go, with a warning. It
//! does not speak for another service's. If it takes a port or a route from one, losing the guard is a *side effect*.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Intent, Name, PublishAddress, STACK_LABEL, ServiceSpec, format,
    https::{RouteKey, remove_route, routes_from_labels, routes_of, set_route, table::exempt_present_paths},
};

use crate::guards::{Guard, LostGuard, allow_list, labels, lost_guards, port_addresses, with_service};

/// The `reason` of the error that refuses a side effect.
pub const GUARD_LOST: &str = "guard_lost";

/// What to do if a request would lose a guard as a side effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SideEffects {
    Refuse,
    /// The request is part of a stack's deployment, whose file decides about the guards that its labels have set.
    LeaveToStackFile,
    /// The client insists.
    Accept,
}

/// Admits `spec` as the next specification of the service `name`, and returns the warnings for the client.
pub fn admit_service(
    intent: &Intent,
    name: &Name,
    spec: &ServiceSpec,
    side_effects: SideEffects,
) -> Result<Vec<String>, ApiError> {
    let next = with_completed_moves(intent, name, spec);
    let losses = lost_guards(intent, &next);
    if side_effects != SideEffects::Accept {
        refuse_side_effects(intent, &next, &BTreeSet::from([name]), &losses, side_effects)?;
    }
    let mut warnings = warn_of_surprises(&next, &losses);
    warnings.extend(spec_of(intent, name).and_then(|stored| warn_of_replaced_port(stored, spec, &losses)));
    warnings.extend(warn_of_open_paths(intent, &next, spec));
    Ok(warnings)
}

/// Names the paths that the change leaves open below a guarded route, because paths inherit only once the upgrade is finished.
fn warn_of_open_paths(before: &Intent, after: &Intent, spec: &ServiceSpec) -> Vec<String> {
    if format::is_finished(&before.fields.cluster) || routes_of(spec).is_empty() {
        return Vec::new();
    }

    let open_paths = |intent: &Intent| {
        let mut upgraded = format::as_finished(intent);
        exempt_present_paths(&mut upgraded);
        let fields = &upgraded.fields.cluster;
        let paths = fields
            .paths_without_password
            .keys()
            .chain(fields.paths_without_allow_list.keys());
        BTreeSet::from_iter(paths.cloned())
    };
    let describe = |path| {
        format!(
            "{path} lacks the password or allow list of the route above it, since the cluster's upgrade is not finished; give it its own"
        )
    };
    open_paths(after)
        .difference(&open_paths(before))
        .map(describe)
        .collect()
}

/// Returns the warnings for the removal of a service, whose requests a wider route of another service may then get.
pub fn admit_removal(intent: &Intent, name: &Name) -> Vec<String> {
    let mut next = intent.clone();
    next.services.remove(name);
    warn_of_surprises(&next, &lost_guards(intent, &next))
}

/// Returns a warning for each guard that an explicit rollback to `previous` lifts.
pub fn admit_rollback(intent: &Intent, name: &Name, previous: &ServiceSpec) -> Vec<String> {
    // If the service was changed during an update, `previous` may lack a route of its labels. The next change adds it.
    let mut restored = previous.clone();
    for (key, route) in routes_from_labels(previous).unwrap_or_default() {
        if !routes_of(previous).contains_key(&key) {
            set_route(&mut restored, &key, route);
        }
    }

    let mut losses = lost_guards(intent, &with_service(intent, name, previous));
    for loss in lost_guards(intent, &with_service(intent, name, &restored)) {
        if !losses.contains(&loss) {
            losses.push(loss);
        }
    }
    losses
        .iter()
        .map(|loss| format!("this rollback undoes {loss}"))
        .collect()
}

/// Refuses a deployment that would lose a guard as a side effect. It stores `written`, and removes `removed`.
///
/// The leader gets a deployment as single requests. It can refuse a renamed service only after the old one is removed.
/// So the preview of a deployment applies the same rule to all of it, before its first change.
pub fn admit_deployment<'a>(
    intent: &Intent,
    written: &[(&Name, &ServiceSpec)],
    removed: impl IntoIterator<Item = &'a Name>,
) -> Result<(), ApiError> {
    let mut next = intent.clone();
    for name in removed {
        next.services.remove(name);
    }
    for (name, spec) in written {
        next = with_service(&next, name, spec);
    }

    let names = written.iter().map(|(name, _)| *name).collect();
    refuse_side_effects(
        intent,
        &next,
        &names,
        &lost_guards(intent, &next),
        SideEffects::LeaveToStackFile,
    )
}

/// Returns the state in which the service has `spec`, and the others have given up the routes that it adds.
///
/// A route moves in two requests, and its guard would go with the second. But only the first can still be refused
/// without leaving the move half done.
fn with_completed_moves(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Intent {
    let mut next = with_service(intent, name, spec);
    let stored = spec_of(intent, name).map(routes_of).unwrap_or_default();
    let mut added = routes_of(spec);
    added.retain(|key, _| !stored.contains_key(key));
    if added.is_empty() {
        return next;
    }

    for (holder, service) in &intent.services {
        for key in routes_of(&service.spec).keys().filter(|key| added.contains_key(key)) {
            if let Some(holder) = next.services.get_mut(holder) {
                remove_route(&mut holder.spec, key);
            }
        }
    }
    next
}

fn spec_of<'a>(intent: &'a Intent, name: &Name) -> Option<&'a ServiceSpec> {
    intent.services.get(name).map(|service| &service.spec)
}

fn refuse_side_effects(
    before: &Intent,
    after: &Intent,
    written: &BTreeSet<&Name>,
    losses: &[LostGuard],
    side_effects: SideEffects,
) -> Result<(), ApiError> {
    let mut refusals = Vec::new();
    for loss in losses {
        if let (Some(holder), Some(successor)) = (loss.service(), &loss.successor)
            && let (Some(holder_before), Some(successor_spec)) = (spec_of(before, holder), spec_of(after, successor))
        {
            let handover = Handover {
                holder_before,
                holder_after: spec_of(after, holder),
                successor_before: spec_of(before, successor),
                successor: successor_spec,
                writes_successor: written.contains(successor),
            };
            let is_in_file =
                side_effects == SideEffects::LeaveToStackFile && handover.is_decided_by_stack_file(&loss.guard);
            if handover.is_side_effect(loss) && !is_in_file {
                refusals.push((loss, holder, successor));
            }
        }
    }

    let Some((_, first_holder, _)) = refusals.first() else {
        return Ok(());
    };
    let mut messages = Vec::new();
    let mut hints = Vec::new();
    for (loss, holder, successor) in &refusals {
        messages.push(format!("{successor} would take over from {holder} without {loss}"));
        hints.push(advise(&loss.guard, holder, successor));
    }
    hints.dedup();
    let error = ApiError::new(Code::Conflict, messages.join("; "), hints.join("\n"));
    Err(error.because(GUARD_LOST).about("service", first_holder))
}

/// Two services, of which the successor gets traffic that the holder has guarded.
struct Handover<'a> {
    holder_before: &'a ServiceSpec,
    /// `None` if the holder is removed.
    holder_after: Option<&'a ServiceSpec>,
    /// `None` if the successor is new.
    successor_before: Option<&'a ServiceSpec>,
    successor: &'a ServiceSpec,
    /// Whether the request stores the successor.
    writes_successor: bool,
}

impl Handover<'_> {
    fn is_side_effect(&self, loss: &LostGuard) -> bool {
        // A request that names a path of its own says itself who gets in there.
        if loss.is_partial || self.names_replacement(&loss.guard) {
            return false;
        }
        let Some(route) = loss.guard.route() else {
            return true;
        };

        // Otherwise the request only removes a route, and that route's guards with it.
        let wanted = routes_of(self.successor);
        let takes_a_route = routes_of(self.holder_before).keys().any(|key| wanted.contains_key(key));
        self.holder_keeps(route) || (self.writes_successor && takes_a_route)
    }

    fn holder_keeps(&self, route: &RouteKey) -> bool {
        self.holder_after
            .is_some_and(|spec| routes_of(spec).contains_key(route))
    }

    /// Whether the user has chosen another password or list in place of `guard`.
    fn names_replacement(&self, guard: &Guard) -> bool {
        match guard {
            // While both services have the route, an unrelated change must not revive the other one's password.
            Guard::Password {
                route,
                is_replaced: true,
                ..
            } => {
                let password_in = |spec| routes_of(spec).remove(route)?.password;
                !self.holder_keeps(route) || self.successor_before.and_then(password_in) != password_in(self.successor)
            }
            // While both services have the route, a change of one list does not speak for the other.
            Guard::RouteAllowList { route, .. } if self.holder_keeps(route) => false,
            Guard::AllowList(_) | Guard::RouteAllowList { .. } => {
                let list = &self.successor.allow_from;
                !list.is_empty() && self.successor_before.is_none_or(|stored| stored.allow_from != *list)
            }
            _ => false,
        }
    }

    /// Whether a label has set the guard, and the same stack's file describes the successor. That file then says who
    /// gets in, and its author has left the label out.
    fn is_decided_by_stack_file(&self, guard: &Guard) -> bool {
        let stack = self.holder_before.labels.get(STACK_LABEL);
        if stack.is_none() || stack != self.successor.labels.get(STACK_LABEL) {
            return false;
        }
        if let Some(route) = guard.route() {
            let labelled = routes_from_labels(self.successor).unwrap_or_default();
            let is_published_by_hand = routes_of(self.successor).contains_key(route) && !labelled.contains_key(route);
            if is_published_by_hand || !labelled.keys().any(|key| key.covers(&route.name, &route.path)) {
                return false;
            }
        }

        match guard {
            Guard::AllowList(_) | Guard::RouteAllowList { .. } => labels::has_labelled_allow_list(self.holder_before),
            Guard::Password { route, secret, .. } => {
                let labelled = routes_from_labels(self.holder_before).unwrap_or_default();
                labelled
                    .get(route)
                    .is_some_and(|labelled| labelled.password.as_ref() == Some(secret))
            }
            Guard::BoundPort { bound, .. } => {
                let by_flag = port_addresses::bound_without_label(self.holder_before);
                !by_flag.iter().any(|port| bound.range.has(port.proto, port.published))
            }
            _ => false,
        }
    }
}

/// Says how the successor gets a guard.
fn advise(guard: &Guard, holder: &Name, successor: &Name) -> String {
    match guard {
        Guard::AllowList(list) | Guard::RouteAllowList { list, .. } => format!(
            "give {successor} the list {} with --allow-from or the label {}, or first widen that of {holder}",
            allow_list::format(list),
            labels::ALLOW_FROM
        ),
        Guard::Password { route, secret, .. } => format!(
            "give {successor} that route with --password-secret {secret} or the label \
             netd.https.password.{route}={secret}, or first unpublish it"
        ),
        _ => format!(
            "bind the port of {successor} with the label {}, or first unpublish that of {holder}",
            port_addresses::LABEL
        ),
    }
}

/// Warns of the guards that go altogether. Whoever publishes a port or extends a list needs no warning of that.
fn warn_of_surprises(next: &Intent, losses: &[LostGuard]) -> Vec<String> {
    let mut warnings = Vec::new();
    for loss in losses.iter().filter(|loss| !loss.is_partial) {
        let spec = loss.service().and_then(|name| spec_of(next, name));
        let consequence = match (&loss.guard, &loss.successor) {
            (Guard::Password { is_replaced: true, .. }, _) => continue,
            (_, Some(successor)) => format!(", since {successor} gets that traffic"),
            (Guard::AllowList(_), _) if spec.is_some_and(|spec| spec.allow_from.is_empty()) => {
                ", so every client is admitted".to_owned()
            }
            (Guard::BoundPort { bound, opened }, _) if bound.range.on != opened.range.on => match opened.range.on {
                PublishAddress::All => format!(", so {opened} is now open on all addresses"),
                _ => continue,
            },
            (Guard::Egress(_), _) if spec.is_some_and(|spec| spec.egress.is_none()) => String::new(),
            (Guard::Password { .. } | Guard::Mode(..), _) => String::new(),
            _ => continue,
        };
        warnings.push(format!("this change lifts {loss}{consequence}"));
    }
    warnings
}

/// Warns if a change removes a bound port and adds an open one. That may be the same port with other numbers.
fn warn_of_replaced_port(stored: &ServiceSpec, spec: &ServiceSpec, losses: &[LostGuard]) -> Option<String> {
    let opened = losses.iter().find_map(|loss| match loss.guard {
        Guard::ClosedPort(place) if place.range.on == PublishAddress::All => Some(place),
        _ => None,
    })?;
    let removed = crate::guards::ports::places_beyond(stored, spec);
    let bound = removed.iter().find(|place| place.range.on != PublishAddress::All)?;
    Some(format!(
        "this change removes the bound port {bound}, and opens {opened} on all addresses"
    ))
}
