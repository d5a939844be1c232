//! Protects the guards that netctl's flags have given to a stack's service, when its file renames that service.
//!
//! The file does not have these guards, so its author has not removed them. But a rename is the removal of one service
//! and the creation of another.

use model::{
    ApiError, Code, Name, PortSpec, PublishAddress, ServiceSpec, egress,
    https::{routes_from_labels, routes_of},
    spec::{PolicyMode, PortList},
};
use policy::coverage::Direction;

use crate::{
    Guard, LostGuard,
    admission::GUARD_LOST,
    labels::{has_labelled_allow_list, label_value},
    port_addresses,
    ports::{self, Place},
};

/// Refuses a deployment that removes the service `name` with such guards, unless one of the `created` services has
/// guards of the same kinds.
pub fn check_pruned(name: &Name, pruned: &ServiceSpec, created: &[&ServiceSpec]) -> Result<(), ApiError> {
    let lacking = created
        .iter()
        .map(|new| inherit_guards(pruned, &mut ServiceSpec::clone(new)));
    let fewest = lacking.min_by_key(Vec::len).unwrap_or_default();
    if fewest.is_empty() {
        return Ok(());
    }

    let guards = Vec::from_iter(
        fewest
            .into_iter()
            .map(|guard| LostGuard::of_service(name, guard).to_string()),
    );
    let message = format!(
        "if {name} is renamed, its successor would run without {}",
        guards.join(", and ")
    );
    let hint = format!("set that with a label in the file, or first run: netctl service rm {name}");
    Err(ApiError::new(Code::Conflict, message, hint)
        .because(GUARD_LOST)
        .about("service", name))
}

/// Whether `new` takes a port or a route of `old`.
pub fn takes_over(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let released = ports::places_of(old);
    let takes_port = ports::places_of(new)
        .iter()
        .any(|place| !ports::find_taken(&released, place).is_empty());
    let wanted = routes_from_labels(new).unwrap_or_default();
    takes_port || routes_of(old).keys().any(|key| wanted.contains_key(key))
}

/// Gives `new` each guard that a flag has given to `old`, unless it has its own of that kind. Returns those guards.
pub fn inherit_guards(old: &ServiceSpec, new: &mut ServiceSpec) -> Vec<Guard> {
    let mut inherited = inherit_addresses(old, new);

    let list = &old.traffic.allow_from;
    let has_own_list = !new.traffic.allow_from.is_empty() || has_labelled_allow_list(new);
    if !list.is_empty() && !has_labelled_allow_list(old) && !has_own_list {
        new.traffic.allow_from.clone_from(list);
        inherited.push(Guard::AllowList(list.clone()));
    }

    let own_modes = policy::modes::of_service(new);
    for (direction, by_flag, field) in [
        (Direction::In, old.fields.policy_in, &mut new.fields.policy_in),
        (Direction::Out, old.fields.policy_out, &mut new.fields.policy_out),
    ] {
        if by_flag == Some(PolicyMode::Enforce) && direction.select(&own_modes).is_none() {
            *field = by_flag;
            inherited.push(Guard::Mode(direction, PolicyMode::Enforce));
        }
    }

    let is_in_file = label_value(old, egress::LABEL).is_some() || label_value(new, egress::LABEL).is_some();
    if !is_in_file && new.fields.egress.is_none() {
        new.fields.egress.clone_from(&old.fields.egress);
        inherited.extend(old.fields.egress.clone().map(Guard::Egress));
    }
    inherited
}

/// Binds each open port of `new` that has the number or the target of a bound port of `old`.
fn inherit_addresses(old: &ServiceSpec, new: &mut ServiceSpec) -> Vec<Guard> {
    let by_flag = port_addresses::bound_without_label(old);
    if by_flag.is_empty() || new.labels.contains_key(port_addresses::LABEL) {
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
