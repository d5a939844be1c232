//! Edits and accidents that endanger a database. Each runs with both clients.

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host, Lab, eventually};
use serde_json::{Value, json};
use tests::containers::{crash, wait_for_containers};
use tests::docker_api::Tool;
use tests::half_alive::HalfFault;
use tests::managers::all_reached;
use tests::stores::Store;

use super::cluster::{Cluster, LIMIT, RELEASE, REMOVE, VOLUMES};
use super::rollbacks;
use super::servers::{self, EXPOSED_IMAGE};
use super::stack::{HOME, NEW_PORT, OLD_PORT, Stack, expand, stack_file, store_with};

const IMAGE_WITH_VOLUME: &str = "STORE-with-volume:1";

/// No prune deletes a service's volume.
const REMOVE_ALL: &str = "docker container prune -f; docker volume rm $(docker volume ls -q)";

type Case = fn(&mut Stack<'_>) -> Result<()>;

const CASES: &[(&str, Case)] = &[
    ("global-start-first", global_start_first_update),
    ("scale-and-rename", rename_after_scaling),
    ("boot-without-volumes", boot_without_volumes),
    ("pruned-volume", pruned_volume),
    ("pruned-compose-volume", pruned_volume_of_compose),
    ("rename-with-path", rename_with_another_path),
    ("rename-with-repository", rename_with_another_repository),
    ("major-upgrade", major_upgrade),
    ("undone-upgrade", rollbacks::major_upgrade),
    ("swap-and-port", rollbacks::swap_with_new_port),
    ("undone-swap", rollbacks::swap_of_volumes),
    ("undone-twice", rollbacks::repeated_with_absent_node),
    ("staging", second_stack_with_the_same_bind),
    ("renamed-volume", renamed_volume),
    ("sidecar-first", renamed_volume_after_its_sidecar),
    ("rename-with-image-volume", rename_with_a_volume_of_the_image),
    ("back-as-global", removed_stack_returns_as_global),
    ("global-with-image-volume", image_volume_returns_as_global),
    ("lost-tunnel", lost_tunnel_during_an_update),
    ("demotion", update_after_a_demotion),
    ("twins", twins_of_a_script_wait),
    ("server-scaled", servers::second_server_on_one_node),
    ("server-on-shared-storage", servers::second_server_on_shared_storage),
    ("server-cut-off", servers::writer_is_cut_off),
    ("server-with-local-plugin", servers::drain_with_local_plugin),
    ("server-with-subpath", servers::another_subpath),
    ("server-with-bind", servers::same_bind_outside_stacks),
    ("server-with-home-label", servers::label_of_a_home_lifts_no_check),
    ("server-and-sharers", servers::ordinary_sharing),
];

pub(super) fn run_all(lab: &Lab) -> Result<()> {
    let cluster = Cluster::form(lab)?;
    for node in lab.nodes() {
        for store in Store::ALL {
            store.import_image(node, "lab:1", &expand("STORE:1", store), &[])?;
            store.import_image(node, "lab:1", &expand(IMAGE_WITH_VOLUME, store), &["VOLUME /data"])?;
            let changes = ["VOLUME /data", &expand("EXPOSE PORT", store)];
            store.import_image(node, "lab:1", &expand(EXPOSED_IMAGE, store), &changes)?;
            node.docker(&expand("tag STORE:1 mirror/STORE-fork:1", store))?.ok()?;
        }
    }

    let filter = std::env::var("NETD_LAB_CASES").unwrap_or_default();
    let mut runs = 0;
    let mut failed = Vec::new();
    for tool in [Tool::Docker, Tool::Netctl] {
        for (title, case) in CASES {
            let title = format!("{title}/{tool:?}").to_lowercase();
            let needs_newer_engine = title.contains("subpath") && Engine::of_environment()? == Engine::V20;
            if needs_newer_engine || !filter.split(',').any(|text| title.contains(text)) {
                continue;
            }

            runs += 1;
            println!("{title}");
            cluster.netctl("cluster update node-grace=10s")?;
            let mut stack = Stack::new(&cluster, format!("shop{runs}"), tool)?;
            let result = case(&mut stack);
            stack.stop_clients();

            for (store, counts) in Store::ALL.iter().zip(stack.counts) {
                println!(
                    "    {store:?}: {} rows acknowledged, {} lost",
                    counts.acknowledged, counts.lost
                );
            }
            if let Err(error) = result {
                println!("    FAILED: {error:#}\n    the status: {}", cluster.status()?);
                failed.push(title);
            }
            cluster.reset()?;
        }
    }

    ensure!(runs > 0, "no case matches {filter:?}");
    ensure!(failed.is_empty(), "these cases failed: {failed:?}");
    Ok(())
}

fn global_start_first_update(stack: &mut Stack<'_>) -> Result<()> {
    let mut service = store_with(json!({"deploy": {
        "mode": "global",
        "placement": {"constraints": [format!("node.hostname=={HOME}")]},
        "update_config": {"order": "start-first"},
    }}));
    stack.begin(&service)?;

    service["environment"] = json!({"RELEASE": "2"});
    stack.deploy(&json!({"STORE": service}), "")?;
    stack.wait_until_updated("STORE")?;
    stack.check_rows()
}

/// Publishes the port of each replica on its own node only, so that a client stays with one database.
fn host_port() -> Value {
    json!([{"mode": "host", "published": "#1PORT#", "target": "#PORT#"}])
}

/// Starts a second replica of `service` on `node`.
fn add_replica(stack: &mut Stack<'_>, service: &Value, node: &str) -> Result<()> {
    let mut scaled = service.clone();
    scaled["deploy"]["replicas"] = 2.into();

    stack.cluster.netctl("node pause n1 n3")?;
    stack.cluster.netctl(&format!("node activate {node}"))?;
    stack.deploy(&json!({"STORE": scaled}), "")?;
    stack.wait_until_updated("STORE")?;
    stack.cluster.netctl("node activate n1 n3")?;
    stack.expect_empty_starts(1)
}

fn rename_after_scaling(stack: &mut Stack<'_>) -> Result<()> {
    let service = store_with(json!({"ports": host_port(), "deploy": {"replicas": 1}}));
    stack.begin(&service)?;
    add_replica(stack, &service, "n1")?;
    stack.check_rows()?;
    stack.deploy(&json!({"STORE": service}), "")?;
    wait_for_containers(stack.cluster.lab, Store::ALL.len())?;

    stack.deploy(
        &json!({"new-STORE": store_with(json!({"ports": [NEW_PORT]}))}),
        "--prune",
    )?;
    stack.wait_until_updated("new-STORE")?;
    wait_for_containers(stack.cluster.lab, Store::ALL.len())?;
    stack.check_rows()
}

/// The disk with the volumes is not mounted at the first boot, and is back at the second.
fn boot_without_volumes(stack: &mut Stack<'_>) -> Result<()> {
    let home = stack.cluster.lab.host(HOME)?;
    stack.begin(&store_with(json!({})))?;

    // The node is back before the leader takes its tasks, which it has last seen running.
    stack.cluster.netctl("cluster update node-grace=10m")?;
    crash(home)?;
    home.script("mv $1 $1.disk; mkdir $1", &[VOLUMES])?;
    stack.cluster.boot(home)?;
    let wait = stack.expect_wait("STORE", RELEASE);

    crash(home)?;
    home.script("rm -r $1; mv $1.disk $1", &[VOLUMES])?;
    stack.cluster.boot(home)?;
    wait?;
    stack.check_rows()
}

fn pruned_volume(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({})))?;
    restore_and_release(stack, stack.cluster.lab.host(HOME)?)
}

