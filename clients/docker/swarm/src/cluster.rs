//! Renders the cluster for `GET /swarm`, and converts the `Spec` of `docker swarm init` and `docker swarm update`
//! to netd's cluster settings.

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
/// About how long netd takes to confirm a node's death.
const DEATH_CONFIRMATION_MS: u64 = 5000;
/// The default of `--dispatcher-heartbeat`.
const DEFAULT_HEARTBEAT_MS: u64 = 5000;
/// Swarm moves a node's tasks after it has missed this many heartbeats.
const MISSED_HEARTBEATS: u64 = 3;
/// The limit of netd's own `dispatcher-heartbeat`.
const MAX_HEARTBEAT_MS: u64 = 60_000;
/// The task history limit that stands in for Swarm's "keep every task".
const UNLIMITED_HISTORY: i64 = 100;

/// The cluster's `Spec` in a request. An absent field or a zero leaves the current setting unchanged.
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

impl ExternalCa {
    /// Formats this CA as one entry of the setting `external-ca`.
    fn to_setting(&self) -> String {
        match &*self.ca_cert {
            "" => format!("url={}", self.url),
            cert => format!("url={},cacert={cert}", self.url),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct EncryptionConfig {
    auto_lock_managers: Option<bool>,
}

/// The fields that netd has no setting for. They are stored so that clients read back what they wrote.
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
    /// Reads the cluster's annotation, or returns Swarm's defaults if it is missing or damaged.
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

fn non_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

/// Returns the setting `node-grace` that gives the same delay as this heartbeat does in Swarm.
///
/// Swarm's users lengthen the heartbeat to delay the move of a silent node's tasks. The time that netd takes to confirm
/// a death is subtracted, since the grace comes on top of it.
fn grace_ms(heartbeat_ms: u64) -> u64 {
    MISSED_HEARTBEATS * heartbeat_ms.max(DEFAULT_HEARTBEAT_MS) - DEATH_CONFIRMATION_MS
}

/// Returns the heartbeat that a client has set. One above netd's limit is recovered by inverting [`grace_ms`].
fn heartbeat_ms(view: &ClusterView) -> u64 {
    match view.settings.dispatcher_heartbeat_ms {
        MAX_HEARTBEAT_MS => {
            MAX_HEARTBEAT_MS.max((view.settings.node_grace_ms + DEATH_CONFIRMATION_MS) / MISSED_HEARTBEATS)
        }
        shorter => shorter,
    }
}

impl Spec {
    /// Refuses the values that Swarm refuses. `view` is `None` if the cluster is about to be created.
    pub fn check(&self, view: Option<&ClusterView>) -> Result<()> {
        if !matches!(&*self.name, "" | "default") {
            return Err(Error::invalid(r#"swarm spec must be named "default""#));
        }

        // netctl can set a shorter time, which clients then send back.
        let expiry_ms = self.ca.node_cert_expiry.div_ceil(NANOS_PER_MS);
        let is_new_expiry = view.is_none_or(|view| view.settings.cert_expiry_ms != expiry_ms);
        if is_new_expiry && (1..MIN_CERT_EXPIRY_MS).contains(&expiry_ms) {
            return Err(Error::invalid_argument("minimum certificate expiry time is: 1h0m0s"));
        }

        if !self.ca.signing_key.is_empty() && self.ca.signing_cert.is_empty() {
            return Err(Error::invalid_argument(
                "if a signing CA key is provided, the signing CA cert must also be provided",
            ));
        }
        Ok(())
    }

    /// Converts the fields that are set to netd's settings, in the form that `netctl cluster update` takes.
    pub fn settings(&self) -> BTreeMap<String, String> {
        let mut settings = BTreeMap::new();
        if let Some(limit) = self.orchestration.task_history_retention_limit {
            // In Swarm a negative limit keeps every task, and 0 keeps none that has ended.
            let limit = if limit < 0 { UNLIMITED_HISTORY } else { limit.max(1) };
            settings.insert("task-history-limit".into(), limit.to_string());
        }
        if let Some(entries) = non_zero(self.raft.snapshot_interval) {
            settings.insert("snapshot-interval".into(), entries.to_string());
        }
        if let Some(entries) = non_zero(self.raft.log_entries_for_slow_followers) {
            settings.insert("log-retention".into(), entries.to_string());
        }

        if let Some(nanos) = non_zero(self.dispatcher.heartbeat_period) {
            let ms = nanos / NANOS_PER_MS;
            settings.insert("dispatcher-heartbeat".into(), format!("{}ms", ms.min(MAX_HEARTBEAT_MS)));
            settings.insert("node-grace".into(), format!("{}ms", grace_ms(ms)));
        }

        if let Some(nanos) = non_zero(self.ca.node_cert_expiry) {
            settings.insert("cert-expiry".into(), format!("{}ms", nanos / NANOS_PER_MS));
        }
        if let Some(signers) = &self.ca.external_cas {
            let entries: Vec<_> = signers.iter().map(ExternalCa::to_setting).collect();
            settings.insert("external-ca".into(), entries.join(";"));
        }
        if let Some(autolock) = self.encryption_config.auto_lock_managers {
            settings.insert("autolock".into(), autolock.to_string());
        }
        settings
    }

    /// Builds the request that applies this specification to the cluster in `view`.
    pub fn update(&self, view: &ClusterView) -> ClusterUpdate {
        let old = ClusterAnnotation::of(view);
        let new = ClusterAnnotation {
            labels: self.labels.as_ref().unwrap_or(&old.labels).clone(),
            keep_old_snapshots: self.raft.keep_old_snapshots.unwrap_or(old.keep_old_snapshots),
            election_tick: non_zero(self.raft.election_tick).unwrap_or(old.election_tick),
            heartbeat_tick: non_zero(self.raft.heartbeat_tick).unwrap_or(old.heartbeat_tick),
            force_rotate: non_zero(self.ca.force_rotate).unwrap_or(old.force_rotate),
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

    /// Returns the CA rotation that a new signing certificate or a changed `ForceRotate` counter asks for, if any.
    pub fn rotation(&self, view: &ClusterView) -> Option<CaRotate> {
        let cert = self.ca.signing_cert.trim();
        if !cert.is_empty() && cert != view.root.trim() {
            return Some(CaRotate {
                ca_cert: Some(self.ca.signing_cert.clone()),
                ca_key: Some(self.ca.signing_key.clone()).filter(|key| !key.is_empty()),
            });
        }

        let counter = non_zero(self.ca.force_rotate)?;
        if counter == ClusterAnnotation::of(view).force_rotate {
            return None;
        }
        Some(CaRotate {
            ca_cert: None,
            ca_key: None,
        })
    }
}

/// Renders the cluster without `JoinTokens`, as it appears in `GET /info`.
pub fn to_docker(view: &ClusterView) -> Value {
    json!({
        "ID": view.meta.id,
        "Version": {"Index": view.meta.version},
        "CreatedAt": time::format(view.meta.created_ms),
        "UpdatedAt": time::format(view.meta.updated_ms),
        "Spec": render_spec(view),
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

/// Adds Swarm's prefix to netd's join token, because scripts search for it. netd skips any text before its own.
pub fn join_token(token: &str) -> String {
    format!("SWMTKN-1-{token}")
}

/// Adds Swarm's prefix to netd's unlock key, for the same reason as [`join_token`].
pub fn unlock_key(key: &str) -> String {
    format!("SWMKEY-1-{key}")
}

fn render_spec(view: &ClusterView) -> Value {
    let settings = &view.settings;
    let annotation = ClusterAnnotation::of(view);

    let mut ca = json!({"NodeCertExpiry": settings.cert_expiry_ms * NANOS_PER_MS});
    if annotation.force_rotate > 0 {
        ca["ForceRotate"] = json!(annotation.force_rotate);
    }
    if !settings.external_ca.is_empty() {
        let signers = settings.external_ca.iter();
        ca["ExternalCAs"] = signers
            .map(|signer| json!({"Protocol": "cfssl", "URL": signer.url, "CACert": signer.ca.as_deref().unwrap_or_default()}))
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

/// Renders `TLSInfo`. The issuer's fields are left out if the root certificate does not parse.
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
