//! Reduces a specification to the syntax of release 0.2, which is the only one that `State::apply` checks.
//!
//! That release refuses Go's templates, constraints on engine labels, an empty first word and relative mount paths. Its
//! logs must replay alike, so the checks stay as they are. `state::extended_syntax` says when they get a reduced
//! specification.

use model::{
    ServiceSpec,
    spec::{Mount, MountKind},
};

use crate::{files::is_simple_setting, placement::constraint::ENGINE_LABELS};

/// Plain text that takes the place of a template in the checks.
const PLACEHOLDER: &str = "x";

/// Replaces Go's templates by plain text, and makes paths absolute that begin with a template.
pub fn without_templates(spec: &ServiceSpec) -> ServiceSpec {
    let mut plain = spec.clone();
    for text in plain.env.values_mut().chain(&mut plain.hostname) {
        replace_go_template(spec, text, PLACEHOLDER);
    }

    let Some(run) = plain.run.as_mut().filter(|run| run.image.is_some()) else {
        return plain;
    };
    for (number, mount) in run.mounts.iter_mut().enumerate() {
        for text in mount.labels.values_mut().chain(mount.driver_options.values_mut()) {
            replace_go_template(spec, text, PLACEHOLDER);
        }
        for path in paths_mut(mount) {
            // The number keeps the mounts' targets distinct.
            replace_go_template(spec, path, &format!("/template-{number}"));
            if path.starts_with("{{") {
                path.insert(0, '/');
            }
        }
        replace_go_template(spec, &mut mount.source, PLACEHOLDER);
    }
    plain
}

fn replace_go_template(spec: &ServiceSpec, text: &mut String, replacement: &str) {
    if !is_simple_setting(spec, text) {
        *text = replacement.to_owned();
    }
}

/// The fields of a mount that are paths.
fn paths_mut(mount: &mut Mount) -> Vec<&mut String> {
    match mount.kind {
        MountKind::Bind => vec![&mut mount.source, &mut mount.target],
        _ => vec![&mut mount.target],
    }
}

/// Replaces all extended syntax by values that pass the checks of release 0.2.
pub fn reduced(spec: &ServiceSpec) -> ServiceSpec {
    let mut plain = without_templates(spec);
    for key in plain
        .placement
        .constraints
        .iter_mut()
        .chain(&mut plain.placement.spread)
    {
        if let Some(rest) = key.trim_start().strip_prefix(ENGINE_LABELS) {
            *key = format!("node.labels.{rest}");
        }
    }

    let Some(run) = plain.run.as_mut().filter(|run| run.image.is_some()) else {
        return plain;
    };
    // A container's command may begin with an empty word: the entry point gets it as an argument.
    if let Some(word) = plain.command.first_mut().filter(|word| word.is_empty()) {
        word.push_str(PLACEHOLDER);
    }

    // A relative path is left to Docker, which rejects the task and gives the reason.
    for (number, mount) in run.mounts.iter_mut().enumerate() {
        for path in paths_mut(mount) {
            if !path.is_empty() && !path.starts_with('/') {
                *path = format!("/relative-{number}");
            }
        }
    }
    plain
}
