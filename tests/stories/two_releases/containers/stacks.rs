//! Stacks and Compose projects while a cluster has programs of both releases.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Host, Lab, Output};
use serde_json::{Map, Value, json};
use tests::stores::{Client, Store};
use tests::{in_lab, tasks_of};

use super::{finish, form_old_cluster, install, list_containers, old_programs, start_netd};
use crate::two_releases::UNENCRYPTED;

const LIMIT: Duration = Duration::from_secs(300);

/// Deploys with the netctl of the old release, or with today's. Afterwards the host's netctl is today's.
fn deploy(host: &Host, is_old: bool, stack: &str, file: &Value, flags: &str) -> Result<Output> {
    host.use_programs(is_old.then_some(old_programs()?).as_deref())?;
    fs::write(host.path_from_outside("/run/stack.json"), file.to_string())?;
    let line = format!("netctl stack deploy --resolve-image never {flags} -c - {stack} </run/stack.json");
    let output = host.spawn("deployment", &["sh", "-c", &line])?.wait(LIMIT);
    host.use_programs(None).and(output)
}

/// PostgreSQL has a named volume, and Redis the unnamed one of its image. web has an unnamed one from the file.
fn project(release: &str) -> Value {
    let mut services = json!({
        "postgres": {
            "image": "postgres:1",
            "ports": [{"published": "5432", "target": 5432}],
            "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
        },
        "redis": {"image": "redis:1", "ports": [{"published": "6379", "target": 6379}]},
        "web": {
            "image": "lab:1",
            "init": true,
            "command": ["sleep", "3600"],
            "depends_on": {"postgres": {"condition": "service_started"}},
            "volumes": [{"type": "volume", "target": "/uploads"}],
        },
    });
    for name in ["postgres", "redis", "web"] {
        services[name]["environment"] = json!({"RELEASE": release});
        services[name]["restart"] = "always".into();
    }
    json!({"name": "shop", "services": services, "volumes": {"data": {"name": "shop_data"}}})
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_compose_project_keeps_its_node_and_its_volumes() {
    in_lab("old-project", 3, |lab| {
        let manager = lab.host("n1")?;
        form_old_cluster(lab)?;
        let deploy = |is_old, release| deploy(manager, is_old, "shop", &project(release), "--spec compose");
        manager.netctl("node update n1 --availability pause")?.ok()?;
        deploy(true, "1")?.ok()?;
        manager.netctl("node update n1 --availability active")?.ok()?;

        let start_writer = |store: Store| Client::start(lab.client()?, store, &[manager.at(store.port())]);
        let writers = Store::ALL.into_iter().map(start_writer).collect::<Result<Vec<_>>>()?;
        let check_rows = |after: &str| writers.iter().try_for_each(|writer| writer.check(after));
        check_rows("the deployment")?;
        let (containers, data) = (list_containers(lab)?, list_hosts_and_volumes(lab)?);

        let refused = deploy(false, "1")?;
        ensure!(refused.all().contains("upgrade the managers first"), "{refused:?}");

        for node in lab.nodes() {
            install(node, None)?;
            node.sh("netd-run setup-docker")?.ok()?;
            manager.sees_ready(lab.nodes().len(), LIMIT)?;
        }
        for is_finished in [false, true] {
            if is_finished {
                finish(manager, UNENCRYPTED)?;
            }
            for is_old in [false, true] {
                let said = deploy(is_old, "1")?.ok()?.all();
                ensure!(list_containers(lab)? == containers, "a task has restarted: {said}");
            }
        }

        for (is_old, release) in [(false, "2"), (true, "3"), (false, "4")] {
            deploy(is_old, release)?.ok()?;
            check_rows(&format!("release {release}"))?;
            let now = list_hosts_and_volumes(lab)?;
            ensure!(now == data, "release {release} has {now:?}, not {data:?}");
        }
        Ok(())
    });
}

fn list_hosts_and_volumes(lab: &Lab) -> Result<Vec<(String, String)>> {
    const VOLUMES: &str = "docker inspect -f '{{range .Mounts}}{{.Name}}{{end}}' $(docker ps -qf name=$1)";
    let of_service = |service| {
        let tasks = tasks_of(lab.host("n1")?, service)?;
        let host = String::from_iter(tasks.into_iter().filter(|task| task.desired).map(|task| task.hostname));
        let volumes = lab.host(&host)?.script(VOLUMES, &[service])?.stdout;
        ensure!(!volumes.trim().is_empty(), "{service} has no volume");
        Ok((host, volumes))
    };
    ["shop_postgres", "shop_redis", "shop_web"]
        .into_iter()
        .map(of_service)
        .collect()
}

/// Each release has a cluster of one node. Prints the times too.
#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn both_releases_deploy_many_services() {
    in_lab("old-many", 2, |lab| {
        lab.start_docker()?;
        let releases = [(true, "old", lab.host("n1")?), (false, "new", lab.host("n2")?)];
        for (is_old, _, host) in releases {
            host.use_programs(is_old.then_some(old_programs()?).as_deref())?;
            host.sh("netd-run setup-docker")?.ok()?;
            start_netd(host, is_old)?;
            host.start_runner()?;
            host.init_cluster_with("")?;
        }

        for (count, replicas) in [(10, 1), (100, 0)] {
            for (step, release, action) in [
                ("first", 1, "created"),
                ("same", 1, "unchanged"),
                ("next", 2, "updated"),
            ] {
                let service = json!({
                    "image": "lab:1", "init": true, "command": "sleep 3600", "environment": {"RELEASE": release},
                    "deploy": {"replicas": replicas, "update_config": {"monitor": "500ms"}},
                });
                let services = Map::from_iter((0..count).map(|number| (format!("s{number}"), service.clone())));
                let file = json!({"services": services});

                for (is_old, name, manager) in releases {
                    let began = Instant::now();
                    let said = deploy(manager, is_old, &format!("many{count}"), &file, "")?.ok()?.all();
                    println!("{count} services, {step}, {name} release: {:.2?}", began.elapsed());
                    let lines = said
                        .lines()
                        .filter(|line| line.starts_with("service ") && line.ends_with(action));
                    ensure!(lines.count() == count, "{said}");
                }
            }
        }
        Ok(())
    });
}