/// Only netctl deploys Compose projects, so the two runs of this case differ in where the unnamed volume comes from.
fn pruned_volume_of_compose(stack: &mut Stack<'_>) -> Result<()> {
    let manager = stack.cluster.manager;
    let service = match stack.tool {
        Tool::Docker => json!({"image": IMAGE_WITH_VOLUME, "volumes": []}),
        Tool::Netctl => json!({"volumes": ["/data"]}),
    };
    let file = stack_file(&json!({"STORE": store_with(service)}))?;
    std::fs::write(manager.path_from_outside("/run/stack.yml"), file.to_string())?;

    let compose = format!("cd /run; docker compose -f stack.yml -p {}", stack.name);
    manager.script(&format!("{compose} up -d"), &[])?;
    stack.expect_empty_starts(1)?;
    stack.start_clients(manager.name())?;

    manager.script(&format!("{compose} stop"), &[])?;
    let takeover = manager.script(
        "cd /run; netctl stack deploy --spec compose --resolve-image never -c stack.yml $1",
        &[&stack.name],
    );
    manager.script(&format!("{compose} down"), &[])?;
    takeover?;
    stack.check_rows()?;

    // A prune without `-a` spares the volumes, although Docker has made them for one container each.
    if Engine::of_environment()? == Engine::V28 {
        drain(stack.cluster, manager)?;
        manager.docker("volume prune -f")?.ok()?;
        stack.cluster.netctl(&format!("node activate {}", manager.name()))?;
        stack.check_rows()?;
    }
    restore_and_release(stack, manager)
}

