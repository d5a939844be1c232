//! The value of `--alias` and `--alias-rm`: an additional DNS name of a service.
//!
//! An alias with a `*` is not a valid host name, so the spec stores it apart, in `literal_aliases`.

use std::str::FromStr;

use model::{ApiError, BadValue, Name, ServiceSpec, row::Aliases};

/// A validated `[NETWORK:]ALIAS`, in lower case.
#[derive(Debug, Clone)]
pub(crate) struct Alias {
    /// `None` stands for all networks of the service.
    network: Option<Name>,
    pub(crate) name: String,
}

impl FromStr for Alias {
    type Err = BadValue;
    fn from_str(text: &str) -> Result<Self, BadValue> {
        let (network, name) = match text.split_once(':') {
            Some((network, name)) => (Some(network.parse()?), name),
            None => (None, text),
        };

        if name.contains('*') {
            Aliases::check_literal(&name.to_ascii_lowercase())?;
        } else {
            // Adding the name to an empty set validates it.
            Aliases::default().add(name)?;
        }
        Ok(Alias {
            network,
            name: name.to_ascii_lowercase(),
        })
    }
}

impl Alias {
    pub(crate) fn add_to(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let networks = match &self.network {
            Some(network) => vec![network.clone()],
            None if spec.networks.is_empty() => vec!["default".parse()?],
            None => spec.networks.clone(),
        };

        for network in networks {
            if self.name.contains('*') {
                let literal = spec.literal_aliases.entry(network);
                literal.or_default().insert(self.name.clone());
            } else {
                spec.aliases.entry(network).or_default().add(&self.name)?;
            }
        }
        Ok(())
    }

    /// Removes the alias from `spec`. Returns whether the service had it.
    pub(crate) fn remove_from(&self, spec: &mut ServiceSpec) -> bool {
        let mut found = false;
        spec.literal_aliases.retain(|network, aliases| {
            found |= self.applies_to(network) && aliases.remove(&self.name);
            !aliases.is_empty()
        });
        spec.aliases.retain(|network, aliases| {
            found |= self.applies_to(network) && aliases.remove(&self.name);
            !aliases.names().is_empty()
        });
        found
    }

    fn applies_to(&self, network: &Name) -> bool {
        self.network.as_ref().is_none_or(|only| only == network)
    }
}
