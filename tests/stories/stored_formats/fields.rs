//! Gives a cluster a value for each stored field.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use serde_json::json;
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{inspect_service, managers::http};

use super::fixture::{
    ADDRESS_MOVES, PAUSED_QUARANTINES, PUSHED_IMAGE, VOLUME_WRITERS, has_current_files, told, wait_for_intent,
    wait_for_text_in_intent,
};

/// Turns `nat64` on, and keeps an unnamed volume.
pub(super) fn set_fields_of_format_5(host: &Host) -> anyhow::Result<()> {
    host.netctl("cluster update nat64=on")?.ok()?;
    host.start_runner()?;
    host.netctl("service create keeps --volumes stay-all --mount type=volume,target=/mnt -- sleep 1000000")?
        .ok()?;
    eventually("the volume in the register", Duration::from_secs(20), || {
        Ok(tests::managers::fresh(host, "/v1/volumes/register")?.contains("/mnt"))
    })?;
    host.netctl("service scale keeps=0")?.ok()?;
    host.stop_runner().map(drop)
}

/// Records the files of the services `diary` and `drafts`, and who has written to the volume of `diary`.
pub(super) fn record_files(host: &Host) -> anyhow::Result<()> {
    host.start_runner()?;
    for name in ["diary", "drafts"] {
        host.script(
            "netctl service create $1 --volumes stay-all --mount type=volume,source=$1,target=/mnt \
             -- sh -c 'echo row >/mnt/rows; exec sleep 1000000'",
            &[name],
        )?;
        wait_for_intent(host, "the record of the files", |intent| {
            has_current_files(intent, name)
        })?;
        host.netctl(&format!("service scale {name}=0"))?.ok()?;
    }

    // The leader learns of the writers when it searches for the volume of a new replica.
    host.netctl("service scale diary=1")?.ok()?;
    wait_for_text_in_intent(host, VOLUME_WRITERS)?;
    host.netctl("service scale diary=0")?.ok()?;

    host.stop_runner().map(drop)
}

