//! What a fixture holds, and the steps that both its writer and its readers take.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use model::{Intent, intent::IntentDelta, replica_files::FilesState};
use serde_json::Value;

/// A netctl command, and the parts of its output that must not change.
pub(super) type Asked = (&'static str, &'static [&'static str]);
pub(super) const CLUSTER: &[Asked] = &[
    ("cluster inspect -o json", &["/id", "/settings"]),
    (
        "network inspect app -o json",
        &["/name", "/subnet", "/subnet6", "/internal"],
    ),
    ("network inspect back -o json", &["/name", "/subnet", "/internal"]),
    ("service inspect web -o json", &["/spec", "/vips", "/ports"]),
    ("service inspect db -o json", &["/spec", "/vips", "/ports"]),
    ("cluster token worker -o json", &["/token"]),
];
/// Since format 2.
pub(super) const FILES_AND_JOBS: &[Asked] = &[
    ("secret inspect key -o json", &["/created", "/labels", "/services"]),
    ("config inspect note -o json", &["/created", "/data"]),
    ("service inspect job -o json", &["/spec", "/complete"]),
];
/// Since format 2 with annotations.
pub(super) const RECORDS: &[Asked] = &[
    ("cluster inspect -o json", &["/meta", "/annotations"]),
    ("network inspect app -o json", &["/meta"]),
    (
        "network inspect shop_net -o json",
        &["/meta", "/labels", "/annotations"],
    ),
    ("service inspect shop_web -o json", &["/meta", "/spec"]),
    ("secret inspect key -o json", &["/meta", "/annotations"]),
    ("config inspect page -o json", &["/meta", "/labels", "/annotations"]),
];
/// Since format 3.
pub(super) const FIELDS: &[Asked] = &[
    ("service inspect 2048 -o json", &["/spec", "/policies"]),
    ("service inspect seed -o json", &["/spec", "/complete"]),
    ("service inspect fixed -o json", &["/spec", "/vips"]),
    ("service inspect kept -o json", &["/spec"]),
    ("service inspect device -o json", &["/spec"]),
    (
        "network inspect small -o json",
        &[
            "/subnet",
            "/further_subnets",
            "/encrypted",
            "/addresses/ipam",
            "/addresses/fixed",
        ],
    ),
    ("address inspect 198.18.0.84 -o json", &["/address", "/constraints"]),
];
/// Since format 4.
pub(super) const NAMED_FACTS: &[Asked] = &[
    ("service inspect shop_web -o json", &["/spec/behaviour"]),
    ("service inspect store -o json", &["/spec"]),
    ("service inspect site -o json", &["/spec"]),
];
/// Since format 4: routes, each with texts of its answer.
pub(super) const NAMED_ANSWERS: &[(&str, &[&str])] = &[
    ("/v1/volumes/register", &[r#""services":["store"]"#]),
    (
        "/v1/cluster",
        &["me@shop.test", "https://ca.test/", "proxy:7", "node.labels.edge"],
    ),
    (
        "/v1/policy",
        &["db:5432", r#""shop_net":{"policy_in":"audit","policy_out":"enforce"}"#],
    ),
];
/// Since format 5.
pub(super) const ALL_DATA: &[Asked] = &[
    ("service inspect keeps -o json", &["/spec"]),
    ("service inspect routed -o json", &["/spec"]),
    ("service inspect leaves -o json", &["/spec"]),
    (
        "address inspect 203.0.113.7 -o json",
        &["/moved_by/job", "/moved_by/translated", "/moved_by/timeout_ms"],
    ),
];
/// Since format 5: the text with which a move begins in the stored intent.
pub(super) const ADDRESS_MOVES: &str = r#""address_moves":{"203.0.113.7":"#;
/// Since format 6: the worker's address for its tunnel, which is not the one from which it connects.
pub(super) const WORKER_DATA_PATH: &str = "198.18.0.85";
/// Since format 6: the text with which the source of the worker's connection begins in the stored intent.
pub(super) const CONNECTS_FROM: &str = r#""connects_from":""#;
/// Since format 6: the text with which the pause for the stopped worker, node 2, begins in the stored intent.
pub(super) const PAUSED_QUARANTINES: &str = r#""paused_quarantines":{"app":[[2,"#;
/// Since format 6: the text with which the writers of a volume's copy begin in the stored intent.
pub(super) const VOLUME_WRITERS: &str = r#""writers":[{"service":"diary","target":"/mnt","#;
/// Since format 6: the image that a rollback of the stack `album` needs.
pub(super) const PUSHED_IMAGE: &str =
    "netd.invalid/album:0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a";
/// Since format 7: the text in the stored intent of a cluster that needs no encryption.
pub(super) const WAIVED_ENCRYPTION: &str = r#""encryption_waived":true"#;
pub(super) const NODE_FIELDS: &[Asked] = &[("node inspect n2 -o json", &["/access"])];
/// The state of the tunnel, which a node on hold does not report.
pub(super) const TUNNEL: &[Asked] = &[(
    "node inspect n1 -o json",
    &["/encryption/phase", "/encryption/port", "/encryption/networks"],
)];
pub(super) const NODE_RECORD: &[Asked] = &[("node inspect n1 -o json", &["/meta", "/annotations"])];
/// Node state that a restored backup lacks.
pub(super) const NODE: &[Asked] = &[
    ("node inspect n1 -o json", &["/id", "/labels", "/role"]),
    ("endpoint inspect own -o json", &["/id", "/v4", "/v6", "/network"]),
];
pub(super) const RECOVERY: &str = "/v1/cluster/recovery";
pub(super) const KEY: &[u8] = b"of no worth: it seals a test's backup";

/// A log is mostly preallocated space, so an archive takes only a few kilobytes.
pub(crate) fn tar(words: &str, archive: &Path, folder: &Path) -> anyhow::Result<()> {
    let mut tar = Command::new("tar");
    tar.arg(words).arg(archive).arg("-C").arg(folder);
    if words.contains('c') {
        tar.arg("state");
    }
    let status = tar.status().context("running tar")?;
    ensure!(status.success(), "tar {words} {}: {status}", archive.display());
    Ok(())
}

/// Returns `None` if the output lacks `part`.
pub(super) fn told(host: &Host, asked: &str, part: &str) -> anyhow::Result<Option<Value>> {
    let said: Value = host.netctl(asked)?.json()?;
    Ok(said.pointer(part).cloned())
}

/// For the fields that no route shows.
pub(super) fn wait_for_text_in_intent(host: &Host, text: &str) -> anyhow::Result<()> {
    let has_text = |file| fs::read_to_string(host.folder().join(file)).is_ok_and(|view| view.contains(text));
    eventually(&format!("{text} in the view on disk"), Duration::from_secs(30), || {
        Ok(has_text("state/intent.json") || has_text("state/intent-changes.json"))
    })
    .map(drop)
}

/// Computes the last intent from the contents of `intent.json` and `intent-changes.json`.
pub(super) fn parse_intent(snapshot: &str, changes: &str) -> anyhow::Result<Intent> {
    let mut intent: Intent = serde_json::from_str(snapshot)?;
    // A running netd may have written only a part of the last line.
    for line in changes.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let delta: IntentDelta = serde_json::from_str(line)?;
        intent.apply(delta);
    }
    Ok(intent)
}

/// Waits until the intent on the disk of `host` meets `condition`.
pub(super) fn wait_for_intent(host: &Host, what: &str, condition: impl Fn(&Intent) -> bool) -> anyhow::Result<()> {
    eventually(what, Duration::from_secs(30), || {
        let Ok(snapshot) = fs::read_to_string(host.folder().join("state/intent.json")) else {
            return Ok(false);
        };
        let changes = fs::read_to_string(host.folder().join("state/intent-changes.json")).unwrap_or_default();
        Ok(condition(&parse_intent(&snapshot, &changes)?))
    })
    .map(drop)
}

/// Whether the log records some files as the data of a replica of `service`.
pub(super) fn has_current_files(intent: &Intent, service: &str) -> bool {
    let replicas = intent.fields.cluster.replica_files.values();
    replicas
        .filter(|replica| replica.service.as_str() == service)
        .flat_map(|replica| &replica.files)
        .any(|files| files.state == FilesState::Current)
}

pub(super) fn back_up(host: &Host) -> anyhow::Result<PathBuf> {
    let (file, key) = (host.folder().join("backup.netd"), host.folder().join("key"));
    let line = format!("cluster backup {} --key-file {}", file.display(), key.display());
    host.netctl(&line)?.ok()?;
    Ok(file)
}

/// Returns what netctl has printed.
pub(super) fn restore(host: &Host, file: &Path) -> anyhow::Result<String> {
    host.start_netd()?;
    let key = host.folder().join("key");
    fs::write(&key, KEY)?;
    let line = format!(
        "cluster restore {} --key-file {} --advertise-addr {}",
        file.display(),
        key.display(),
        host.v4()
    );
    Ok(host.netctl(&line)?.ok()?.stdout)
}

/// Finishes the upgrade of a single node, which may lack WireGuard.
pub(crate) fn finish_upgrade(host: &Host) -> anyhow::Result<()> {
    host.netctl("cluster upgrade --finish --set encryption=off")?
        .ok()
        .map(drop)
}
