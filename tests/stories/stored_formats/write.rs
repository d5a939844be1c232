//! Writes the fixture of a new format.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use serde_json::json;
use tests::{in_lab, in_lab_with, managers::http, without_addresses};

use super::fields::{
    annotate, begin_job, record_deployment, record_files, record_outage, record_released_guards, record_rollback_image,
    set_access_fields, set_container_fields, set_data_fields, set_egress_fields, set_fields, set_fields_of_format_5,
    set_guards, set_network_fields, set_route_fields,
};
use super::fixture::{
    ALL_DATA, CLUSTER, CONNECTS_FROM, FIELDS, FILES_AND_JOBS, KEY, NAMED_FACTS, NODE, NODE_FIELDS, NODE_RECORD,
    RECORDS, RECOVERY, TUNNEL, WAIVED_ENCRYPTION, WORKER_DATA_PATH, back_up, restore, tar, told,
    wait_for_text_in_intent,
};

/// The folder that a release writes into.
const WRITE: &str = "NETD_WRITE_FORMAT";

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

/// Runs [`set_network_fields`] with a worker that reports one address, and connects from another.
fn join_worker_with_two_addresses(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    worker.script("ip address add $1/32 dev eth0", &[WORKER_DATA_PATH])?;
    let flags = format!("--advertise-addr {} --data-path-addr {WORKER_DATA_PATH}", worker.v4());
    set_network_fields(manager, worker, &flags)?;
    wait_for_text_in_intent(manager, CONNECTS_FROM)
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
        let settings = "--set cert-expiry=87600h --set snapshot-interval=10";
        n1.netctl(&format!("cluster init --advertise-addr eth0 {settings}"))?
            .ok()?;
        set_fields_of_format_5(n1)?;
        // This needs netd-run, which must not start the later services. So its commands, `Examined` and `Writers`,
        // precede the snapshot, and the readers see only their effects.
        record_files(n1)?;
        // An outside machine in the subnet of `app`. The leader records it before it allocates an address.
        n1.sh("ip neighbour add 10.77.200.9 lladdr 02:00:00:00:00:01 dev eth0")?
            .ok()?;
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
        wait_for_text_in_intent(n1, r#""outside_peers":["10.77.200.9"]"#)?;
        let key = n1.folder().join("key");
        fs::write(&key, KEY)?;
        annotate(n1)?;
        begin_job(n1, &key)?;
        set_fields(n1)?;
        join_worker_with_two_addresses(n1, lab.host("n2")?)?;
        set_data_fields(n1)?;
        set_access_fields(n1)?;
        set_route_fields(n1)?;
        set_egress_fields(n1)?;
        record_outage(n1, lab.host("n2")?)?;
        force_snapshot(n1)?;
        eventually("the last view on disk", Duration::from_secs(60), || {
            let has_job = |file| fs::read_to_string(n1.folder().join(file)).is_ok_and(|view| view.contains("ran_on"));
            Ok(has_job("state/intent.json") || has_job("state/intent-changes.json"))
        })?;
        // No further snapshot is taken, so a reader must replay the following commands.
        n1.netctl("cluster update snapshot-interval=10000 --detach")?.ok()?;
        n1.netctl("volume release drafts /mnt")?.ok()?;
        set_container_fields(n1)?;
        n1.netctl("service update device --gateway --detach")?.ok()?;
        set_guards(n1)?;
        record_deployment(n1)?;
        record_rollback_image(n1)?;
        record_released_guards(n1)?;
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
            TUNNEL,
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

/// Only a cluster that does not encrypt has the waiver. On loopback, it gets one if the kernel lacks WireGuard.
#[test]
#[ignore = "writes into the folder that NETD_WRITE_FORMAT names"]
fn write_on_loopback() {
    let folder = PathBuf::from(std::env::var(WRITE).expect(WRITE));
    in_lab_with("formats-write-lo", without_addresses(1), |lab| {
        let n1 = lab.host("n1")?;
        n1.use_default_encryption()?;
        n1.start_netd()?;
        n1.netctl("cluster init --advertise-addr lo --listen-addr 127.0.0.1 --set cert-expiry=87600h")?
            .ok()?;
        wait_for_text_in_intent(n1, WAIVED_ENCRYPTION)?;
        n1.stop_netd()?;
        tar("-czf", &folder.join("loopback.tar.gz"), n1.folder())
    });
}

/// Only a cluster that had open paths in format 6 lists them.
#[test]
#[ignore = "writes into the folder that NETD_WRITE_FORMAT names"]
fn write_after_an_upgrade() {
    let folder = PathBuf::from(std::env::var(WRITE).expect(WRITE));
    in_lab("formats-write-up", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.start_netd()?;
        n1.netctl("cluster init --advertise-addr eth0 --set cert-expiry=87600h --set format=0.6")?
            .ok()?;
        n1.script(
            "echo ann:worthless | netctl secret create staff -; netctl network create app; \
             netctl cluster update acme-email=a@example.org acme-directory=https://127.0.0.1:1/directory",
            &[],
        )?;

        let create = |name: &str, mut service: serde_json::Value| {
            service["networks"] = json!(["app"]);
            service["replicas"] = 0.into();
            let path = format!("/v1/services/{name}");
            service["run"] = json!({"image": "web"});
            let (status, answer) = http(&n1.socket(), "PUT", &path, None, &service.to_string())?;
            ensure!(status == 200, "{answer}");
            Ok(())
        };
        let guarded = json!({"shop.test": {"port": 80, "password": "staff"}});
        create("site", json!({"https_routes": guarded, "allow_from": ["192.0.2.0/24"]}))?;
        create("api", json!({"https_routes": {"shop.test/api": {"port": 80}}}))?;
        eventually("the upgrade to finish", Duration::from_secs(20), || {
            Ok(n1
                .netctl("cluster upgrade --finish --set encryption=off")?
                .ok()?
                .success())
        })?;

        let hook = json!({"shop.test/hook": {"port": 80}});
        create(
            "hook",
            json!({"https_routes": hook, "https_without_password": ["shop.test/hook"]}),
        )?;
        wait_for_text_in_intent(n1, "https_without_password")?;
        n1.netctl("service create db --network app --replicas 0 --policy-in enforce --publish 5432")?
            .ok()?;
        wait_for_text_in_intent(n1, "ports_opened_at")?;
        n1.stop_netd()?;
        tar("-czf", &folder.join("upgraded.tar.gz"), n1.folder())
    });
}