/// Stops a worker's netd while it enforces policy on `app`, and waits until the manager has stored the consequences.
/// It follows [`set_access_fields`].
pub(super) fn record_outage(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    worker.attach("far", "app", Some("site"))?;
    eventually("the manager to know the endpoint", Duration::from_secs(20), || {
        Ok(!inspect_service(manager, "site")?.backends.is_empty())
    })?;

    worker.stop_netd()?;
    wait_for_text_in_intent(manager, r#""outage":"#)?;
    wait_for_text_in_intent(manager, PAUSED_QUARANTINES)?;
    eventually("the withheld addresses", Duration::from_secs(20), || {
        Ok(fs::read_to_string(manager.folder().join("state/endpoints.json"))?.contains(r#""withheld":"#))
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

/// Sets the fields of encryption, of a worker, and of addresses. The worker joins with the further `join_flags`.
pub(crate) fn set_network_fields(manager: &Host, worker: &Host, join_flags: &str) -> anyhow::Result<()> {
    provide_wireguard(manager)?;
    provide_wireguard(worker)?;
    manager
        .netctl("cluster update encryption-port=7950 worker-access=read privileged-tasks=deny")?
        .ok()?;
    set_encryption(manager, "on")?;
    worker.start_netd()?;
    let token = manager.netctl("cluster token worker -q")?.ok()?.stdout;
    let flags = format!("--behind-nat --availability drain {join_flags}");
    let join = format!("cluster join {} {} {flags}", token.trim(), manager.v4());
    worker.netctl(join.trim_end())?.ok()?;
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
pub(super) fn set_access_fields(host: &Host) -> anyhow::Result<()> {
    let settings = json!({"set": {
        "acme-email": "me@shop.test", "acme-directory": "https://ca.test/", "https-image": "proxy:7",
        "acme-ca": told(host, "cluster inspect -o json", "/root")?, "https-constraints": "node.labels.edge==1",
    }});
    let service = json!({
        "networks": ["app"], "replicas": 0, "runner": "mine", "run": {"image": "web"}, "https": {"shop.test": {"port": 80}},
        "allow_link_local": ["169.254.77.7"], "drain_delay_ms": 1, "read_metrics": true,
        "policy_in": "enforce", "policy_out": "audit", "allow_link_local_v6": ["fd00:ec2::254"],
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

/// Sets the fields of routes, front proxies and DNS challenges. It follows [`set_access_fields`].
pub(super) fn set_route_fields(host: &Host) -> anyhow::Result<()> {
    host.script(
        "echo ann:worthless | netctl secret create staff -; echo DNS_TOKEN=worthless | netctl secret create dns -; \
         printf 'EAB_KID=id\nEAB_HMAC_KEY=d29ydGhsZXNz\n' | netctl secret create account -",
        &[],
    )?;
    host.netctl(
        "cluster update trusted-proxies=192.0.2.0/24 site-update-order=start-first acme-dns-provider=rfc2136 \
         acme-dns-secret=dns acme-dns-image=lego:7 acme-dns-resolvers=192.0.2.53:53 acme-eab-secret=account \
         https-access-log=off acme-dns-wait=2m",
    )?
    .ok()?;

    let service = json!({
        "networks": ["app"], "replicas": 0, "runner": "mine", "run": {"image": "web"},
        "update_stops_first": true, "rollback_stops_first": true,
        "https_routes": {
            "shop.test/api": {
                "port": 81, "strip_prefix": true, "password": "staff", "headers": {"X-A": "1"}, "upstream": "h2c",
            },
            "www.shop.test": {"redirect": "https://shop.test", "challenge": "http"},
        },
    });
    let (status, answer) = http(&host.socket(), "PUT", "/v1/services/routed", None, &service.to_string())?;
    ensure!(status == 200, "{answer}");
    wait_for_text_in_intent(host, r#""proxy_ports":{"routed":"#)
}

/// Sets the fields of egress, and of an address that a job moves. netd-run is stopped, so the move stays under way.
pub(super) fn set_egress_fields(host: &Host) -> anyhow::Result<()> {
    for line in [
        "service create leaves --network app --replicas 0 --runner mine --egress 198.18.0.84 --detach",
        "service create mover --mode replicated-job --replicas 0 --detach -- true",
        "address add 203.0.113.7 --moved-by mover --translated --job-timeout 1h --detach",
    ] {
        host.netctl(line)?.ok()?;
    }
    wait_for_text_in_intent(host, ADDRESS_MOVES)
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

/// Leaves the record of an open deployment, which has replaced the image of a service with a handover.
pub(super) fn record_deployment(host: &Host) -> anyhow::Result<()> {
    let handovers = r#"{"blog_old":{"has_left_file":true,"ours":["/srv/blog"],"theirs":["/srv/blog/posts"]}}"#;
    for (id, method, image) in [(1, "PUT", "blog:1"), (2, "PATCH", "blog:2")] {
        let spec = json!({
            "replicas": 0,
            "runner": "mine",
            "labels": {model::STACK_LABEL: "blog"},
            "annotations": {"netd.stack.takes-over": handovers},
            "run": {"image": image},
        });
        let path = format!("/v1/services/blog_web?resolve_image=false&deployment={id}");
        let (status, answer) = http(&host.socket(), method, &path, None, &spec.to_string())?;
        ensure!(status == 200, "{answer}");
    }
    Ok(())
}

/// Leaves the record of a deployment that has replaced a pushed image.
pub(super) fn record_rollback_image(host: &Host) -> anyhow::Result<()> {
    for (id, method, image) in [(1, "PUT", PUSHED_IMAGE), (2, "PATCH", "album:2")] {
        let spec = json!({
            "replicas": 0, "runner": "mine", "labels": {model::STACK_LABEL: "album"}, "run": {"image": image},
        });
        let path = format!("/v1/services/album_web?resolve_image=false&deployment={id}");
        let (status, answer) = http(&host.socket(), method, &path, None, &spec.to_string())?;
        ensure!(status == 200, "{answer}");
    }
    Ok(())
}

/// Removes a stack's service that has an allow list, and deploys a successor, which inherits that list.
///
/// This leaves a secret `released-guards.*` of the managers. No reader checks it, because it expires after a week.
pub(super) fn record_released_guards(host: &Host) -> anyhow::Result<()> {
    host.netctl(&format!(
        "service create wiki_admin --replicas 0 --runner mine --label {}=wiki --allow-from 192.0.2.0/24 --detach",
        model::STACK_LABEL
    ))?
    .ok()?;
    let (status, answer) = http(&host.socket(), "DELETE", "/v1/services/wiki_admin", None, "")?;
    ensure!(status == 200, "{answer}");

    let successor = json!({"replicas": 0, "runner": "mine", "labels": {model::STACK_LABEL: "wiki"}});
    let path = "/v1/services/wiki_admin?resolve_image=false";
    let (status, answer) = http(&host.socket(), "PUT", path, None, &successor.to_string())?;
    ensure!(status == 200 && answer.contains("inherits"), "{answer}");
    Ok(())
}

/// Lets an update roll back with its guards.
pub(super) fn set_guards(host: &Host) -> anyhow::Result<()> {
    for line in [
        "service create guarded --runner mine --constraint node.hostname==n1 --update-failure-action rollback",
        "service update guarded --allow-from 192.0.2.0/24 --env RELEASE=2",
    ] {
        host.netctl(&format!("{line} --detach"))?.ok()?;
    }

    let generation = inspect_service(host, "guarded")?.service.generation;
    let failure = json!({"state": "failed", "generation": generation}).to_string();
    eventually("the rollback", Duration::from_secs(60), || {
        http(&host.socket(), "PUT", "/v1/tasks/guarded.1/status", None, &failure)?;
        Ok(inspect_service(host, "guarded")?.service.generation != generation)
    })?;
    Ok(())
}
