//! Optional facts of an endpoint, and their form in a row: a list of tagged fields.

use std::{collections::BTreeSet, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::aliases::Aliases;
use crate::ids::{BadValue, Proto};

/// An endpoint's share of its service's new flows, 0 to 100. With 0 it keeps its established flows only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "u8")]
pub struct Weight(u8);

impl Weight {
    /// A Maglev row has about 100 cells for each backend, so it could not express a larger ratio.
    pub const MAX: u8 = 100;

    pub fn get(self) -> u8 {
        self.0
    }

    fn invalid(text: &str) -> BadValue {
        BadValue::new("weight", text, "is not a number from 0 to 100", "3")
    }
}

impl Default for Weight {
    fn default() -> Weight {
        Weight(1)
    }
}

impl TryFrom<u8> for Weight {
    type Error = BadValue;
    fn try_from(number: u8) -> Result<Weight, BadValue> {
        match number <= Weight::MAX {
            true => Ok(Weight(number)),
            false => Err(Weight::invalid(&number.to_string())),
        }
    }
}

impl FromStr for Weight {
    type Err = BadValue;
    fn from_str(text: &str) -> Result<Weight, BadValue> {
        text.parse::<u8>().map_err(|_| Weight::invalid(text))?.try_into()
    }
}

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
    /// Targets of published ports on which it listens on a loopback address only; at most 8.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub loopback: BTreeSet<(Proto, u16)>,
}

/// A tag and its value. Readers skip unknown tags, so a new field breaks no node.
pub(super) type TaggedField = (u16, Vec<u8>);

const WEIGHT: u16 = 0;
const HEALTHY: u16 = 1;
const EPHEMERAL: u16 = 2;
const ALIASES: u16 = 3;
const LOOPBACK: u16 = 4;
// Further tags are in the parent module.

impl EndpointExtras {
    /// Most ports in `loopback`. The largest row must still fit into one datagram.
    pub const MAX_LOOPBACK: usize = 8;

    pub fn is_empty(&self) -> bool {
        *self == EndpointExtras::default()
    }

    #[doc(hidden)]
    pub fn encode(&self) -> Vec<TaggedField> {
        let EndpointExtras {
            weight,
            healthy,
            ephemeral,
            aliases,
            loopback,
        } = self;
        let fields = [
            (*weight != Weight::default()).then(|| (WEIGHT, vec![weight.0])),
            healthy.map(|healthy| (HEALTHY, vec![healthy.into()])),
            ephemeral.then(|| (EPHEMERAL, Vec::new())),
            aliases.encode().map(|names| (ALIASES, names)),
            (!loopback.is_empty()).then(|| (LOOPBACK, loopback.iter().flat_map(encode_port).collect())),
        ];
        fields.into_iter().flatten().collect()
    }

    #[doc(hidden)]
    pub fn decode(fields: &[TaggedField]) -> Result<EndpointExtras, &'static str> {
        let mut extras = EndpointExtras::default();
        for (tag, value) in fields {
            match (*tag, value.as_slice()) {
                (WEIGHT, &[weight @ 0..=Weight::MAX]) => extras.weight = Weight(weight),
                (HEALTHY, &[healthy @ 0..=1]) => extras.healthy = Some(healthy == 1),
                (EPHEMERAL, []) => extras.ephemeral = true,
                (ALIASES, names) => extras.aliases = Aliases::decode(names).ok_or("an alias is invalid")?,
                (LOOPBACK, ports) => extras.loopback = ports.as_chunks().0.iter().filter_map(decode_port).collect(),
                (WEIGHT | HEALTHY | EPHEMERAL, _) => return Err("a field of an endpoint has an invalid value"),
                _ => {}
            }
        }
        Ok(extras)
    }
}

fn encode_port((proto, port): &(Proto, u16)) -> [u8; 3] {
    let [high, low] = port.to_be_bytes();
    [proto.number(), high, low]
}

fn decode_port(&[number, high, low]: &[u8; 3]) -> Option<(Proto, u16)> {
    let mut known = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter();
    Some((known.find(|p| p.number() == number)?, u16::from_be_bytes([high, low])))
}
