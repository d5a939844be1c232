//! Protects the guards that netctl's flags have given to a stack's service, when its file renames that service.
//!
//! The file does not have these guards, so its author has not removed them. But a rename is the removal of one service
//! and the creation of another.

use model::{
    ApiError, Code, Name, PortSpec, PublishAddress, ServiceSpec,
    data_sharing::Program,
    egress,
    https::{routes_from_labels, routes_of},
    spec::{PolicyMode, PortList},
};
use policy::coverage::Direction;

use crate::guards::{
    Guard, LostGuard,
    admission::GUARD_LOST,
    labels::{ALLOW_FROM, has_labelled_allow_list, has_labelled_egress, label_value},
    port_addresses,
    ports::{self, Place},
};

/// Refuses a deployment that removes the service `name` with such guards, and creates a successor without them.
///
/// If none of the `created` services looks like its successor, any of them may be one, so one must have the guards.
pub fn check_pruned(name: &Name, pruned: &ServiceSpec, created: &[&ServiceSpec]) -> Result<(), ApiError> {
    let lacked_by = |new: &&ServiceSpec| inherit_guards(pruned, &mut ServiceSpec::clone(new));
    let successors = created.iter().filter(|new| is_successor(pruned, new));
    let lacking = successors
        .map(lacked_by)
        .max_by_key(Vec::len)
        .or_else(|| created.iter().map(lacked_by).min_by_key(Vec::len))
        .unwrap_or_default();
    if lacking.is_empty() {
        return Ok(());
    }

    let message = format!(
        "if {name} is renamed, its successor would run without {}",
        describe_guards(name, lacking)
    );
    let hint = format!("set that with a label in the file, or first lift it from {name}");
    Err(ApiError::new(Code::Conflict, message, hint)
        .because(GUARD_LOST)
        .about("service", name))
}

/// Names guards of the service `name` for a message.
pub(crate) fn describe_guards(name: &Name, guards: Vec<Guard>) -> String {
    let names = guards
        .into_iter()
        .map(|guard| LostGuard::of_service(name, guard).to_string());
    Vec::from_iter(names).join(", and ")
}

/// Whether `new` takes a port or a route of `old`, or runs its program.
fn is_successor(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    takes_over(old, new) || runs_program_of(old, new)
}

pub(crate) fn runs_program_of(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    Program::of(new).survives_rename_as(&Program::of(old))
}

/// Whether `new` takes a port or a route of `old`.
pub(crate) fn takes_over(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let released = ports::places_of(old);
    let takes_port = ports::places_of(new)
        .iter()
        .any(|place| !ports::find_taken(&released, place).is_empty());
    let mut wanted = routes_of(new);
    wanted.extend(routes_from_labels(new).unwrap_or_default());
    let takes_route = routes_of(old).keys().any(|key| wanted.contains_key(key));
    takes_port || takes_route
}

/// Lists the allow list, the modes of policy and the way out that flags have given to `spec`. These are the guards
/// that a successor without ports and labels would inherit.
pub(crate) fn options_without_label(spec: &ServiceSpec) -> Vec<Guard> {
    inherit_guards(spec, &mut ServiceSpec::default())
}

/// Gives `new` each guard that a flag has given to `old`, and returns those guards.
///
/// As without a rename, only a new or changed label replaces such a guard.
pub(crate) fn inherit_guards(old: &ServiceSpec, new: &mut ServiceSpec) -> Vec<Guard> {
    let mut inherited = inherit_addresses(old, new);

    let list = &old.allow_from;
    let lacks_list = crate::guards::allow_list::is_widened(list, &new.allow_from);
    if lacks_list && !has_labelled_allow_list(old) && !has_new_label(old, new, ALLOW_FROM) {
        // A list without a label is from another predecessor, whose ports must stay closed too.
        new.allow_from = if has_labelled_allow_list(new) {
            list.clone()
        } else {
            crate::guards::allow_list::intersect(list, &new.allow_from)
        };
        inherited.push(Guard::AllowList(list.clone()));
    }

    for (direction, by_flag) in [(Direction::In, old.policy_in), (Direction::Out, old.policy_out)] {
        let lacks_mode =
            by_flag == Some(PolicyMode::Enforce) && direction.select(&policy::modes::of_service(new)) != by_flag;
        if lacks_mode && !has_new_label(old, new, direction.mode_label()) {
            match direction {
                Direction::In => new.policy_in = by_flag,
                Direction::Out => new.policy_out = by_flag,
            }
            inherited.push(Guard::Mode(direction, PolicyMode::Enforce));
        }
    }

    if let Some(way_out) = &old.egress
        && new.egress != old.egress
        && !has_labelled_egress(old)
        && !has_new_label(old, new, egress::LABEL)
    {
        new.egress = Some(way_out.clone());
        inherited.push(Guard::Egress(way_out.clone()));
    }
    inherited
}

pub(crate) fn has_new_label(old: &ServiceSpec, new: &ServiceSpec, key: &str) -> bool {
    label_value(new, key).is_some_and(|value| Some(value) != label_value(old, key))
}

/// Whether `new` opens all its ports on purpose, with an empty label. Any other value speaks only for its own ports.
pub(crate) fn declines_addresses(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let label = label_value(new, port_addresses::LABEL);
    has_new_label(old, new, port_addresses::LABEL)
        && label.is_some_and(|text| model::text::unquoted(text).trim().is_empty())
}

/// Binds each open port of `new` that has the number or the target of a bound port of `old`.
fn inherit_addresses(old: &ServiceSpec, new: &mut ServiceSpec) -> Vec<Guard> {
    let by_flag = port_addresses::bound_without_label(old);
    if by_flag.is_empty() || declines_addresses(old, new) {
        return Vec::new();
    }

    let mut inherited = Vec::new();
    let mut list = PortList::of(new);
    for port in std::mem::take(&mut list.ports) {
        let is_newly_open = port.on == PublishAddress::All && !old.publish.contains(&port);
        let predecessors = Vec::from_iter(by_flag.iter().filter(|bound| {
            let is_same = bound.target == port.target || (!port.is_auto() && bound.published == port.published);
            is_newly_open && bound.proto == port.proto && is_same
        }));
        if predecessors.is_empty() {
            list.ports.push(port);
        }
        for bound in predecessors {
            let narrowed = PortSpec { on: bound.on, ..port };
            if !list.ports.contains(&narrowed) {
                list.ports.push(narrowed);
                inherited.push(Guard::BoundPort {
                    bound: Place::of_port(bound),
                    opened: Place::of_port(&port),
                });
            }
        }
    }
    list.store(new);
    inherited
}
