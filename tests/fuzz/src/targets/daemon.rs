//! Fuzz targets for bytes from peers, registries and the disk. Each pairs the real parsing code with seed inputs. Only
//! the fuzzer calls them.

use cluster::testing::example_intent;
use model::Intent;
use netd_identity::{Csr, IdentityError, JoinToken, NodeKey, PeerId, Root, Subject, UnlockKey};
use netd_manager::backup;

use super::{
    armor::{der, pem},
    node_state::derive_node_state,
    rpc,
};

/// Code that parses untrusted bytes.
#[derive(Clone, Copy)]
pub struct FuzzTarget {
    /// Lower-case letters and hyphens.
    pub name: &'static str,
    /// Valid inputs for the fuzzer to mutate.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Must return quickly and never panic.
    pub open: fn(&[u8]),
}

pub(super) fn all() -> Vec<FuzzTarget> {
    vec![
        FuzzTarget {
            name: "peer-frames",
            seeds: netd_manager::raft_transport::fuzz::seeds,
            open: netd_manager::raft_transport::fuzz::open,
        },
        FuzzTarget {
            name: "rpc-stranger",
            seeds: rpc::stranger_seeds,
            open: rpc::stranger,
        },
        FuzzTarget {
            name: "rpc-from-node",
            seeds: rpc::node_seeds,
            open: rpc::node,
        },
        FuzzTarget {
            name: "rpc-from-manager",
            seeds: rpc::manager_seeds,
            open: rpc::manager,
        },
        FuzzTarget {
            name: "gossip-packets",
            seeds: netd_agent::gossip::fuzz::packet_seeds,
            open: netd_agent::gossip::fuzz::packets,
        },
        FuzzTarget {
            name: "gossip-stream",
            seeds: netd_agent::gossip::fuzz::stream_seeds,
            open: netd_agent::gossip::fuzz::stream,
        },
        FuzzTarget {
            name: "gossip-view",
            seeds: netd_agent::gossip::fuzz::view_seeds,
            open: netd_agent::gossip::fuzz::last_view,
        },
        FuzzTarget {
            name: "discover-url",
            seeds: netd_lifecycle::discover::fuzz::url_seeds,
            open: netd_lifecycle::discover::fuzz::url,
        },
        FuzzTarget {
            name: "discover-answer",
            seeds: netd_lifecycle::discover::fuzz::answer_seeds,
            open: netd_lifecycle::discover::fuzz::answer,
        },
        FuzzTarget {
            name: "certificate",
            seeds: certificate_seeds,
            open: certificate,
        },
        FuzzTarget {
            name: "token",
            seeds: token_seeds,
            open: token,
        },
        FuzzTarget {
            name: "backup-file",
            seeds: backup_seeds,
            open: backup,
        },
        FuzzTarget {
            name: "last-intent",
            seeds: intent_seeds,
            open: intent,
        },
    ]
}

/// Parses DER as a certificate request, a certificate and a CA certificate. Unauthenticated peers can send these.
fn certificate(octets: &[u8]) {
    let _ = Csr::parse(&pem("CERTIFICATE REQUEST", octets));
    let as_pem = pem("CERTIFICATE", octets);
    let _ = PeerId::of_pem(&as_pem);
    let _ = netd_identity::verify_ignoring_expiry(&as_pem, std::iter::once(as_pem.as_str()));
    let _ = Root::from_pem(&as_pem);
    let _ = netd_identity::fingerprint(&as_pem);
}

fn certificate_seeds() -> Vec<Vec<u8>> {
    let made = || {
        let key = NodeKey::generate()?;
        let csr = key.csr("host1")?;
        let root = Root::create("c1", 1)?;
        let who = Subject {
            cluster: "c1".into(),
            node: model::NodeId(1),
            role: model::intent::Role::Worker,
        };
        let leaf = root.sign(&Csr::parse(&csr)?, &who, std::time::Duration::from_secs(3600))?;
        Ok::<_, IdentityError>([der(&csr), der(&leaf), der(root.cert())])
    };
    made().map(Vec::from).unwrap_or_default()
}

fn token(octets: &[u8]) {
    let text = String::from_utf8_lossy(octets);
    let _ = text.parse::<JoinToken>();
    let _ = text.parse::<UnlockKey>();
}

fn token_seeds() -> Vec<Vec<u8>> {
    let token = JoinToken {
        pin: [7; 32],
        secret: std::array::from_fn(|i| i as u8),
    };
    let mut out = vec![token.to_string().into_bytes()];
    out.extend(UnlockKey::create().ok().map(|k| k.reveal().into_bytes()));
    out
}

/// Opens a backup with few PBKDF2 rounds, since key derivation is not under test.
fn backup(octets: &[u8]) {
    let mut file = octets.to_vec();
    if let Some(rounds) = file.get_mut(12..16) {
        rounds.copy_from_slice(&2u32.to_le_bytes());
    }
    // Fix the digest, to reach the code behind that check.
    let end = file.len().saturating_sub(32);
    let sum = file
        .get(..end)
        .map(|body| ring::digest::digest(&ring::digest::SHA256, body));
    if let (Some(sum), Some(checksum_field)) = (sum, file.get_mut(end..)) {
        let n = checksum_field.len();
        checksum_field.copy_from_slice(sum.as_ref().get(..n).unwrap_or_default());
    }
    let _ = backup::open(&file, b"long enough");
}

fn backup_seeds() -> Vec<Vec<u8>> {
    vec![backup::example(b"long enough")]
}

/// Parses a saved intent and derives state from it.
fn intent(octets: &[u8]) {
    if let Ok(intent) = serde_json::from_slice::<Intent>(octets) {
        derive_node_state(&intent);
    }
}

fn intent_seeds() -> Vec<Vec<u8>> {
    vec![serde_json::to_vec(&example_intent()).unwrap_or_default()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_target_has_examples() {
        assert_eq!(example_intent().placements.len(), 1);
        let mut names = std::collections::BTreeSet::new();
        for target in all() {
            assert!(!(target.seeds)().is_empty(), "{}", target.name);
            assert!((target.seeds)().iter().any(|s| !s.is_empty()), "{}", target.name);
            assert!(names.insert(target.name), "{} twice", target.name);
        }
        assert!(netd_manager::backup::open(&netd_manager::backup::example(b"long enough"), b"long enough").is_ok());
    }
}
