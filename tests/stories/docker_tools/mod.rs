//! The tools around Swarm, unmodified, against netd's Docker socket on three hosts.

mod replay;
mod shipped_stacks;

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::Tool;
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::docker_api::{self, SOCKET};

const SOON: Duration = Duration::from_secs(120);

/// Runs the story on the manager, with the attachable network `front`.
fn with_network(name: &str, story: impl FnOnce(&Lab, &Host) -> anyhow::Result<()>) {
    tests::in_lab(name, 3, |lab| {
        docker_api::form_cluster(lab)?;
        let manager = lab.host("n1")?;
        docker(manager, "network create -d overlay --attachable front")?;
        story(lab, manager)
    });
}

fn docker(host: &Host, line: &str) -> anyhow::Result<String> {
    Ok(docker_api::docker(host, line)?.ok()?.stdout.trim().to_owned())
}

fn write(host: &Host, name: &str, text: &str) -> anyhow::Result<String> {
    let path = host.folder().join(name);
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

fn deploy(host: &Host, stack: &str, text: &str) -> anyhow::Result<()> {
    let file = write(host, &format!("{stack}.yml"), text)?;
    docker(host, &format!("stack deploy --resolve-image never -c {file} {stack}")).map(drop)
}

fn wait_for_tasks(lab: &Lab, service: &str, count: u32) -> anyhow::Result<()> {
    eventually(&format!("{count} tasks of {service}"), SOON, || {
        let states = docker(
            lab.host("n1")?,
            &format!("service ps --format {{{{.CurrentState}}}} {service}"),
        )?;
        Ok(states.matches("Running").count() == count as usize)
    })?;
    tests::known(lab, service, count)
}

fn deploy_shop(lab: &Lab, manager: &Host) -> anyhow::Result<()> {
    deploy(manager, "shop", include_str!("shop.yml"))?;
    wait_for_tasks(lab, "shop_web", 2)
}

fn curl(host: &Host, words: &str) -> anyhow::Result<String> {
    Ok(host.sh(&format!("curl -q -sS -m 10 --noproxy * {words}"))?.ok()?.stdout)
}

#[test]
#[ignore = "lane docker"]
fn the_real_prometheus_discovers_nodes_services_and_tasks() {
    with_network("prometheus", |lab, manager| {
        deploy_shop(lab, manager)?;
        // Dropped targets keep their labels, and Prometheus scrapes none.
        let jobs = ["nodes", "services", "tasks"].map(|role| {
            json!({
                "job_name": role,
                "dockerswarm_sd_configs": [{"host": format!("unix://{SOCKET}"), "role": role, "refresh_interval": "1s"}],
                "relabel_configs": [{"action": "drop"}],
            })
        });
        let config = write(manager, "prometheus.yml", &json!({"scrape_configs": jobs}).to_string())?;
        let program = Tool::Prometheus.find()?;
        let argv = [
            program.as_str(),
            "--config.file",
            &config,
            "--storage.tsdb.path=/run/prometheus",
        ];
        let _prometheus = manager.spawn("prometheus", &argv)?;
        eventually("the targets", SOON, || {
            let targets: Value = serde_json::from_str(&curl(manager, "http://127.0.0.1:9090/api/v1/targets")?)?;
            let targets = targets["data"]["droppedTargets"].as_array().context("no list")?;
            let values = |job: &str, key: &str| -> BTreeSet<String> {
                let labels = targets.iter().map(|target| &target["discoveredLabels"]);
                let of_job = labels.filter(|labels| labels["job"] == job);
                of_job
                    .filter_map(|labels| Some(labels[format!("__meta_dockerswarm_{key}")].as_str()?.to_owned()))
                    .collect()
            };
            let addresses = lab.nodes().iter().map(|node| node.address().to_string());
            ensure!(values("nodes", "node_address") == addresses.collect(), "{targets:?}");
            for (job, key, wanted) in [
                ("nodes", "node_manager_leader", "true"),
                ("services", "service_label_traefik_enable", "true"),
                ("services", "network_name", "front"),
                ("tasks", "network_name", "front"),
                ("tasks", "task_state", "running"),
                ("tasks", "node_role", "worker"),
            ] {
                ensure!(
                    values(job, key).contains(wanted),
                    "{job} lacks {key}={wanted}: {targets:?}"
                );
            }
            Ok(values("tasks", "task_container_id").len() == 2)
        })
        .map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn the_real_docker_py_manages_the_cluster() {
    with_network("docker-py", |_, manager| {
        let script = write(manager, "docker_py.py", include_str!("docker_py.py"))?;
        let library = format!("PYTHONPATH={}", Tool::DockerPy.find()?);
        let mut python = manager.spawn("docker-py", &["env", &library, "python3", &script])?;
        python.wait(4 * SOON)?.ok().map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn compose_runs_containers_beside_a_stack() {
    with_network("compose", |lab, manager| {
        deploy_shop(lab, manager)?;
        for host in [manager, lab.host("n3")?] {
            let file = write(host, "compose.yml", include_str!("compose.yml"))?;
            let command = docker_api::command(docker_api::client()?)?;
            // compose needs a working directory inside the host.
            let compose = |line: &str| {
                let output = host.sh(&format!("env -C / {command} compose -p side -f {file} {line}"))?;
                anyhow::Ok(output.ok()?.stdout.trim().to_owned())
            };
            compose("up -d --wait")?;
            let containers = compose("ps -q")?;
            ensure!(containers.lines().count() == 2, "{containers}");
            ensure!(compose("exec -T client wget -Y off -qO- http://shop_web")?.starts_with("slot-"));
            ensure!(compose("exec -T client wget -Y off -qO- http://files/greeting")? == "hello");
            ensure!(compose("run --rm -T client wget -Y off -qO- http://web")?.starts_with("slot-"));
            compose("up -d --wait")?;
            ensure!(compose("ps -q")? == containers, "an unchanged file replaced containers");
            compose("down -t 0")?;
            ensure!(compose("ps -aq")?.is_empty() && !docker(host, "network ls")?.contains("side_"));
        }
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn the_requests_of_traefik_and_portainer_are_answered() {
    with_network("requests", |lab, manager| {
        deploy_shop(lab, manager)?;
        deploy(manager, "portainer", include_str!("agent.yml"))?;
        wait_for_tasks(lab, "portainer_agent", 3)?;
        replay::run(lab, include_str!("requests.txt"))?;
        // The agents find each other by this name.
        let peers = tests::containers::in_task(manager, "portainer_agent", "nslookup -type=a tasks.portainer_agent.")?;
        ensure!(peers.matches("Name:").count() == 3, "{peers}");
        Ok(())
    });
}
