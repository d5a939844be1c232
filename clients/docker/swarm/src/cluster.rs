//! The object of `GET /swarm`, and its `Spec` as netd's settings.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use model::api::{CaRotate, ClusterUpdate, ClusterView};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Error, Result, time};

/// The annotation that holds [`ClusterAnnotation`].
const ANNOTATION: &str = "docker.spec";
const NANOS_PER_MS: u64 = 1_000_000;
const MIN_CERT_EXPIRY_MS: u64 = 3_600_000;
/// The default of `--dispatcher-heartbeat`. netd also takes about so long to confirm a death.
const USUAL_HEARTBEAT_MS: u64 = 5000;
/// The limit of netd's own `dispatcher-heartbeat`.
const MAX_HEARTBEAT_MS: u64 = 60_000;

/// Absent fields and zeros keep their values.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Spec {
    name: String,
    labels: Option<BTreeMap<String, String>>,
    orchestration: Orchestration,
    raft: Raft,
    dispatcher: Dispatcher,
    #[serde(rename = "CAConfig")]
    ca: CaConfig,
    encryption_config: EncryptionConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Orchestration {
    task_history_retention_limit: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Raft {
    snapshot_interval: u64,
    keep_old_snapshots: Option<u64>,
    log_entries_for_slow_followers: u64,
    election_tick: u64,
    heartbeat_tick: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Dispatcher {
    heartbeat_period: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CaConfig {
    node_cert_expiry: u64,
    #[serde(rename = "ExternalCAs")]
    external_cas: Option<Vec<ExternalCa>>,
    #[serde(rename = "SigningCACert")]
    signing_cert: String,
    #[serde(rename = "SigningCAKey")]
    signing_key: String,
    force_rotate: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ExternalCa {
    #[serde(rename = "URL")]
    url: String,
    #[serde(rename = "CACert")]
    ca_cert: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct EncryptionConfig {
    auto_lock_managers: Option<bool>,
}

/// The fields that netd has no setting for.
#[derive(Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ClusterAnnotation {
    labels: BTreeMap<String, String>,
    keep_old_snapshots: u64,
    election_tick: u64,
    heartbeat_tick: u64,
    force_rotate: u64,
}

impl ClusterAnnotation {
    fn of(view: &ClusterView) -> ClusterAnnotation {
        let annotation = view
            .annotations
            .get(ANNOTATION)
            .and_then(|text| serde_json::from_str(text).ok());
        annotation.unwrap_or(ClusterAnnotation {
            election_tick: 10,
            heartbeat_tick: 1,
            ..ClusterAnnotation::default()
        })
    }
}

fn given(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

/// Swarm moves a node's tasks after three missed heartbeats, and its users lengthen the heartbeat to delay that.
fn grace_ms(heartbeat_ms: u64) -> u64 {
    3 * heartbeat_ms.max(USUAL_HEARTBEAT_MS) - USUAL_HEARTBEAT_MS
}

/// The heartbeat that a client has set.
fn heartbeat_ms(view: &ClusterView) -> u64 {
    match view.settings.dispatcher_heartbeat_ms {
        MAX_HEARTBEAT_MS => MAX_HEARTBEAT_MS.max((view.settings.node_grace_ms + USUAL_HEARTBEAT_MS) / 3),
        shorter => shorter,
    }
}

impl Spec {
    /// `view` is the cluster, if it exists already.
    pub fn check(&self, view: Option<&ClusterView>) -> Result<()> {
        if !matches!(&*self.name, "" | "default") {
            return Err(Error::invalid(r#"swarm spec must be named "default""#));
        }
        // netctl can set a shorter time, which clients then send back.
        let expiry_ms = self.ca.node_cert_expiry.div_ceil(NANOS_PER_MS);
        if (1..MIN_CERT_EXPIRY_MS).contains(&expiry_ms) && view.is_none_or(|v| v.settings.cert_expiry_ms != expiry_ms) {
            return Err(Error::invalid_argument("minimum certificate expiry time is: 1h0m0s"));
        }
        if !self.ca.signing_key.is_empty() && self.ca.signing_cert.is_empty() {
            return Err(Error::invalid_argument(
                "if a signing CA key is provided, the signing CA cert must also be provided",
            ));
        }
        Ok(())
    }

    /// netd's settings, as `netctl cluster update` takes them.
    pub fn settings(&self) -> BTreeMap<String, String> {
        let count = |number| given(number).map(|number| number.to_string());
        let time = |nanos| given(nanos).map(|nanos| format!("{}ms", nanos / NANOS_PER_MS));
        // In Swarm a negative limit keeps every task, and 0 none that has ended.
        let history = |limit: i64| if limit < 0 { 100 } else { limit.max(1) }.to_string();
        let signer = |ca: &ExternalCa| match &*ca.ca_cert {
            "" => format!("url={}", ca.url),
            cert => format!("url={},cacert={cert}", ca.url),
        };
        let signers = |all: &[ExternalCa]| all.iter().map(signer).collect::<Vec<_>>().join(";");
        let heartbeat = given(self.dispatcher.heartbeat_period).map(|nanos| nanos / NANOS_PER_MS);
        let settings = [
            (
                "task-history-limit",
                self.orchestration.task_history_retention_limit.map(history),
            ),
            ("snapshot-interval", count(self.raft.snapshot_interval)),
            ("log-retention", count(self.raft.log_entries_for_slow_followers)),
            (
                "dispatcher-heartbeat",
                heartbeat.map(|ms| format!("{}ms", ms.min(MAX_HEARTBEAT_MS))),
            ),
            ("node-grace", heartbeat.map(|ms| format!("{}ms", grace_ms(ms)))),
            ("cert-expiry", time(self.ca.node_cert_expiry)),
            ("external-ca", self.ca.external_cas.as_deref().map(signers)),
            (
                "autolock",
                self.encryption_config.auto_lock_managers.map(|on| on.to_string()),
            ),
        ];
        settings
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect()
    }

    pub fn update(&self, view: &ClusterView) -> ClusterUpdate {
        let old = ClusterAnnotation::of(view);
        let new = ClusterAnnotation {
            labels: self.labels.as_ref().unwrap_or(&old.labels).clone(),
            keep_old_snapshots: self.raft.keep_old_snapshots.unwrap_or(old.keep_old_snapshots),
            election_tick: given(self.raft.election_tick).unwrap_or(old.election_tick),
            heartbeat_tick: given(self.raft.heartbeat_tick).unwrap_or(old.heartbeat_tick),
            force_rotate: given(self.ca.force_rotate).unwrap_or(old.force_rotate),
        };
        let annotation = (new != old).then(|| (ANNOTATION.to_owned(), Some(json!(new).to_string())));
        let mut set = self.settings();
        // Clients send the whole specification back, which must not undo a grace from netctl.
        if grace_ms(self.dispatcher.heartbeat_period / NANOS_PER_MS) == grace_ms(heartbeat_ms(view)) {
            set.remove("node-grace");
        }
        ClusterUpdate {
            set,
            annotations: annotation.into_iter().collect(),
        }
    }

    pub fn rotation(&self, view: &ClusterView) -> Option<CaRotate> {
        let ca_cert = Some(self.ca.signing_cert.clone()).filter(|cert| !["", view.root.trim()].contains(&cert.trim()));
        let forced = given(self.ca.force_rotate).is_some_and(|count| count != ClusterAnnotation::of(view).force_rotate);
        let ca_key = Some(self.ca.signing_key.clone()).filter(|key| !key.is_empty() && ca_cert.is_some());
        (forced || ca_cert.is_some()).then_some(CaRotate { ca_cert, ca_key })
    }
}

/// Without `JoinTokens`, as in `GET /info`.
pub fn to_docker(view: &ClusterView) -> Value {
    json!({
        "ID": view.meta.id,
        "Version": {"Index": view.meta.version},
        "CreatedAt": time::format(view.meta.created_ms),
        "UpdatedAt": time::format(view.meta.updated_ms),
        "Spec": spec(view),
        "TLSInfo": tls_info(view),
        "RootRotationInProgress": view.ca_rotating,
        "DefaultAddrPool": address_pools(view),
        "SubnetSize": view.settings.default_addr_pool_mask_length,
        "DataPathPort": view.settings.data_path_port,
    })
}

fn address_pools(view: &ClusterView) -> Vec<&str> {
    let setting = view.table.iter().filter(|setting| setting.key == "default-addr-pool");
    setting.flat_map(|setting| setting.value.split(',')).collect()
}

/// Scripts find a token by Swarm's prefix. netd skips any text before its own.
pub fn join_token(netds: &str) -> String {
    format!("SWMTKN-1-{netds}")
}

/// As [`join_token`].
pub fn unlock_key(netds: &str) -> String {
    format!("SWMKEY-1-{netds}")
}

fn spec(view: &ClusterView) -> Value {
    let (settings, annotation) = (&view.settings, ClusterAnnotation::of(view));
    let mut ca = json!({"NodeCertExpiry": settings.cert_expiry_ms * NANOS_PER_MS});
    if annotation.force_rotate > 0 {
        ca["ForceRotate"] = json!(annotation.force_rotate);
    }
    if !settings.external_ca.is_empty() {
        let signers = settings.external_ca.iter();
        ca["ExternalCAs"] = signers
            .map(|s| json!({"Protocol": "cfssl", "URL": s.url, "CACert": s.ca.as_deref().unwrap_or_default()}))
            .collect();
    }
    json!({
        "Name": "default",
        "Labels": annotation.labels,
        "Orchestration": {"TaskHistoryRetentionLimit": settings.task_history_limit},
        "Raft": {
            "SnapshotInterval": settings.snapshot_interval,
            "KeepOldSnapshots": annotation.keep_old_snapshots,
            "LogEntriesForSlowFollowers": settings.log_retention,
            "ElectionTick": annotation.election_tick,
            "HeartbeatTick": annotation.heartbeat_tick,
        },
        "Dispatcher": {"HeartbeatPeriod": heartbeat_ms(view) * NANOS_PER_MS},
        "CAConfig": ca,
        // dockerd drops what a client sends here.
        "TaskDefaults": {},
        "EncryptionConfig": {"AutoLockManagers": settings.autolock},
    })
}

pub fn tls_info(view: &ClusterView) -> Value {
    let mut info = json!({"TrustRoot": view.root});
    if let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(view.root.as_bytes())
        && let Ok(root) = pem.parse_x509()
    {
        info["CertIssuerSubject"] = json!(BASE64.encode(root.subject().as_raw()));
        info["CertIssuerPublicKey"] = json!(BASE64.encode(root.public_key().raw));
    }
    info
}
