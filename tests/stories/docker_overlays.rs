//! Overlays through netd's Docker socket: plain containers and compose on them, and the addresses and traffic of tasks.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::{
    all_answered,
    docker_api::{client, command, docker, form_cluster, get, request},
    in_lab,
};

const LIMIT: Duration = Duration::from_secs(60);
const SERVER: &str = "--stop-signal KILL lab:1 lab-tool serve";

#[test]
#[ignore = "lane docker"]
fn containers_join_overlays_through_hidden_twins() {
    in_lab("docker-overlays", 2, |lab| {
        form_cluster(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let id = say(n1, "network create -d overlay --attachable --ipv6 Front")?;
        lab.nodes().iter().try_for_each(tests::encryption::provide_wireguard)?;
        say(n1, "network create -d overlay --opt encrypted closed")?;
        let task = a_task(n1, &id).context("a task")?;
        let status = n1.netctl("status")?.stdout;
        ensure!(
            status.contains("encryption     on") && !status.contains("does not encrypt"),
            "{status}"
        );
        a_plain_container(lab, n2, &id, &task).context("a container on a worker")?;
        connects_and_events(n2, &id).context("connect and disconnect")?;
        compose(lab, n1).context("compose")?;
        prune(n1, n2).context("prune")?;
        removal(n1, n2).context("removal")
    });
}

#[test]
#[ignore = "lane docker"]
fn a_stack_has_several_subnets_and_a_preference() {
    in_lab("docker-stack-subnets", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let deploy = json!({"replicas": 0, "labels": ["netd.prefer=node"]});
        let stack = json!({
            "version": "3.8",
            "services": {"web": {"image": "lab:1", "deploy": deploy}},
            "networks": {"default": {"ipam": {"config": [{"subnet": "10.77.0.0/24"}, {"subnet": "10.78.0.0/28"}]}}},
        });
        let file = n1.folder().join("shop.yml");
        std::fs::write(&file, stack.to_string())?;
        say(
            n1,
            &format!("stack deploy --resolve-image never -c {} shop", file.display()),
        )?;
        let prefer = || tests::inspect_service(n1, "shop_web").map(|view| json!(view.service.spec.prefer));
        ensure!(prefer()? == json!(["node"]));
        refused(
            n1,
            "service update -d --label-add netd.prefer=zone shop_web",
            "label:NAME",
        )?;
        say(n1, "service update -d --label-rm netd.prefer shop_web")?;
        ensure!(prefer()? == json!([]));

        n1.netctl("network update shop_default --subnet-add 10.79.0.0/24")?
            .ok()?;
        eventually("Docker's API to list three subnets", LIMIT, || {
            let pools = &get(n1, "/networks/shop_default")?["IPAM"]["Config"];
            Ok(pools[1]["Subnet"] == "10.78.0.0/28" && pools[2]["Subnet"] == "10.79.0.0/24")
        })?;
        refused(
            n1,
            "network create -d overlay --subnet 10.76.0.0/24 --subnet 10.79.0.0/25 other",
            "shop_default",
        )?;
        say(
            n1,
            "network create -d overlay --subnet 10.75.0.0/24 --subnet 10.76.0.0/24 other",
        )
        .map(drop)
    });
}

fn say(host: &Host, line: &str) -> Result<String> {
    Ok(docker(host, line)?.ok()?.stdout.trim().to_owned())
}

fn refused(host: &Host, line: &str, text: &str) -> Result<()> {
    let said = docker(host, line)?;
    ensure!(!said.success() && said.all().contains(text), "{line}: {}", said.all());
    Ok(())
}

fn succeeds(host: &Host, line: &str) -> Result<()> {
    eventually(line, LIMIT, || say(host, line).map(|_| true)).map(drop)
}

fn reaches(host: &Host, container: &str, name: &str) -> Result<()> {
    succeeds(host, &format!("exec {container} timeout 5 wget -qO- http://{name}/"))
}

/// Checks the answers about a container against its interfaces.
fn is_on_front(host: &Host, container: &str, id: &str) -> Result<()> {
    let inspected = get(host, &format!("/containers/{container}/json"))?;
    let settings = &inspected["NetworkSettings"]["Networks"]["Front"];
    ensure!(settings["NetworkID"] == id, "{}", inspected["NetworkSettings"]);
    let interfaces = say(host, &format!("exec {container} ip address"))?;
    for key in ["IPAddress", "GlobalIPv6Address", "MacAddress"] {
        let shown = settings[key].as_str().unwrap_or_default();
        ensure!(
            !shown.is_empty() && interfaces.contains(shown),
            "{key} of {settings} in {interfaces}"
        );
    }
    let listed = say(host, &format!("ps -q --no-trunc --filter network={id}"))?;
    ensure!(inspected["Id"] == listed, "{listed}");
    ensure!(get(host, "/networks/Front")?["Containers"][&listed].is_object());
    Ok(())
}

fn received(host: &Host, container: &str, interface: &str) -> Result<u64> {
    let stats = get(host, &format!("/containers/{container}/stats?stream=0&one-shot=1"))?;
    let all = stats["networks"].as_object().context("no networks in stats")?;
    let chosen = all.iter().filter(|(name, _)| name.starts_with(interface));
    Ok(chosen.filter_map(|(_, counters)| counters["rx_bytes"].as_u64()).sum())
}

