//! Facts of an endpoint that came after the first release, and their form in a row: a list of tagged fields.

use crate::row::Aliases;
use current::row::Weight;
use serde::{Deserialize, Serialize};

/// Optional facts of an endpoint. Each is left out at its default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointExtras {
    /// Share of new flows. Default: 1.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub weight: Weight,
    /// Reported health. An unhealthy endpoint has the state `starting`.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub healthy: Option<bool>,
    /// Whether netd removes the endpoint when its process ends.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub ephemeral: bool,
    /// Its own DNS names on its network.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub aliases: Aliases,
}

/// A tag and its value. Readers skip unknown tags, so a new field breaks no node from release 0.2 on.
pub(super) type TaggedField = (u16, Vec<u8>);

const WEIGHT: u16 = 0;

const HEALTHY: u16 = 1;

const EPHEMERAL: u16 = 2;

const ALIASES: u16 = 3;

const INVALID: &str = "a field of an endpoint has an invalid value";

impl EndpointExtras {
    pub fn is_empty(&self) -> bool {
        *self == EndpointExtras::default()
    }

    pub(super) fn encode(&self) -> Vec<TaggedField> {
        let EndpointExtras {
            weight,
            healthy,
            ephemeral,
            aliases,
        } = self;
        let fields = [
            (*weight != Weight::default()).then(|| (WEIGHT, vec![weight.get()])),
            healthy.map(|healthy| (HEALTHY, vec![healthy.into()])),
            ephemeral.then(|| (EPHEMERAL, Vec::new())),
            encode_aliases(aliases).map(|names| (ALIASES, names)),
        ];
        fields.into_iter().flatten().collect()
    }

    pub(super) fn decode(fields: &[TaggedField]) -> Result<EndpointExtras, &'static str> {
        let mut extras = EndpointExtras::default();
        for (tag, value) in fields {
            match (*tag, value.as_slice()) {
                (WEIGHT, &[weight]) => extras.weight = weight.try_into().map_err(|_| INVALID)?,
                (HEALTHY, &[healthy @ 0..=1]) => extras.healthy = Some(healthy == 1),
                (EPHEMERAL, []) => extras.ephemeral = true,
                (ALIASES, names) => extras.aliases = decode_aliases(names).ok_or("an alias is invalid")?,
                (WEIGHT | HEALTHY | EPHEMERAL, _) => return Err(INVALID),
                _ => {}
            }
        }
        Ok(extras)
    }
}

fn encode_aliases(aliases: &Aliases) -> Option<Vec<u8>> {
    (!aliases.names().is_empty()).then(|| aliases.names().join(" ").into_bytes())
}

fn decode_aliases(bytes: &[u8]) -> Option<Aliases> {
    let names: Vec<String> = str::from_utf8(bytes).ok()?.split(' ').map(str::to_owned).collect();
    names.try_into().ok()
}
