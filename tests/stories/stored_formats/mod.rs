//! State written by older releases must open without loss. `tests/formats` holds each release's files and netctl's
//! output for them.
//!
//! # What release 0.1 ignores
//!
//! Later releases add these parts to format 1, and 0.1 can still read it:
//!
//! - `intent-changes.json`, and `records` in `intent.json`;
//! - `extras`, `runner`, `process`, `docker`, `dns` and `reserved` in `endpoints.json`;
//! - `endpoint-extras`, whose lines count only for the `epoch` in `endpoints.json`;
//! - the managers' secrets `wall-clock` and `worker-access`;
//! - the snapshot's extensions `refusal-causes`, `request-notes`, `newer-commands`, `clock` and `records`;
//! - spare bits in the BPF maps `affinity`, `reverse` and `forward`. Entries of 0.1 count as established.
//!
//! # What makes format 2
//!
//! Release 0.1 cannot read these parts, each of which is written from its first use:
//!
//! - services with a variant of `Further`, and names with `_`;
//! - commands for secrets, configs, jobs and `If-Match`, and `Command::Annotated`;
//! - the required extensions `files` and `jobs`, and `records` once it holds labels or annotations;
//! - `jobs` in `intent.json`, `ended-jobs.json`, and `run` and `ids` in netd-run's record of a container;
//! - rows with tagged extras in `gossip/view`.
//!
//! Format 3 holds `worker-access` as a secret of the managers, and the value `read` also as the annotation
//! `netd.confines-workers`. The later field `worker_access` overrides both.

pub(crate) mod completeness;
pub(crate) mod fields;
pub(crate) mod fixture;
mod write;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use model::api::{EndpointView, TaskFiles, UpgradeView};
use model::format::FINISH_COMMAND;
use serde_json::Value;
use tests::encryption::provide_wireguard;
use tests::{in_lab, in_lab_with, inspect_service, managers::http, without_addresses};

use fixture::{
    ADDRESS_MOVES, ALL_DATA, Asked, CLUSTER, CONNECTS_FROM, FIELDS, FILES_AND_JOBS, KEY, NAMED_ANSWERS, NAMED_FACTS,
    NODE, NODE_FIELDS, NODE_RECORD, PAUSED_QUARANTINES, PUSHED_IMAGE, RECORDS, RECOVERY, TUNNEL, VOLUME_WRITERS,
    back_up, has_current_files, restore, tar, told, wait_for_intent, wait_for_text_in_intent,
};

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

fn is_format_6_or_later(format: &Path) -> bool {
    keeps_all_data(format) && !format.ends_with("5")
}

fn is_format_7_or_later(format: &Path) -> bool {
    is_format_6_or_later(format) && !format.ends_with("6")
}

fn has_setting(host: &Host, key: &str, value: &str) -> anyhow::Result<()> {
    let cluster: model::api::ClusterView = host.netctl("cluster inspect -o json")?.json()?;
    let row = cluster.table.iter().find(|row| row.key == key);
    ensure!(
        row.is_some_and(|row| row.value == value),
        "{key}={value} is lost: {row:?}"
    );
    Ok(())
}

