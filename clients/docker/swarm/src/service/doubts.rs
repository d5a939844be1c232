//! Settings that Swarm accepts without a word, although they are probably mistakes.

use model::{ServiceSpec, intent::Service};

use super::{
    container,
    options::Options,
    placement::{self, Node},
    port_addresses, prefer,
    wire::{Port, Spec},
};

#[derive(Default)]
pub(super) struct Doubts {
    /// No task starts, or a rule has no meaning. netctl refuses these; Docker's API warns.
    pub(super) serious: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn find(swarm: &Spec, spec: &ServiceSpec, stored: Option<&Service>, nodes: &[Node]) -> Doubts {
    let (task, reserve) = (&swarm.task_template, spec.placement.reserve);
    let mut serious: Vec<_> = task.placement.iter().flat_map(placement::unknown_keys).collect();
    if stored.is_none_or(|stored| stored.spec.placement.reserve != reserve) {
        serious.extend(placement::excess_reservation(reserve, task.placement.as_ref(), nodes));
    }
    let ports = swarm.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let mut warnings: Vec<_> = ports
        .flat_map(|port| replace_unknown_words(&mut port.clone()))
        .collect();
    if container::unset_variables(&task.container_spec.env) != spec.fields.unset_env {
        warnings.push(
            "a variable without a value unsets the image's only in tasks that are replaced by a later change"
                .to_owned(),
        );
    }
    if !Options::of(swarm).are_in(&spec.fields) {
        warnings.push("driver options, the network bridge, CreateMountpoint and ReadOnlyNonRecursive apply only to tasks that are replaced by a later change".to_owned());
    }
    warnings.extend(super::label_warnings(spec));
    warnings.extend(prefer::misplaced_label(spec));
    warnings.extend(port_addresses::misplaced_label(spec));
    warnings.extend(stored.and_then(|stored| port_addresses::opened(&stored.spec, spec)));
    Doubts { serious, warnings }
}

/// Swarm takes an unknown mode or protocol for the default. Returns a warning for each.
pub(super) fn replace_unknown_words(port: &mut Port) -> Vec<String> {
    let target = port.target_port;
    let words = [
        ("mode", &mut port.publish_mode, &["ingress", "host"][..]),
        ("protocol", &mut port.protocol, &["tcp", "udp", "sctp"]),
    ];
    let unknown = words
        .into_iter()
        .filter(|(_, word, known)| !known.contains(&word.as_str()));
    let replace = |(what, word, known): (&str, &mut String, &[&str])| {
        let given = std::mem::replace(word, known[0].to_owned());
        format!(
            "the port {target} has the unknown {what} {given:?}, so it uses {word}; write {}",
            known.join(" or ")
        )
    };
    unknown.map(replace).collect()
}