/// Deletes the volumes twice, and tries both ways out: a backup, and a new beginning.
fn restore_and_release(stack: &mut Stack<'_>, node: &Host) -> Result<()> {
    // The files appear at once, since a task starts as soon as its directory has any.
    const RESTORE: &str = "cd $1.backup
        for volume in */; do docker volume create ${volume%/}; mv -T $volume/_data $1/$volume/_data; done";

    prune_while_drained(stack.cluster, node)?;
    stack.expect_wait("STORE", RELEASE)?;
    node.script(RESTORE, &[VOLUMES])?;
    stack.check_rows()?;

    stack.stop_clients();
    prune_while_drained(stack.cluster, node)?;
    let messages = stack.expect_wait("STORE", RELEASE)?;
    stack.follow_hints(&messages, RELEASE)?;
    stack.expect_empty_starts(1)
}

/// Waits until the stores have stopped, and netd-run has finished its work on their volumes.
fn drain(cluster: &Cluster<'_>, node: &Host) -> Result<()> {
    cluster.netctl(&format!("node drain --detach {}", node.name()))?;
    eventually("the stores to stop", LIMIT, || {
        let find = "docker ps -q; find $1 -maxdepth 2 -name 'netd-keep' -o -name 'netd-parked*'";
        Ok(node.script(find, &[VOLUMES])?.stdout.is_empty())
    })
    .map(drop)
}

fn prune_while_drained(cluster: &Cluster<'_>, node: &Host) -> Result<()> {
    drain(cluster, node)?;
    node.script("rm -rf $1.backup; cp -a $1 $1.backup", &[VOLUMES])?;
    node.script(REMOVE_ALL, &[])?;
    let left = node.docker("volume ls -q")?.ok()?.stdout;
    ensure!(left.is_empty(), "the prune has left {left}");

    cluster.netctl(&format!("node activate {}", node.name())).map(drop)
}

fn rename_with_another_path(stack: &mut Stack<'_>) -> Result<()> {
    let changes = json!({"volumes": ["STORE:/store"], "environment": {"DATA": "/store"}, "ports": [NEW_PORT]});
    rename_without_pruning(stack, changes)
}

fn rename_with_another_repository(stack: &mut Stack<'_>) -> Result<()> {
    rename_without_pruning(stack, json!({"image": "mirror/STORE-fork:1", "ports": [NEW_PORT]}))
}

fn rename_without_pruning(stack: &mut Stack<'_>, changes: Value) -> Result<()> {
    stack.begin(&store_with(json!({})))?;
    stack.deploy(&json!({"new-STORE": store_with(changes)}), "")?;
    take_over_by_hint(stack)
}

/// `new-STORE` waits while `STORE` serves, and has all its rows once the hint has removed that.
fn take_over_by_hint(stack: &mut Stack<'_>) -> Result<()> {
    // Until the other store's new service is created, a task may also wait for that store's files, with another hint.
    let messages = stack.expect_wait("new-STORE", &format!("after a rename, run `{REMOVE}"))?;
    stack.check_rows()?;

    stack.follow_hints(&messages, REMOVE)?;
    stack.wait_until_updated("new-STORE")?;
    stack.check_rows()
}

fn major_upgrade(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({})))?;

    let services = json!({
        "STORE": store_with(json!({"volumes": ["STORE-next:/data"], "ports": []})),
        "old-STORE": store_with(json!({"environment": {"ROLE": "old"}, "ports": [NEW_PORT]})),
    });
    stack.deploy(&services, "")?;
    stack.wait_until_updated("old-STORE")?;
    stack.expect_empty_starts(1)?;
    stack.check_rows()
}

fn second_stack_with_the_same_bind(stack: &mut Stack<'_>) -> Result<()> {
    let bind = stack.create_bind("")?;
    stack.begin(&store_with(json!({"volumes": [bind]})))?;

    let mut service = store_with(json!({"volumes": [bind], "environment": {"STAGE": "staging"}, "ports": []}));
    let mut staging = Stack::new(stack.cluster, format!("{}-staging", stack.name), stack.tool)?;
    staging.deploy(&json!({"STORE": service}), "")?;
    stack.expect_empty_starts(1)?;
    stack.check_rows()?;

    // A constraint leaves a third stack no other node.
    service["deploy"] = json!({"placement": {"constraints": [format!("node.hostname=={HOME}")]}});
    let mut pinned = Stack::new(stack.cluster, format!("{}-pinned", stack.name), stack.tool)?;
    pinned.deploy(&json!({"STORE": service}), "")?;
    pinned.expect_wait("STORE", "netd.share-data")?;

    service["volumes"][0] = stack.create_bind("-own")?.into();
    pinned.deploy(&json!({"STORE": service}), "")?;
    stack.expect_empty_starts(1)?;
    stack.check_rows()
}

