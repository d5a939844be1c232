//! Keeps the JSON of each endpoint, so that a write of the table encodes only the changed ones.

use std::collections::BTreeMap;

use model::{EndpointId, Map};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::{Endpoint, EndpointsFile};

#[derive(Debug, Default)]
pub(super) struct Encoding {
    of: Map<EndpointId, Endpoint>,
    texts: BTreeMap<EndpointId, Box<RawValue>>,
}

#[derive(Serialize)]
struct WholeFile<'a> {
    endpoints: &'a BTreeMap<EndpointId, Box<RawValue>>,
    #[serde(flatten)]
    rest: &'a EndpointsFile,
}

impl Encoding {
    pub(super) fn encode(&mut self, file: &EndpointsFile) -> serde_json::Result<Vec<u8>> {
        // After a failure it begins anew.
        let Encoding { of, mut texts } = std::mem::take(self);
        for (id, _, now) in of.diff(&file.endpoints) {
            match now {
                Some(endpoint) => texts.insert(id.clone(), to_raw_value(endpoint)?),
                None => texts.remove(id),
            };
        }
        *self = Encoding {
            of: file.endpoints.clone(),
            texts,
        };
        serde_json::to_vec(&WholeFile {
            endpoints: &self.texts,
            rest: file,
        })
    }
}
