//! Reads and removes a service's aliases, which its specification keeps in two fields.

use model::{Name, ServiceSpec};

pub(crate) fn aliases_on<'a>(spec: &'a ServiceSpec, network: &Name) -> impl Iterator<Item = &'a String> + use<'a> {
    let plain = spec
        .aliases
        .get(network)
        .into_iter()
        .flat_map(|aliases| aliases.names());
    let literal = spec.literal_aliases.get(network).into_iter().flatten();
    plain.chain(literal)
}

pub(crate) fn has_alias(spec: &ServiceSpec, network: &Name, alias: &str) -> bool {
    aliases_on(spec, network).any(|name| name == alias)
}

/// Removes the aliases for which `is_kept` returns false. It gets the network and the alias.
///
/// A network's entry goes with its last alias. One that was empty before stays, so that it counts as no change.
pub(crate) fn retain_aliases(spec: &mut ServiceSpec, is_kept: impl Fn(&Name, &str) -> bool) {
    spec.aliases.retain(|network, aliases| {
        let names = aliases.names().to_vec();
        for name in names.iter().filter(|name| !is_kept(network, name)) {
            aliases.remove(name);
        }
        names.is_empty() || !aliases.names().is_empty()
    });

    spec.literal_aliases.retain(|network, aliases| {
        let was_empty = aliases.is_empty();
        aliases.retain(|name| is_kept(network, name));
        was_empty || !aliases.is_empty()
    });
}