fn renamed_volume(stack: &mut Stack<'_>) -> Result<()> {
    let service = store_with(json!({}));
    let renamed = json!({"STORE": store_with(json!({"volumes": ["STORE-renamed:/data"]}))});
    stack.begin(&service)?;

    // The old tasks serve during the wait, and the old file ends it.
    stack.deploy(&renamed, "")?;
    stack.expect_wait("STORE", RELEASE)?;
    stack.check_rows()?;
    stack.deploy(&json!({"STORE": service}), "")?;
    stack.wait_until_updated("STORE")?;
    stack.check_rows()?;

    stack.stop_clients();
    stack.deploy(&renamed, "")?;
    let messages = stack.expect_wait("STORE", RELEASE)?;
    stack.follow_hints(&messages, RELEASE)?;
    stack.expect_empty_starts(1)?;

    let home = stack.cluster.lab.host(HOME)?;
    for volume in stack.names("STORE") {
        home.script("ls $1/$2/_data | grep -q .", &[VOLUMES, &volume])
            .context("a release must delete nothing")?;
    }
    Ok(())
}

/// The first deployment makes the order in which Docker's client may send the services of the second one.
fn renamed_volume_after_its_sidecar(stack: &mut Stack<'_>) -> Result<()> {
    let service = store_with(json!({}));
    stack.begin(&service)?;

    let sidecar = json!({
        "image": "lab:1",
        "command": ["sh", "-c", "date >/shared/log; exec sleep 86400"],
        "volumes": ["STORE-renamed:/shared"],
        "stop_grace_period": "1s",
        "deploy": {"placement": {"constraints": [format!("node.hostname=={HOME}")]}},
    });
    stack.deploy(&json!({"STORE": service, "sidecar-STORE": sidecar}), "")?;
    let home = stack.cluster.lab.host(HOME)?;
    for volume in stack.names("STORE-renamed") {
        eventually("the sidecar to write", LIMIT, || {
            home.script("test -s $1/$2/_data/log", &[VOLUMES, &volume])
                .map(|_| true)
        })?;
    }

    let renamed = store_with(json!({"volumes": ["STORE-renamed:/data"]}));
    stack.deploy(&json!({"STORE": renamed, "sidecar-STORE": sidecar}), "")?;
    stack.expect_wait("STORE", "in a directory of")?;
    stack.check_rows()?;

    stack.deploy(&json!({"STORE": service}), "--prune")?;
    stack.wait_until_updated("STORE")?;
    stack.check_rows()
}

fn rename_with_a_volume_of_the_image(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({"image": IMAGE_WITH_VOLUME, "volumes": []})))?;
    find_kept_volumes_by_hint(stack, "new-STORE", json!({"ports": [NEW_PORT]}))?;
    stack.check_rows()
}

/// Deploys `service` without a mount, and then with the kept volume that its message names.
fn find_kept_volumes_by_hint(stack: &mut Stack<'_>, service: &str, mut changes: Value) -> Result<()> {
    let kept_volumes = stack.cluster.lab.host(HOME)?.docker("volume ls -q")?.ok()?.stdout;
    changes["image"] = IMAGE_WITH_VOLUME.into();
    let mut file = stack_file(&json!({service: store_with(changes.clone())}))?;

    changes["volumes"] = json!([]);
    stack.deploy_dangerous(&json!({service: store_with(changes)}), "--prune")?;
    let messages = stack.expect_wait(service, "mount")?;

    for (index, store) in Store::ALL.into_iter().enumerate() {
        let volume = kept_volumes.lines().find(|name| name.contains(store.name()));
        let volume = volume.with_context(|| format!("{store:?} has none of {kept_volumes}"))?;
        // netctl's refusal is a single message, about the first store.
        ensure!(
            messages.get(index).is_none_or(|message| message.contains(volume)),
            "the message does not name {volume}"
        );
        file["volumes"][store.name()] = json!({"external": true, "name": volume});
    }
    stack
        .tool
        .deploy(stack.cluster.manager, &stack.name, &file, "--prune")?
        .ok()?;
    stack.wait_until_updated(service)
}

fn remove_stack(stack: &Stack<'_>) -> Result<()> {
    stack
        .tool
        .run(stack.cluster.manager, &format!("stack rm {}", stack.name))?
        .ok()?;
    wait_for_containers(stack.cluster.lab, 0)
}

