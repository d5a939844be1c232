//! Flags for further DNS names of a service.

use std::str::FromStr;

use model::{ApiError, BadValue, Name, ServiceSpec, row::Aliases};

/// `[NETWORK:]ALIAS`.
#[derive(Debug, Clone)]
pub(crate) struct Alias {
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
        match name.contains('*') {
            true => Aliases::check_literal(&name.to_ascii_lowercase())?,
            false => Aliases::default().add(name)?,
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
                let literal = spec.fields.literal_aliases.entry(network);
                literal.or_default().insert(self.name.clone());
            } else {
                spec.aliases.entry(network).or_default().add(&self.name)?;
            }
        }
        Ok(())
    }

    /// Returns whether the service had it.
    pub(crate) fn remove_from(&self, spec: &mut ServiceSpec) -> bool {
        let mut found = false;
        spec.fields.literal_aliases.retain(|network, aliases| {
            found |= self.network.as_ref().is_none_or(|only| only == network) && aliases.remove(&self.name);
            !aliases.is_empty()
        });
        spec.aliases.retain(|network, aliases| {
            found |= self.network.as_ref().is_none_or(|only| only == network) && aliases.remove(&self.name);
            !aliases.names().is_empty()
        });
        found
    }
}