fn same_answers(host: &Host, format: &Path, asked: &[&[Asked]]) -> anyhow::Result<()> {
    let mut then: Value = serde_json::from_slice(&fs::read(format.join("told.json"))?)?;
    let recovery: Value = serde_json::from_str(&http(&host.socket(), "GET", RECOVERY, None, "")?.1)?;
    let is_raised = !is_format_6_or_later(format) && !upgrade_view(host)?.on_hold;
    if (recovery["at_ms"] != 0 || is_raised)
        && let Some(meta) = then["cluster inspect -o json"]["/meta"].as_object_mut()
    {
        // The record of a restore is a change of the cluster, and so is a new format.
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
    if is_format_6_or_later(format) {
        // The pause ends when the leader declares the fixture's absent worker dead, so this check comes first.
        wait_for_text_in_intent(host, PAUSED_QUARANTINES)?;
    }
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
        // Format 7 has one policy that stays, and calls it `stay`.
        let policy = if is_format_7_or_later(format) {
            "stay"
        } else {
            "stay-all"
        };
        has_setting(host, "volumes", policy)?;
        has_fields_of_format_5(host)?;
    }
    // The writers of these fixtures could still begin in format 4.
    if ["5", "6"].iter().any(|name| format.ends_with(name)) {
        wait_for_text_in_intent(host, r#""older_sharers":{"twin1":"#)?;
    }
    if is_format_6_or_later(format) {
        has_guards_of_format_6(host)?;
        has_files_of_format_6(host)?;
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
    let register = tests::managers::fresh(host, "/v1/volumes/register")?;
    ensure!(register.contains(r#""unnamed_target":"/mnt""#), "{register}");

    for (key, value) in [
        ("nat64", "on"),
        ("trusted-proxies", "192.0.2.0/24"),
        ("site-update-order", "start-first"),
        ("acme-dns-provider", "rfc2136"),
        ("acme-dns-secret", "dns"),
        ("acme-dns-image", "lego:7"),
        ("acme-dns-resolvers", "192.0.2.53:53"),
        ("acme-eab-secret", "account"),
    ] {
        has_setting(host, key, value)?;
    }

    wait_for_text_in_intent(host, ADDRESS_MOVES)?;
    wait_for_text_in_intent(host, r#""proxy_ports":{"routed":"#)?;
    wait_for_text_in_intent(host, r#""outside_peers":["10.77.200.9"]"#)
}

fn has_guards_of_format_6(host: &Host) -> anyhow::Result<()> {
    let spec = inspect_service(host, "guarded")?.service.spec;
    ensure!(
        spec.env.is_empty() && spec.allow_from.len() == 1,
        "the rollback is lost: {spec:?}"
    );
    let plan = host.netctl("stack rollback blog --dry-run")?.ok()?.stdout;
    ensure!(plan.contains("run.image"), "the deployment is lost: {plan}");

    let handovers = model::handover::read(&inspect_service(host, "blog_web")?.service.spec);
    let is_kept = handovers.values().any(|handover| {
        handover.has_left_file && handover.ours.contains("/srv/blog") && handover.theirs.contains("/srv/blog/posts")
    });
    ensure!(is_kept, "the handover is lost: {handovers:?}");

    let images = tests::managers::fresh(host, "/v1/images/rollbacks")?;
    ensure!(
        images.contains(PUSHED_IMAGE),
        "the image for a rollback is lost: {images}"
    );

    let successor = inspect_service(host, "wiki_admin")?.service.spec;
    ensure!(
        successor.allow_from.len() == 1 && successor.annotations.contains_key("netd.stack.inherited-guards"),
        "the inherited guard is lost: {successor:?}"
    );

    wait_for_text_in_intent(host, CONNECTS_FROM)?;
    wait_for_text_in_intent(host, r#""strict_protection":true"#)?;
    wait_for_text_in_intent(host, r#""acme_dns_wait_ms":120000"#)?;
    wait_for_text_in_intent(host, r#""access_log_off":true"#)
}

fn has_files_of_format_6(host: &Host) -> anyhow::Result<()> {
    wait_for_text_in_intent(host, VOLUME_WRITERS)?;
    wait_for_intent(
        host,
        "the files of keeps and diary, and the release of drafts",
        |intent| {
            has_current_files(intent, "keeps")
                && has_current_files(intent, "diary")
                && !has_current_files(intent, "drafts")
        },
    )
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
            if !is_format_6_or_later(&format) {
                is_on_hold(n1)?;
                return serves_after_the_finish(n1, &format);
            }

            same_answers(n1, &format, &[TUNNEL])?;
            n1.netctl("service scale db=2 --detach")?.ok()?;
            let upgrade = upgrade_view(n1)?;
            let current_directory = model::format::CURRENT.1.to_string();
            let is_current = format
                .file_name()
                .is_some_and(|name| name == current_directory.as_str());
            ensure!(upgrade.finished == is_current && !upgrade.on_hold, "{upgrade:?}");
            Ok(())
        });
    }
}

/// The node names the step to take, refuses changes, and has written nothing to the kernel.
fn is_on_hold(host: &Host) -> anyhow::Result<()> {
    let status = tests::status(host)?;
    let names_step = status.problems.iter().any(|problem| problem.contains(FINISH_COMMAND));
    ensure!(names_step && status.writes.runs == 0, "{status:?}");
    let links = host.script("ip -brief link", &[])?.stdout;
    ensure!(!links.lines().any(|link| link.starts_with("nv")), "{links}");

    for line in ["service scale db=2 --detach", "node label n1 a=b", "endpoint rm own"] {
        let refused = host.netctl(line)?;
        ensure!(
            !refused.success() && refused.stderr.contains(FINISH_COMMAND),
            "{refused:?}"
        );
    }
    let log = host.netd_log()?;
    ensure!(
        log.matches(FINISH_COMMAND).count() < 5,
        "the log repeats itself:\n{log}"
    );
    Ok(())
}

fn serves_after_the_finish(host: &Host, format: &Path) -> anyhow::Result<()> {
    if has_fields(format) {
        // The fixture's worker is absent, and the upgrade waits for it.
        let refused = host.netctl("cluster upgrade --finish")?;
        ensure!(refused.stderr.contains("n2 does not answer"), "{refused:?}");
        ensure!(upgrade_view(host)?.on_hold, "a refused finish has ended the hold");
        host.netctl("node rm --force n2")?.ok()?;
    }
    let encryption = if has_fields(format) { "on" } else { "off" };
    host.netctl(&format!("cluster upgrade --finish --set encryption={encryption}"))?
        .ok()?;
    ensure!(upgrade_view(host)?.finished);

    eventually("the node to serve", Duration::from_secs(30), || {
        let status = tests::status(host)?;
        let names_step = status.problems.iter().any(|problem| problem.contains(FINISH_COMMAND));
        let endpoint: EndpointView = host.netctl("endpoint inspect own -o json")?.json()?;
        let address = endpoint.v4.context("the endpoint has no address")?.to_string();
        Ok(!names_step && host.in_netns("own", &["ip", "address"])?.stdout.contains(&address))
    })?;
    let tunnel = if has_fields(format) { TUNNEL } else { &[] };
    eventually("the same answers", Duration::from_secs(30), || {
        same_answers(host, format, &[CLUSTER, NODE, tunnel]).map(|()| true)
    })?;
    host.netctl("service scale db=2 --detach")?.ok().map(drop)
}

fn upgrade_view(host: &Host) -> anyhow::Result<UpgradeView> {
    host.netctl("cluster upgrade -o json")?.json()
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
fn the_state_of_a_cluster_on_loopback_keeps_its_waiver() {
    for format in formats().unwrap().iter().filter(|format| is_format_7_or_later(format)) {
        in_lab_with("formats-lo", without_addresses(1), |lab| {
            let n1 = lab.host("n1")?;
            unpack_state(n1, &format.join("loopback.tar.gz"))?;
            n1.start_netd()?;
            has_setting(n1, "encryption", "waived")
        });
    }
}

#[test]
fn the_state_of_an_upgraded_cluster_keeps_its_open_paths() {
    for format in formats().unwrap().iter().filter(|format| is_format_7_or_later(format)) {
        in_lab("formats-up", 1, |lab| {
            let n1 = lab.host("n1")?;
            unpack_state(n1, &format.join("upgraded.tar.gz"))?;
            n1.start_netd()?;
            n1.sees_ready(1, Duration::from_secs(60))?;
            n1.netctl("node label n1 opened=yes")?.ok()?;
            wait_for_intent(n1, "the open paths beside a new label", |intent| {
                let is_new = intent.nodes.values().any(|node| node.labels.contains_key("opened"));
                is_new
                    && intent
                        .fields
                        .cluster
                        .paths_without_password
                        .contains_key("shop.test/api")
            })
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
            let said = restore(n1, &format.join("backup.netd"))?;
            let is_raised = said.contains("now has that of 0.6");
            ensure!(is_raised != is_format_6_or_later(&format), "{said}");
            let expected = if is_format_7_or_later(&format) { "0.7" } else { "0.6" };
            let upgrade = upgrade_view(n1)?;
            ensure!(upgrade.format == expected && !upgrade.on_hold, "{upgrade:?}");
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