/// The tasks of the other two nodes are new replicas, as after scaling.
fn removed_stack_returns_as_global(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({})))?;
    remove_stack(stack)?;

    let service = store_with(json!({"ports": host_port(), "deploy": {"mode": "global"}}));
    stack.deploy(&json!({"STORE": service}), "")?;
    stack.expect_empty_starts(2)?;
    stack.check_rows()
}

fn image_volume_returns_as_global(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({"image": IMAGE_WITH_VOLUME, "volumes": []})))?;
    remove_stack(stack)?;

    find_kept_volumes_by_hint(
        stack,
        "STORE",
        json!({"ports": host_port(), "deploy": {"mode": "global"}}),
    )?;
    stack.expect_empty_starts(2)?;
    stack.check_rows()
}

fn lost_tunnel_during_an_update(stack: &mut Stack<'_>) -> Result<()> {
    let cluster = stack.cluster;
    let service = store_with(json!({"volumes": [stack.create_bind("")?], "ports": host_port()}));
    stack.begin(&service)?;
    add_replica(stack, &service, "n3")?;
    stack.start_clients("n3")?;

    // This task leaves n3 when the leader gives that node up.
    cluster.netctl("node pause n1 n2")?;
    cluster.netctl(&format!(
        "service create canary --network {}_default --image lab:1 --stop-grace-period 1s -- sleep 86400",
        stack.name
    ))?;
    cluster.netctl("node activate n1 n2")?;

    let deploy = json!({"replicas": 2, "update_config": {"delay": "1h"}});
    let without_bind = store_with(json!({"volumes": [], "ports": host_port(), "deploy": deploy}));
    stack.deploy(&json!({"STORE": without_bind}), "")?;
    let messages = stack.expect_wait("STORE", RELEASE)?;
    stack.follow_hints(&messages, RELEASE)?;
    stack.expect_empty_starts(1)?;

    let heal = HalfFault::BlockedPort(4789).begin(cluster.lab, cluster.lab.host("n3")?, cluster.manager)?;
    let evacuation = eventually("the canary to leave n3", LIMIT, || {
        Ok(cluster
            .desired_tasks("canary")?
            .iter()
            .any(|task| task.hostname != "n3"))
    });
    heal()?;
    evacuation?;

    for name in stack.names("STORE") {
        let tasks = cluster.desired_tasks(&name)?;
        ensure!(
            tasks.iter().all(|task| task.slot != 2 || task.hostname == "n3"),
            "slot 2 has left its bind: {tasks:?}"
        );
    }
    stack.check_rows()
}

fn store_on_a_manager() -> Value {
    store_with(json!({"deploy": {"placement": {"constraints": ["node.role==manager"]}}}))
}

fn demotion_leaves_the_stores_running(stack: &mut Stack<'_>) -> Result<()> {
    let manager = stack.cluster.manager;
    stack.cluster.netctl(&format!("node promote {HOME}"))?;
    all_reached(manager, 2)?;
    stack.begin(&store_on_a_manager())?;

    stack.tool.run(manager, &format!("node demote {HOME}"))?.ok()?;
    all_reached(manager, 1)?;
    stack.wait_until_updated("STORE")?;
    stack.check_rows()?;
    stack.wait_until_running_on("STORE", &[HOME])
}

/// The constraint applies again at the next update.
fn update_after_a_demotion(stack: &mut Stack<'_>) -> Result<()> {
    demotion_leaves_the_stores_running(stack)?;

    let mut service = store_on_a_manager();
    service["environment"] = json!({"RELEASE": "2"});
    stack.deploy_dangerous(&json!({"STORE": service}), "")?;
    stack.expect_wait("STORE", "netctl volume move")?;
    for volume in stack.names("STORE") {
        stack.cluster.netctl(&format!("volume move {volume} n1"))?;
    }
    stack.wait_until_running_on("STORE", &["n1"])?;
    stack.check_rows()
}

/// Creates `service` outside any stack, on the volume `STORE`. Its host name is its own name.
fn create_by_script(stack: &Stack<'_>, service: &str, port: &str) -> Result<()> {
    let flags = format!(
        "--hostname {service} --constraint node.hostname=={HOME} --publish {port} --mount type=volume,source={}_STORE,target=/data",
        stack.name
    );
    stack.create_by_script(service, "STORE:1", &flags)
}

fn twins_of_a_script_wait(stack: &mut Stack<'_>) -> Result<()> {
    create_by_script(stack, "STORE", OLD_PORT)?;
    stack.expect_empty_starts(1)?;
    stack.start_clients(HOME)?;

    create_by_script(stack, "new-STORE", NEW_PORT)?;
    take_over_by_hint(stack)
}
