//! Finds settings of a service that Swarm accepts silently, although they are probably mistakes.

use model::{ServiceSpec, intent::Service};

use super::{
    container,
    options::Options,
    placement::{self, Node},
    prefer,
    wire::{Port, Spec},
};

/// Messages about a specification, by severity.
#[derive(Default)]
pub(super) struct Doubts {
    /// No task starts, or a rule has no meaning. netctl refuses these; Docker's API warns.
    pub(super) serious: Vec<String>,
    /// The service runs, but perhaps not as the user expects.
    pub(super) warnings: Vec<String>,
}

/// Examines a request. `swarm` is what the client sent, `spec` its conversion, and `stored` the service that it
/// updates.
pub(super) fn find(swarm: &Spec, spec: &ServiceSpec, stored: Option<&Service>, nodes: &[Node]) -> Doubts {
    let task = &swarm.task_template;
    let reserve = spec.placement.reserve;

    let mut serious: Vec<_> = task.placement.iter().flat_map(placement::unknown_keys).collect();
    if stored.is_none_or(|stored| stored.spec.placement.reserve != reserve) {
        serious.extend(placement::excess_reservation(reserve, task.placement.as_ref(), nodes));
    }

    let ports = swarm.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let mut warnings: Vec<_> = ports
        .flat_map(|port| replace_unknown_words(&mut port.clone()))
        .collect();

    // These settings are not stored while that alone would replace the tasks: see `request::set_newer_fields`.
    if container::unset_variables(&task.container_spec.env) != spec.unset_env {
        warnings.push(
            "a variable without a value unsets the image's only in tasks that are replaced by a later change"
                .to_owned(),
        );
    }
    if !Options::of(swarm).are_in(spec) {
        warnings.push("driver options, the network bridge, CreateMountpoint and ReadOnlyNonRecursive apply only to tasks that are replaced by a later change".to_owned());
    }

    warnings.extend(super::label_warnings::label_warnings_for_change(
        spec,
        stored.map(|service| &service.spec),
    ));
    warnings.extend(prefer::misplaced_label(spec));
    Doubts { serious, warnings }
}

/// Replaces an unknown mode or protocol with the default, as Swarm does. Returns a warning for each replacement.
pub(super) fn replace_unknown_words(port: &mut Port) -> Vec<String> {
    let target = port.target_port;
    let mode = replace_if_unknown(&mut port.publish_mode, &["ingress", "host"], "mode", target);
    let protocol = replace_if_unknown(&mut port.protocol, &["tcp", "udp", "sctp"], "protocol", target);
    mode.into_iter().chain(protocol).collect()
}

/// Replaces an unknown `word` with the first of `known`, and returns a warning about this `field` of the port `target`.
fn replace_if_unknown(word: &mut String, known: &[&str], field: &str, target: u16) -> Option<String> {
    if known.contains(&word.as_str()) {
        return None;
    }
    let unknown = std::mem::replace(word, known[0].to_owned());
    Some(format!(
        "the port {target} has the unknown {field} {unknown:?}, so it uses {word}; write {}",
        known.join(" or ")
    ))
}
