//! State written by older releases must open without loss. `tests/formats` holds each release's files and netctl's
//! output for them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use model::api::TaskFiles;
use serde_json::{Value, json};
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{in_lab, inspect_service, managers::http};

/// A netctl command, and the parts of its output that must not change.
type Asked = (&'static str, &'static [&'static str]);
const CLUSTER: &[Asked] = &[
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
const FILES_AND_JOBS: &[Asked] = &[
    ("secret inspect key -o json", &["/created", "/labels", "/services"]),
    ("config inspect note -o json", &["/created", "/data"]),
    ("service inspect job -o json", &["/spec", "/complete"]),
];
/// Since format 2 with annotations.
const RECORDS: &[Asked] = &[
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
const FIELDS: &[Asked] = &[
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
const NAMED_FACTS: &[Asked] = &[
    ("cluster upgrade -o json", &["/format"]),
    ("service inspect shop_web -o json", &["/spec/behaviour"]),
    ("service inspect store -o json", &["/spec"]),
    ("service inspect site -o json", &["/spec"]),
];
/// Since format 4: routes, each with texts of its answer.
const NAMED_ANSWERS: &[(&str, &[&str])] = &[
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
const ALL_DATA: &[Asked] = &[("service inspect keeps -o json", &["/spec"])];
const NODE_FIELDS: &[Asked] = &[
    ("node inspect n2 -o json", &["/access"]),
    (
        "node inspect n1 -o json",
        &["/encryption/phase", "/encryption/port", "/encryption/networks"],
    ),
];
const NODE_RECORD: &[Asked] = &[("node inspect n1 -o json", &["/meta", "/annotations"])];
/// Node state that a restored backup lacks.
const NODE: &[Asked] = &[
    ("node inspect n1 -o json", &["/id", "/labels", "/role"]),
    ("endpoint inspect own -o json", &["/id", "/v4", "/v6", "/network"]),
];
/// The folder that a release writes into.
const WRITE: &str = "NETD_WRITE_FORMAT";
const RECOVERY: &str = "/v1/cluster/recovery";
const KEY: &[u8] = b"of no worth: it seals a test's backup";

fn formats() -> anyhow::Result<Vec<PathBuf>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("formats");
    let current = model::format::CURRENT.1.to_string();
    ensure!(
        folder.join(&current).exists(),
        "format {current} has no fixture; see docs/design/state.md"
    );
    let entries = fs::read_dir(&folder).with_context(|| format!("listing {}", folder.display()))?;
    let all: Result<Vec<PathBuf>, _> = entries.map(|e| Ok::<_, std::io::Error>(e?.path())).collect();
    Ok(all?)
}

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
fn told(host: &Host, asked: &str, part: &str) -> anyhow::Result<Option<Value>> {
    let said: Value = host.netctl(asked)?.json()?;
    Ok(said.pointer(part).cloned())
}

/// Whether `now` contains everything in `then`.
fn holds(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            let mut all = then.iter();
            all.all(|(key, value)| now.get(key).is_some_and(|now| holds(now, value)))
        }
        (Value::Array(now), Value::Array(then)) => then.iter().all(|value| now.iter().any(|now| holds(now, value))),
        _ => now == then,
    }
}

fn has_records(format: &Path) -> bool {
    !format.ends_with("1") && !format.ends_with("2")
}

fn has_fields(format: &Path) -> bool {
    has_records(format) && !format.ends_with("2-annotations")
}

fn has_named_facts(format: &Path) -> bool {
    has_fields(format) && !format.ends_with("3")
}

fn keeps_all_data(format: &Path) -> bool {
    has_named_facts(format) && !format.ends_with("4")
}

fn same_answers(host: &Host, format: &Path, asked: &[&[Asked]]) -> anyhow::Result<()> {
    let mut then: Value = serde_json::from_slice(&fs::read(format.join("told.json"))?)?;
    let recovery: Value = serde_json::from_str(&http(&host.socket(), "GET", RECOVERY, None, "")?.1)?;
    if recovery["at_ms"] != 0
        && let Some(meta) = then["cluster inspect -o json"]["/meta"].as_object_mut()
    {
        // The record of a restore is a change of the cluster.
        meta.retain(|key, _| key != "version" && key != "updated_ms");
    }
    let newer = if format.ends_with("1") { &[] } else { FILES_AND_JOBS };
    let records = if has_records(format) { RECORDS } else { &[] };
    let fields = if has_fields(format) { FIELDS } else { &[] };
    let named = if has_named_facts(format) { NAMED_FACTS } else { &[] };
    let all_data = if keeps_all_data(format) { ALL_DATA } else { &[] };
    let of_format = [newer, records, fields, named, all_data];
    for (asked, parts) in asked.iter().copied().chain(of_format).flatten() {
        for part in *parts {
            let then = &then[*asked][*part];
            let now = told(host, asked, part)?.unwrap_or_default();
            ensure!(holds(&now, then), "{asked}, {part}: {now} is not {then}");
        }
    }
    Ok(())
}

fn as_written(host: &Host, format: &Path, asked: &[&[Asked]]) -> anyhow::Result<()> {
    same_answers(host, format, asked)?;
    if has_named_facts(format) {
        for (path, texts) in NAMED_ANSWERS {
            // The view of policy waits up to 5 s for the fixture's absent worker.
            let answer = tests::managers::fresh_within(Duration::from_secs(20), host, path)?;
            ensure!(
                texts.iter().all(|text| answer.contains(text)),
                "{path} lacks one of {texts:?}: {answer}"
            );
        }
        let cluster: model::api::ClusterView = host.netctl("cluster inspect -o json")?.json()?;
        ensure!(
            cluster
                .table
                .iter()
                .any(|row| row.key == "acme-ca" && row.value != row.default),
            "acme-ca is lost"
        );
    }
    if keeps_all_data(format) {
        has_fields_of_format_5(host)?;
    }
    if !format.ends_with("1") {
        eventually(
            "the secret to reach the job's second task",
            Duration::from_secs(20),
            || {
                let path = format!(
                    "/v1/tasks/job.2/files?generation={}",
                    inspect_service(host, "job")?.service.generation
                );
                let fetched: TaskFiles = serde_json::from_str(&http(&host.socket(), "GET", &path, None, "")?.1)?;
                Ok(fetched.files[0].data.0 == KEY)
            },
        )?;
    }
    Ok(())
}

fn has_fields_of_format_5(host: &Host) -> anyhow::Result<()> {
    let setting = host.netctl("cluster inspect -f key=volumes")?.ok()?.stdout;
    ensure!(setting.contains(" stay-all "), "{setting}");
    let register = tests::managers::fresh(host, "/v1/volumes/register")?;
    ensure!(register.contains(r#""unnamed_target":"/mnt""#), "{register}");

    wait_for_stored_intent(host, r#""older_sharers":{"twin1":"#)
}

/// Finishes the upgrade of a cluster in which two services share their files, and then keeps an unnamed volume.
fn set_fields_of_format_5(host: &Host) -> anyhow::Result<()> {
    for name in ["twin1", "twin2"] {
        let mount = "--mount type=volume,source=shared,target=/mnt";
        host.netctl(&format!(
            "service create {name} --replicas 0 {mount} -d -- sleep 1000000"
        ))?
        .ok()?;
    }
    // A node lists such pairs at its first start with release 0.5.
    wait_for_stored_intent(host, "twin2")?;
    host.stop_netd()?;
    fs::remove_file(host.folder().join("state/older-sharers.json"))?;
    host.start_netd()?;
    eventually("the upgrade to finish", Duration::from_secs(20), || {
        Ok(host.netctl("cluster upgrade --finish")?.success())
    })?;

    host.start_runner()?;
    host.netctl("service create keeps --volumes stay-all --mount type=volume,target=/mnt -- sleep 1000000")?
        .ok()?;
    eventually("the volume in the register", Duration::from_secs(20), || {
        Ok(tests::managers::fresh(host, "/v1/volumes/register")?.contains("/mnt"))
    })?;
    host.netctl("service scale keeps=0")?.ok()?;
    host.stop_runner().map(drop)
}

/// Stops a worker's netd, and waits until the log says so.
fn record_outage(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    worker.stop_netd()?;
    wait_for_stored_intent(manager, r#""outage":"#)
}

/// For the fields that no route shows.
fn wait_for_stored_intent(host: &Host, text: &str) -> anyhow::Result<()> {
    let has_text = |file| fs::read_to_string(host.folder().join(file)).is_ok_and(|view| view.contains(text));
    eventually(&format!("{text} in the view on disk"), Duration::from_secs(30), || {
        Ok(has_text("state/intent.json") || has_text("state/intent-changes.json"))
    })
    .map(drop)
}

/// Creates a secret, a config, and a job with them whose first task has completed.
pub(crate) fn begin_job(host: &Host, key: &Path) -> anyhow::Result<()> {
    host.netctl(&format!("secret create key --label team=one {}", key.display()))?
        .ok()?;
    host.netctl(&format!("config create note {}", key.display()))?.ok()?;
    host.netctl(
        "service create job --mode replicated-job --replicas 3 --max-concurrent 1 --runner mine \
         --secret source=key,uid=7,mode=0400 --config note --detach",
    )?
    .ok()?;
    let end = json!({"state": "complete", "generation": inspect_service(host, "job")?.service.generation});
    http(&host.socket(), "PUT", "/v1/tasks/job.1/status", None, &end.to_string())?;
    eventually("its end in the log", Duration::from_secs(20), || {
        Ok(inspect_service(host, "job")?.complete == 1)
    })?;
    Ok(())
}

/// Sets named fields of the cluster, a network and a service, and ends a slot of a lasting service for good.
pub(crate) fn set_fields(host: &Host) -> anyhow::Result<()> {
    host.netctl("cluster update default-addr-pool=10.64.0.0/11,10.200.0.0/16")?
        .ok()?;
    let service = json!({
        "networks": ["lan"], "replicas": 0, "runner": "mine", "run": {"image": "web"},
        "env": {"ROLE": "{{if eq .Task.Slot \"1\"}}primary{{end}}"},
        "platforms": ["linux/arm64"], "swarm_placement": true, "generic_resources": {"gpu": 1},
        "gateway_hosts": ["host.docker.internal"], "unset_env": ["HOME"], "literal_aliases": {"lan": ["*.example.test"]},
        "move_order": "stop-first", "unplaced": "stop", "restart_scope": "slot", "restart_backoff": "constant",
    });
    let network = json!({"docker_network": r#"{"Driver":"macvlan"}"#});
    for (path, body) in [("/v1/networks/lan", network), ("/v1/services/2048", service)] {
        let (status, answer) = http(&host.socket(), "PUT", path, None, &body.to_string())?;
        ensure!(status == 200, "{path}: {answer}");
    }
    host.netctl("service create seed --runner mine --restart-condition none --detach")?
        .ok()?;
    let end = json!({"state": "complete", "generation": inspect_service(host, "seed")?.service.generation});
    http(&host.socket(), "PUT", "/v1/tasks/seed.1/status", None, &end.to_string())?;
    eventually("its end in the log", Duration::from_secs(20), || {
        Ok(inspect_service(host, "seed")?.complete == 1)
    })?;
    Ok(())
}

/// Sets the fields of encryption, of a worker, and of addresses.
pub(crate) fn set_network_fields(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    provide_wireguard(manager)?;
    provide_wireguard(worker)?;
    manager
        .netctl("cluster update encryption-port=7950 worker-access=read privileged-tasks=deny")?
        .ok()?;
    set_encryption(manager, "on")?;
    worker.start_netd()?;
    let token = manager.netctl("cluster token worker -q")?.ok()?.stdout;
    let flags = "--behind-nat --availability drain";
    worker
        .netctl(&format!("cluster join {} {} {flags}", token.trim(), manager.v4()))?
        .ok()?;
    for line in [
        "node update n2 --access operate",
        "node rekey n2",
        "address add 198.18.0.84 --constraint node.role==manager",
        "network create small --encrypted --subnet 10.78.0.0/27 --ip-range 10.78.0.16/28 --gateway 10.78.0.1 \
         --aux-address nas=10.78.0.2",
        "network update small --subnet-add 10.79.0.0/28",
        "service create fixed --network small --runner mine --vip 10.78.0.5 --ip 10.78.0.6 --prefer node,label:zone \
         --publish 10000-20000/udp --detach",
        "service create kept --network small --runner mine --ip keep --detach",
    ] {
        manager.netctl(line)?.ok()?;
    }
    Ok(())
}

/// Lifts `privileged-tasks=deny`, which excludes these fields.
pub(crate) fn set_container_fields(host: &Host) -> anyhow::Result<()> {
    host.netctl("cluster update privileged-tasks=allow")?.ok()?;
    let service = json!({
        "networks": ["back"], "replicas": 0, "runner": "mine",
        "run": {"image": "web", "mounts": [{"type": "bind", "source": "/srv", "target": "/data", "read_only": true}]},
        "bind_options": {"/data": {"create_source": true, "submounts": "writable"}},
        "network_options": {"back": {"com.docker.network.endpoint.ifname": "back0"}}, "default_bridge": {},
        "host_access": {
            "devices": ["/dev/sdb:/dev/xvda:r", "example.com/card=0"], "gpus": [{"ids": ["0"]}], "privileged": true,
            "shm_size": 1 << 30, "host_pid": true, "ipc": "shareable", "runtime": "other",
        },
    });
    let (status, answer) = http(&host.socket(), "PUT", "/v1/services/device", None, &service.to_string())?;
    ensure!(status == 200, "{answer}");
    Ok(())
}

/// Sets the fields about data, and records a volume.
pub(crate) fn set_data_fields(host: &Host) -> anyhow::Result<()> {
    host.netctl("cluster update volumes=stay")?.ok()?;
    let mounts = json!([{"type": "volume", "source": "rows", "target": "/data"}, {"type": "tmpfs", "target": "/tmp"}]);
    let service = json!({
        "networks": ["back"], "replicas": 0, "run": {"image": "web", "mounts": mounts}, "volumes": "stay",
        "stop_when_cut_off_ms": 30_000, "slow_start": true, "joins": {"pid": "shop_web"}, "tmpfs_owners": {"/tmp": [7, 8]},
    });
    for (method, path, body) in [
        ("PUT", "/v1/services/store?resolve_image=false", service),
        ("POST", "/v1/services/store/homes", json!({"slots": {"1": 1}})),
    ] {
        let (status, answer) = http(&host.socket(), method, path, None, &body.to_string())?;
        ensure!(status == 200, "{answer}");
    }
    Ok(())
}

/// Sets the fields of HTTPS and of policy. No node may run the proxy, so nothing is ordered.
fn set_access_fields(host: &Host) -> anyhow::Result<()> {
    let settings = json!({"set": {
        "acme-email": "me@shop.test", "acme-directory": "https://ca.test/", "https-image": "proxy:7",
        "acme-ca": told(host, "cluster inspect -o json", "/root")?, "https-constraints": "node.labels.edge==1",
    }});
    let service = json!({
        "networks": ["app"], "replicas": 0, "runner": "mine", "run": {"image": "web"}, "https": {"shop.test": {"port": 80}},
        "allow_link_local": ["169.254.77.7"], "drain_delay_ms": 1, "read_metrics": true,
        "policy_in": "enforce", "policy_out": "audit",
    });
    for (method, path, body) in [
        ("POST", "/v1/cluster/update", settings),
        ("PUT", "/v1/services/site", service),
    ] {
        let (status, answer) = http(&host.socket(), method, path, None, &body.to_string())?;
        ensure!(status == 200, "{answer}");
    }
    host.netctl("network update shop_net -d --policy-in audit --policy-out enforce")?
        .ok()?;
    host.netctl("policy allow -d web db:5432")?.ok().map(drop)
}

/// Writes to the log until a new snapshot holds all of it.
fn force_snapshot(host: &Host) -> anyhow::Result<()> {
    let files = || {
        let entries = fs::read_dir(host.folder().join("state/raft"))?.flatten();
        anyhow::Ok(Vec::from_iter(entries.map(|entry| entry.file_name())))
    };
    let before = files()?;
    eventually("a snapshot", Duration::from_secs(60), || {
        host.netctl("node label n1 more=one")?.ok()?;
        host.netctl("node label n1 more-")?.ok()?;
        Ok(files()? != before)
    })
    .map(drop)
}

/// Annotates an object of each kind.
pub(crate) fn annotate(host: &Host) -> anyhow::Result<()> {
    let service = json!({
        "networks": ["shop_net"], "aliases": {"shop_net": ["www"]}, "ports_optional": true, "monitor_overlaps": true,
        "replicas": 0, "runner": "mine", "run": {"image": "web", "log_driver": "local", "oom_score_adj": 5},
    });
    for (method, path, mut body) in [
        ("POST", "/v1/cluster/update", json!({})),
        ("POST", "/v1/nodes/n1", json!({})),
        ("PUT", "/v1/networks/shop_net", json!({"labels": {"stack": "shop"}})),
        (
            "PUT",
            "/v1/configs/page",
            json!({"data": "eA==", "labels": {"stack": "shop"}}),
        ),
        ("PUT", "/v1/services/shop_web", service),
    ] {
        body["annotations"] = json!({"path": path});
        let (status, answer) = http(&host.socket(), method, path, None, &body.to_string())?;
        ensure!(status == 200, "{path}: {answer}");
    }
    Ok(())
}

#[test]
fn what_an_older_release_wrote_opens_whole() {
    for format in formats().unwrap() {
        in_lab("formats", 1, |lab| {
            let n1 = lab.host("n1")?;
            unpack_state(n1, &format.join("state.tar.gz"))?;
            n1.make_netns("own")?;
            if has_fields(&format) {
                provide_wireguard(n1)?;
            }
            n1.start_netd()?;
            let record = if has_records(&format) { NODE_RECORD } else { &[] };
            let fields = if has_fields(&format) { NODE_FIELDS } else { &[] };
            as_written(n1, &format, &[CLUSTER, NODE, record, fields])?;
            let access = n1.netctl("cluster inspect -f key=worker-access")?.ok()?.stdout;
            let reads_only = format.ends_with("1") || has_fields(&format);
            ensure!(
                access.contains(if reads_only { " read " } else { " operate " }),
                "an upgrade gives workers no rights: {access}"
            );
            n1.netctl("service scale db=2 --detach")?.ok()?;
            let upgrade: Value = n1.netctl("cluster upgrade -o json")?.json()?;
            ensure!(upgrade["finished"] == keeps_all_data(&format), "{upgrade}");
            Ok(())
        });
    }
}

fn unpack_state(host: &Host, archive: &Path) -> anyhow::Result<()> {
    tar("-xzf", archive, host.folder())?;
    // The log's path differs for each lab, unlike on a real host.
    let log = host.folder().join("state/raft");
    fs::write(host.folder().join("state/log-dir"), log.as_os_str().as_encoded_bytes())?;
    Ok(())
}

#[test]
fn the_state_of_a_restored_cluster_opens_whole() {
    for format in formats().unwrap().iter().filter(|format| has_named_facts(format)) {
        in_lab("formats-restored", 1, |lab| {
            let n1 = lab.host("n1")?;
            unpack_state(n1, &format.join("restored.tar.gz"))?;
            provide_wireguard(n1)?;
            n1.start_netd()?;
            let then: Value = serde_json::from_slice(&fs::read(format.join("told.json"))?)?;
            let now: Value = serde_json::from_str(&tests::managers::fresh(n1, RECOVERY)?)?;
            ensure!(holds(&now, &then[RECOVERY]), "{now} is not {}", then[RECOVERY]);
            same_answers(n1, format, &[CLUSTER])
        });
    }
}

#[test]
fn an_older_backup_is_restored_whole() {
    for format in formats().unwrap() {
        in_lab("formats-backup", 2, |lab| {
            let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
            if has_fields(&format) {
                lab.nodes().iter().try_for_each(provide_wireguard)?;
            }
            restore(n1, &format.join("backup.netd"))?;
            as_written(n1, &format, &[CLUSTER])?;
            if has_records(&format) {
                let backup = back_up(n1)?;
                n1.stop_netd()?;
                restore(n2, &backup)?;
                same_answers(n2, &format, &[CLUSTER]).context("after a backup by this release")?;
            }
            Ok(())
        });
    }
}

fn back_up(host: &Host) -> anyhow::Result<PathBuf> {
    let (file, key) = (host.folder().join("backup.netd"), host.folder().join("key"));
    let line = format!("cluster backup {} --key-file {}", file.display(), key.display());
    host.netctl(&line)?.ok()?;
    Ok(file)
}

fn restore(host: &Host, file: &Path) -> anyhow::Result<()> {
    host.start_netd()?;
    let key = host.folder().join("key");
    fs::write(&key, KEY)?;
    let line = format!(
        "cluster restore {} --key-file {} --advertise-addr {}",
        file.display(),
        key.display(),
        host.v4()
    );
    host.netctl(&line)?.ok().map(drop)
}

/// Run with the programs of a release (`NETD_BIN_DIR`) that writes a new format.
#[test]
#[ignore = "writes into the folder that NETD_WRITE_FORMAT names"]
fn write() {
    let folder = PathBuf::from(std::env::var(WRITE).expect(WRITE));
    in_lab("formats-write", 2, |lab| {
        let n1 = lab.host("n1")?;
        n1.start_netd()?;
        // The certificates must still be valid years later, and the log must have a snapshot.
        let settings = "--set cert-expiry=87600h --set snapshot-interval=10 --set format=0.4";
        n1.netctl(&format!("cluster init --advertise-addr eth0 {settings}"))?
            .ok()?;
        set_fields_of_format_5(n1)?;
        for line in [
            "network create app --subnet 10.77.0.0/16 --ipv6",
            "network create back --internal",
            "node label n1 zone=a",
            "service create web --network app --network back --replicas 2 --publish 90:80 --publish 53/udp --env A=1 \
             --label team=one --detach -- sleep 1000000",
            "service create db --network back --global --constraint node.labels.zone==a --detach -- sleep 1000000",
            "cluster update node-grace=20s",
        ] {
            n1.netctl(line)?.ok()?;
        }
        n1.attach("own", "app", Some("web"))?;
        let key = n1.folder().join("key");
        fs::write(&key, KEY)?;
        annotate(n1)?;
        begin_job(n1, &key)?;
        set_fields(n1)?;
        set_network_fields(n1, lab.host("n2")?)?;
        set_data_fields(n1)?;
        set_access_fields(n1)?;
        record_outage(n1, lab.host("n2")?)?;
        force_snapshot(n1)?;
        eventually("the last view on disk", Duration::from_secs(60), || {
            let has_job = |file| fs::read_to_string(n1.folder().join(file)).is_ok_and(|view| view.contains("ran_on"));
            Ok(has_job("state/intent.json") || has_job("state/intent-changes.json"))
        })?;
        // These commands stay in the log, after the snapshot.
        set_container_fields(n1)?;
        n1.netctl("cluster update volumes=stay-all")?.ok()?;
        let labels = r#"{"labels":{"late":"yes"},"annotations":{"late":"too"}}"#;
        ensure!(http(&n1.socket(), "PATCH", "/v1/secrets/key", None, labels)?.0 == 200);
        let mut said = json!({});
        for (asked, parts) in [
            CLUSTER,
            NODE,
            FILES_AND_JOBS,
            RECORDS,
            FIELDS,
            NAMED_FACTS,
            ALL_DATA,
            NODE_RECORD,
            NODE_FIELDS,
        ]
        .concat()
        {
            for part in parts {
                said[asked][*part] = told(n1, asked, part)?.with_context(|| format!("{asked} has no {part}"))?;
            }
        }
        let backup = back_up(n1)?;
        n1.stop_netd()?;
        tar("-czf", &folder.join("state.tar.gz"), n1.folder())?;
        fs::copy(&backup, folder.join("backup.netd"))?;
        // Only a restored cluster has the fields of a recovery, and of a node that it has not met.
        lab.host("n2")?.power_cut()?;
        fs::remove_dir_all(n1.folder().join("state"))?;
        restore(n1, &backup)?;
        said[RECOVERY] = serde_json::from_str(&tests::managers::fresh(n1, RECOVERY)?)?;
        n1.stop_netd()?;
        tar("-czf", &folder.join("restored.tar.gz"), n1.folder())?;
        fs::write(folder.join("told.json"), serde_json::to_string_pretty(&said)? + "\n")?;
        Ok(())
    });
}
