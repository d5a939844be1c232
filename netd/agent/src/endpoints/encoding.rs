//! Encodes `endpoints.json`, the table of this node's endpoints.
//!
//! The file is written whole. The JSON of each endpoint is cached, so that only the changed ones are encoded.

use std::collections::BTreeMap;

use model::{EndpointId, Map};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::{Endpoint, EndpointsFile};

#[derive(Debug, Default)]
pub(super) struct Encoding {
    /// The endpoints from which `texts` was made.
    encoded: Map<EndpointId, Endpoint>,
    texts: BTreeMap<EndpointId, Box<RawValue>>,
}

#[derive(Serialize)]
struct WholeFile<'a> {
    endpoints: &'a BTreeMap<EndpointId, Box<RawValue>>,
    /// The other fields. [`EndpointsFile`] does not serialise its own `endpoints`.
    #[serde(flatten)]
    rest: &'a EndpointsFile,
}

impl Encoding {
    /// Returns the contents of the file, and updates the cache.
    pub(super) fn encode(&mut self, file: &EndpointsFile) -> serde_json::Result<Vec<u8>> {
        // Taking the cache leaves it empty, rather than half updated, if encoding fails.
        let Encoding { encoded, mut texts } = std::mem::take(self);
        for (id, _, current) in encoded.diff(&file.endpoints) {
            match current {
                Some(endpoint) => texts.insert(id.clone(), to_raw_value(endpoint)?),
                None => texts.remove(id),
            };
        }
        *self = Encoding {
            encoded: file.endpoints.clone(),
            texts,
        };

        serde_json::to_vec(&WholeFile {
            endpoints: &self.texts,
            rest: file,
        })
    }
}