fn a_task(n1: &Host, id: &str) -> Result<String> {
    let flags = "--name web --network closed --network Front --constraint node.role==manager";
    say(n1, &format!("service create -d --no-resolve-image {flags} {SERVER}"))?;
    let find = || say(n1, "ps -q --filter network=closed");
    eventually("the task", LIMIT, || Ok(!find()?.is_empty()))?;
    is_on_front(n1, &find()?, id)?;
    find()
}

fn a_plain_container(lab: &Lab, n2: &Host, id: &str, task: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    succeeds(n2, "network inspect closed")?;
    refused(n2, "run --rm --network closed lab:1 true", "not manually attachable")?;
    say(n2, &format!("run -d --name plain --network {id} -p 8080:80 {SERVER}"))?;
    is_on_front(n2, "plain", id)?;
    all_answered(lab.client()?, None, &format!("--to {} -n 3", n2.at(8080)))?;
    reaches(n2, "plain", "web")?;
    reaches(n1, task, "plain")?;
    say(n1, &format!("exec {task} ping -c 1 -s 20000 plain"))?;
    ensure!(received(n1, task, "eth")? > 20_000 && received(n2, "plain", "netd")? > 20_000);

    ensure!(say(n2, "network ls -q --no-trunc --filter name=^Fro")? == id);
    ensure!(get(n2, &format!("/networks/{}", twins(n2)?))?["Id"] == id);
    let verbose = get(n1, "/networks/Front?verbose=true")?;
    ensure!(verbose["Services"][""]["Tasks"][0]["Name"] == "plain", "{verbose}");
    ensure!(verbose["Peers"].as_array().map(Vec::len) == Some(2), "{verbose}");
    Ok(())
}

fn twins(host: &Host) -> Result<String> {
    let listed = host.docker("network ls -q --filter driver=netd")?.ok()?;
    Ok(listed.stdout.trim().to_owned())
}

fn connects_and_events(n2: &Host, id: &str) -> Result<()> {
    say(n2, &format!("run -d --name late {SERVER}"))?;
    refused(n2, "network connect closed late", "not manually attachable")?;
    let mut copied = get(n2, "/containers/plain/json")?["NetworkSettings"]["Networks"]["Front"].take();
    copied["Aliases"] = json!(["other"]);
    let body = json!({"container": "late", "endpointConfig": copied});
    let (status, answer) = request(n2, "POST", &format!("/networks/{id}/connect"), Some(&body))?;
    ensure!(status == 200, "{answer}");
    reaches(n2, "plain", "other")?;
    say(n2, &format!("network disconnect {} late", &id[..12]))?;
    let format = "{{.Action}},{{.Actor.ID}}";
    let events = say(
        n2,
        &format!("events --since 1h --until -1s --filter network={id} --format {format}"),
    )?;
    // Docker 20.10 reports a disconnect twice.
    ensure!(
        events.starts_with(&format!("connect,{id}\nconnect,{id}\ndisconnect,{id}")),
        "{events}"
    );
    Ok(())
}

fn compose(lab: &Lab, n1: &Host) -> Result<()> {
    let service = |networks: Value, ports: &[&str]| json!({"image": "lab:1", "command": "lab-tool serve", "networks": networks, "ports": ports});
    let project = json!({
        "services": {"api": service(json!(["Front", "own"]), &["8081:80"]), "store": service(json!(["own"]), &[])},
        "networks": {"Front": {"external": true}, "own": {"driver": "overlay", "attachable": true, "internal": true}},
    });
    std::fs::write(n1.folder().join("compose.yaml"), project.to_string())?;
    let start = format!(
        "env -C {} {} compose -p shop",
        n1.folder().display(),
        command(client()?)?
    );
    let compose = |words: &str| anyhow::Ok(n1.sh(&format!("{start} {words}"))?.ok()?.stdout);
    compose("up -d")?;
    reaches(n1, "shop-api-1", "store")?;
    reaches(n1, "shop-api-1", "plain")?;
    all_answered(lab.client()?, None, &format!("--to {} -n 3", n1.at(8081)))?;
    let before = compose("ps -q")?;
    compose("up -d")?;
    ensure!(compose("ps -q")? == before, "compose replaced its containers");
    compose("down -t 0")?;
    refused(n1, "network inspect shop_own", "shop_own")
}

fn prune(n1: &Host, n2: &Host) -> Result<()> {
    say(n2, "stop plain")?;
    say(n2, "network prune -f")?;
    say(n2, "start plain").context("the twin must survive")?;
    say(n2, "stop plain late")?;
    n2.docker("network prune -f")?.ok()?;
    ensure!(twins(n2)?.is_empty());
    say(n2, "start plain").context("the container must join a new twin")?;
    say(n1, "network create -d overlay --label old spare")?;
    for filter in ["until=1h", "label!=old", "label=other"] {
        ensure!(!say(n1, &format!("network prune -f --filter {filter}"))?.contains("spare"));
    }
    ensure!(say(n1, "network prune -f")? == "Deleted Networks:\nspare");
    Ok(())
}

fn removal(n1: &Host, n2: &Host) -> Result<()> {
    reaches(n2, "plain", "web")?;
    refused(n1, "network rm Front", "in use by service")?;
    say(n1, "service rm web")?;
    refused(n1, "network rm Front", "in use by endpoints")?;
    say(n2, "rm -f plain late")?;
    n2.kill_docker_api()?;
    succeeds(n1, "network rm Front")?;
    ensure!(twins(n1)?.is_empty() && !twins(n2)?.is_empty());
    n2.start_docker_api()?;
    eventually("the twin to go", LIMIT, || Ok(twins(n2)?.is_empty())).map(drop)
}
