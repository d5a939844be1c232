//! The cluster's CA and gossip keys in the form that netd stores, with numbers in place of certificates.

use std::collections::BTreeMap;

use cluster::{
    key_rotation::{CA_SECRET, CaRoots, GOSSIP_SECRET, GossipKeys, KeyRotation, RootCertificate},
    state::{Command, Secret, State},
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SimRoot(String);

impl RootCertificate for SimRoot {
    fn cert(&self) -> &str {
        &self.0
    }

    fn fingerprint(&self) -> String {
        self.0.clone()
    }

    fn without_key(self) -> Self {
        self
    }
}

#[derive(Clone)]
pub(crate) struct ClusterKeys {
    pub ca: CaRoots<SimRoot>,
    pub gossip: GossipKeys,
}

impl ClusterKeys {
    pub(crate) fn first() -> ClusterKeys {
        ClusterKeys {
            ca: CaRoots::new(SimRoot("1".into())),
            gossip: GossipKeys::new([1; 32]),
        }
    }

    /// `None` before the cluster's first command.
    pub(crate) fn read(state: &State) -> Option<ClusterKeys> {
        Some(ClusterKeys {
            ca: serde_json::from_slice(state.secret(CA_SECRET)?).ok()?,
            gossip: serde_json::from_slice(state.secret(GOSSIP_SECRET)?).ok()?,
        })
    }

    pub(crate) fn rotation(&self) -> KeyRotation<'_, SimRoot> {
        KeyRotation {
            ca: &self.ca,
            gossip: &self.gossip,
        }
    }

    pub(crate) fn secrets(&self) -> BTreeMap<String, Secret> {
        let parts = [
            (CA_SECRET, serde_json::to_vec(&self.ca)),
            (GOSSIP_SECRET, serde_json::to_vec(&self.gossip)),
        ];
        parts
            .map(|(name, json)| (name.into(), Secret(json.unwrap_or_else(|_| unreachable!()))))
            .into()
    }

    /// Stores these keys, unless the secrets have changed since log index `seen`.
    pub(crate) fn command(&self, seen: u64) -> Command {
        Command::ReplaceSecrets {
            seen,
            secrets: self.secrets().into_iter().map(|(name, s)| (name, Some(s))).collect(),
            trust: self.rotation().trust(),
        }
    }
}

/// The command that starts a CA rotation; `None` while one is in progress.
pub(crate) fn rotate_ca(state: &State) -> Option<Command> {
    let mut keys = ClusterKeys::read(state)?;
    let root = SimRoot(keys.ca.next_number().to_string());
    let begun = keys.ca.rotate_to(root, None, state.now_ms());
    begun.then(|| keys.command(state.secrets_at()))
}
