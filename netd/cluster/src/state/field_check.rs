//! Validates a service's platforms, generic resources, gateway hosts and unset variables.

use model::ServiceSpec;

use super::CommandRefusal;

/// Most entries of each field.
const MAX_ENTRIES: usize = 256;

pub(super) fn check(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let fields = &spec.fields;
    let is_variable = |name: &str| !name.is_empty() && !name.contains(['=', '\0']);
    let is_host = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let is_resource = |kind: &str| is_variable(kind) && fields.generic_resources.get(kind) != Some(&0);
    entries(
        "platform",
        fields.platforms.iter(),
        |text| text.contains('/'),
        "linux/arm64",
    )?;
    entries(
        "generic resource",
        fields.generic_resources.keys(),
        is_resource,
        "--generic-resource gpu=1",
    )?;
    entries(
        "hosts entry",
        fields.gateway_hosts.iter(),
        is_host,
        "--host host.docker.internal:host-gateway",
    )?;
    entries(
        "variable to unset",
        fields.unset_env.iter(),
        is_variable,
        "--env-unset NAME",
    )?;
    for (what, used) in [
        ("a generic resource", !fields.generic_resources.is_empty()),
        ("a variable to unset", !fields.unset_env.is_empty()),
    ] {
        if used && spec.run().image.is_none() {
            return Err(CommandRefusal::invalid(
                format!("{what} needs an image"),
                "leave it out, or give the service an image",
            ));
        }
    }
    Ok(())
}

fn entries<'a>(
    what: &str,
    mut all: impl ExactSizeIterator<Item = &'a String>,
    is_valid: impl Fn(&str) -> bool,
    example: &str,
) -> Result<(), CommandRefusal> {
    if all.len() > MAX_ENTRIES {
        let message = format!("the service has more than {MAX_ENTRIES} of this kind: {what}");
        return Err(CommandRefusal::invalid(message, "use fewer"));
    }
    match all.find(|text| text.len() > 255 || !is_valid(text)) {
        Some(text) => Err(CommandRefusal::invalid(
            format!("{text:.80} is not a valid {what}"),
            format!("write it as {example}"),
        )),
        None => Ok(()),
    }
}

/// Whether a change of these fields needs a new placement.
pub(super) fn places_otherwise(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let (old, new) = (&old.fields, &new.fields);
    old.platforms != new.platforms
        || old.swarm_placement != new.swarm_placement
        || old.generic_resources != new.generic_resources
}
