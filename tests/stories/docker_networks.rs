//! Containers that people start themselves, on netd's networks: the real docker command, compose and the driver.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually, traffic::Tally};
use model::api::EndpointView;
use serde_json::{Value, json};
use tests::{
    all_answered, create_app_network, create_web, in_cluster, known, no_problems, resolve, start_resolver, vip_of,
};

const LIMIT: Duration = Duration::from_secs(40);
const CREATE: &str = "network create -d netd --ipam-driver netd --ipam-opt";
const SERVER: &str = "--stop-signal KILL lab:1 lab-tool serve";

#[test]
fn containers_join_networks_and_share_names() {
    in_cluster("docker-networks", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let _driver = prepare(lab)?;
        first_instruction(n1).context("the first instruction")?;
        names_right_after_the_command(n1).context("names right after the command")?;
        names_and_aliases(n1, n2).context("names and aliases")?;
        beside_a_bridge(n1, n2).context("beside a bridge")?;
        refusals(n1).context("refusals")?;
        n1.docker("rm -f My_db both")?.ok()?;
        eventually(
            "the name to go",
            LIMIT,
            || Ok(resolve(n2, "far", "my_db A")?.is_empty()),
        )?;
        n1.docker("network rm app")?.ok()?;
        has_endpoints(n1, 0)
    });
}

#[test]
#[ignore = "lane docker"]
fn compose_starts_containers_at_once_on_several_networks() {
    in_cluster("docker-compose", 2, |lab| {
        lab.trust_workers()?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let _driver = prepare(lab)?;
        n1.netctl("network create back --internal --subnet 10.78.0.0/16")?
            .ok()?;
        n1.netctl("service create front --network app -p 8080:80")?.ok()?;
        let service = |networks| json!({"image": "lab:1", "command": "lab-tool serve", "networks": networks});
        let ipam = json!({"driver": "netd", "config": [{"subnet": "10.78.0.0/16"}]});
        let mut project = json!({
            "services": {
                "api": service(json!({"app": {"driver_opts": {"netd.service": "front"}}, "back": {}})),
                "store": service(json!(["back"])),
                "proxy": service(json!(["app", "default"])),
            },
            "networks": {"app": {"external": true}, "back": {"driver": "netd", "internal": true, "ipam": ipam}},
        });
        project["services"]["proxy"]["ports"] = json!(["8081:80"]);
        std::fs::write(n1.folder().join("compose.yaml"), project.to_string())?;
        let folder = n1.folder().display();
        let compose = |words: &str| n1.sh(&format!("env -C {folder} docker compose -p shop {words}"))?.ok();
        compose("up -d --scale api=3")?;
        for replica in ["shop-api-1", "shop-api-2", "shop-api-3"] {
            seen_as(n1, replica, n2, replica)?;
        }
        ensure!(resolve(n2, "far", "api A")?.len() == 3, "replicas share a name");
        ensure!(resolve(n2, "far", "store A")?.is_empty(), "another network's name");
        reaches(n1, "exec shop-api-1", "store:80")?;
        reaches(n1, "exec shop-proxy-1", "web:80")?;
        known(lab, "front", 3)?;
        for to in [n2.at(8080), n1.at(8081)] {
            all_answered(lab.client()?, None, &format!("--to {to} -n 6"))?;
        }
        compose("down -t 0")?;
        has_endpoints(n1, 0)
    });
}

#[test]
#[ignore = "lane docker"]
fn containers_survive_the_death_of_each_daemon() {
    in_cluster("docker-driver-kills", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.configure_docker(json!({"live-restore": true}))?;
        let mut driver = prepare(lab)?;
        for name in ["kept", "first", "second"] {
            n1.docker(&format!("run -d --restart always --name {name} --network app {SERVER}"))?
                .ok()?;
        }
        let whole = |count| {
            has_endpoints(n1, count)?;
            seen_as(n1, "kept", n2, "kept")?;
            eventually("kept to reach web", LIMIT, || {
                reaches(n1, "exec kept", "web:80").map(|()| true)
            })
            .map(drop)
        };
        whole(3)?;

        n1.kill_netd()?;
        reaches(n1, "exec kept", "second:80").context("Docker's resolver in netd's place")?;
        n1.docker("network disconnect app first")?.ok()?;
        n1.start_netd()?;
        whole(2).context("after netd")?;

        driver.kill();
        reaches(n1, "exec kept", "web:80").context("without the driver")?;
        // dockerd gives up on each call after 15 s, and never repeats it.
        let mut missed = n1.spawn("missed", &["docker", "network", "disconnect", "app", "second"])?;
        missed.wait(4 * LIMIT)?.ok()?;
        driver = start_driver(n1)?;
        whole(1).context("after the driver")?;

        n1.kill_dockerd()?;
        n1.start_docker()?;
        whole(1).context("after dockerd with live-restore")?;
        n1.docker("rename kept renamed")?.ok()?;
        seen_as(n1, "renamed", n2, "renamed")?;
        n1.docker("rename renamed kept")?.ok()?;

        killed_during_a_start(n1, &mut driver).context("the driver dies during a start")?;
        whole(1)?;

        // As at boot: no records, and dockerd starts the container before its API answers.
        n1.configure_docker(json!({"live-restore": false}))?;
        n1.kill_dockerd()?;
        driver.kill();
        n1.sh("rm /run/netd-docker-driver/state.json")?.ok()?;
        let _driver = start_driver(n1)?;
        n1.start_docker()?;
        whole(1).context("after dockerd without live-restore")
    });
}

#[test]
#[ignore = "lane docker"]
fn containers_use_a_subnet_that_is_newer_than_dockers_network() {
    in_cluster("docker-subnets", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.netctl("network create app --subnet 10.77.0.0/29 --ipv6")?.ok()?;
        n1.start_docker()?;
        let _driver = start_driver(n1)?;
        n1.docker(&format!("{CREATE} network=app --ipv6 app"))?.ok()?;
        n1.docker(&format!("{CREATE} network=app --subnet 10.77.0.0/29 first"))?
            .ok()?;
        // The bridge has its default route.
        n1.docker(&format!("run -d --name old {SERVER}"))?.ok()?;
        n1.docker("network connect app old")?.ok()?;
        let old = inspect(n1, "old", "/NetworkSettings/Networks/app/IPAddress")?;
        tests::exhaust_network(n1, "app")?;
        n1.netctl("network update app --subnet-add 10.55.0.0/27")?.ok()?;
        n1.docker("network create -d netd --ipam-driver netd --subnet 10.55.0.0/27 added")?
            .ok()?;
        for network in ["app", "first", "added"] {
            let name = format!("on-{network}");
            n1.docker(&format!("run -d --name {name} --network {network} {SERVER}"))?
                .ok()?;
            let address = inspect(n1, &name, &format!("/NetworkSettings/Networks/{network}/IPAddress"))?;
            ensure!(address.starts_with("10.55.0."), "{name} has {address}");
            reaches(n1, &format!("exec {name}"), &format!("{old}:80"))?;
            reaches(n1, "exec old", &format!("{address}:80"))?;
        }
        Ok(())
    });
}

/// Docker and the driver run on n1. The namespace `far` is on n2.
fn prepare(lab: &Lab) -> Result<Process> {
    let n1 = lab.host("n1")?;
    start_resolver(lab)?;
    create_app_network(n1)?;
    create_web(lab, "app", 2)?;
    lab.host("n2")?.attach("far", "app", None)?;
    n1.start_docker()?;
    let driver = start_driver(n1)?;
    n1.docker(&format!("{CREATE} network=app --ipv6 app"))?.ok()?;
    Ok(driver)
}

fn start_driver(host: &Host) -> Result<Process> {
    let mut driver = host.spawn("driver", &["netd-docker-driver"])?;
    driver.line("ready", LIMIT)?;
    Ok(driver)
}

fn first_instruction(n1: &Host) -> Result<()> {
    let v6 = vip_of(n1, "web")?.v6.context("web has no IPv6 VIP")?;
    reaches(n1, "run --rm --network app lab:1", "web:80")?;
    reaches(n1, "run --rm --network app lab:1", &format!("[{v6}]:80 --udp"))
}

/// Scripts start a database, and its client in the next line.
fn names_right_after_the_command(n1: &Host) -> Result<()> {
    // The driver's periodic comparison would bring a name only after 5 s.
    const BEFORE_RESYNC: Duration = Duration::from_secs(3);

    n1.attach("near", "app", None)?;
    n1.docker(&format!("run -d --name joiner {SERVER}"))?.ok()?;
    let run = |name| format!("run -d --name {name} --network app --network-alias {name}-alias {SERVER}");
    // The driver races with the rest of the start, so a single start could pass by luck.
    let commands = [
        ("db1", run("db1")),
        ("db2", run("db2")),
        ("db3", run("db3")),
        ("joiner", "network connect --alias joiner-alias app joiner".to_owned()),
    ];

    for (name, command) in commands {
        n1.docker(&command)?.ok()?;
        let addresses = resolve(n1, "near", &format!("{name} A"))?;
        ensure!(
            !addresses.is_empty(),
            "{name} does not resolve after `docker {command}`"
        );
        // Docker reveals a container's aliases only as the command ends.
        eventually(&format!("the alias of {name}"), BEFORE_RESYNC, || {
            Ok(!resolve(n1, "near", &format!("{name}-alias A"))?.is_empty())
        })?;
    }

    n1.docker("rm -f db1 db2 db3 joiner")?.ok()?;
    n1.netctl("endpoint rm near")?.ok().map(drop)
}

fn names_and_aliases(n1: &Host, n2: &Host) -> Result<()> {
    let aliases = "--network-alias db.example --network-alias web";
    n1.docker(&format!("run -d --name My_db --network app {aliases} {SERVER}"))?
        .ok()?;
    for name in ["my_db", "my_db.app", "db.example"] {
        seen_as(n1, "My_db", n2, name)?;
    }
    let address = inspect(n1, "My_db", "/NetworkSettings/Networks/app/IPAddress")?;
    ensure!(resolve(n2, "far", &format!("-x {address}"))? == ["my_db.app.".to_owned()].into());
    let vip = vip_of(n1, "web")?.v4.to_string();
    ensure!(resolve(n2, "far", "web A")? == [vip.clone()].into(), "the service wins");
    resolves_inside(n1, "My_db", "web", &vip)?;
    resolves_inside(n1, "My_db", "www.example.org", "192.0.2.53")
}

fn beside_a_bridge(n1: &Host, n2: &Host) -> Result<()> {
    n1.docker("network create side")?.ok()?;
    n1.docker(&format!(
        "run -d --name both --network side --network-alias near {SERVER}"
    ))?
    .ok()?;
    let near = inspect(n1, "both", "/NetworkSettings/Networks/side/IPAddress")?;
    n1.docker("network connect --alias late app both")?.ok()?;
    reaches(n1, "exec both", "web:80")?;
    seen_as(n1, "both", n2, "late")?;
    resolves_inside(n1, "both", "near", &near)?;

    n1.docker("network connect side My_db")?.ok()?;
    reaches(n1, "exec My_db", "near:80")?;
    seen_as(n1, "My_db", n2, "my_db")?;

    n1.kill_netd()?;
    reaches(n1, "exec both", "web:80").context("the kernel's names behind Docker's NAT rule")?;
    resolves_inside(n1, "both", "near", &near)?;
    n1.start_netd()?;
    // netd-run answers its last queries for half a second, and hides Docker's resolver meanwhile.
    let netns = inspect(n1, "both", "/NetworkSettings/SandboxKey")?;
    eventually("netd-run to leave the container", LIMIT, || {
        let tables = n1.sh_in(Some(&netns), "nft list tables")?.ok()?.stdout;
        Ok(tables.contains("netd-bypass") && !tables.contains("netd-run-bypass"))
    })?;

    n1.docker("network disconnect app both")?.ok()?;
    has_endpoints(n1, 1)?;
    ensure!(!n1.docker("exec both ip link")?.ok()?.stdout.contains("netd0"));
    resolves_inside(n1, "both", "near", &near)
}

fn refusals(n1: &Host) -> Result<()> {
    n1.docker(&format!("{CREATE} network=app --subnet 10.77.0.0/16 fixed"))?
        .ok()?;
    let run = |flags: &str| format!("run --rm --network {flags} lab:1 true");
    for (line, advice) in [
        ("network create -d netd x".to_owned(), "--ipam-driver netd"),
        (
            "network create -d netd --ipam-driver netd x".to_owned(),
            "--ipam-opt network=",
        ),
        (format!("{CREATE} network=absent x"), "netctl network create absent"),
        (format!("{CREATE} network=app --subnet 10.9.0.0/24 x"), "10.77.0.0/16"),
        (format!("{CREATE} network=app --internal x"), "is not internal"),
        (run("fixed --ip 10.77.255.255"), "the last address"),
        (
            format!("{CREATE} network=app --subnet 10.77.0.0/16 --gateway 10.77.9.1 x"),
            "leave out --gateway",
        ),
        (
            format!("{CREATE} network=app --subnet 10.77.0.0/16 --aux-address a=10.77.9.2 x"),
            "--aux-address",
        ),
        (run("app --mac-address 02:00:00:00:00:09"), "leave out --mac-address"),
        (run("name=app,driver-opt=netd.service=absent"), "no service absent"),
    ] {
        let said = n1.docker(&line)?;
        ensure!(!said.success() && said.all().contains(advice), "{line}: {}", said.all());
    }
    Ok(())
}

/// The start may fail, but it must neither hang nor leave a container without its network.
fn killed_during_a_start(n1: &Host, driver: &mut Process) -> Result<()> {
    n1.docker(&format!("create --name hit --network app {SERVER}"))?.ok()?;
    let pid = driver.pid()?;
    let state = format!("/proc/{pid}/root/run/netd-docker-driver/state.json");
    let mut start = n1.spawn("start", &["docker", "start", "hit"])?;
    while !std::fs::read_to_string(&state)?.contains("joining") && start.ended().is_none() {
        std::thread::sleep(Duration::from_millis(1));
    }
    driver.kill();
    *driver = start_driver(n1)?;
    if !start.wait(LIMIT)?.success() {
        n1.docker("start hit")?.ok()?;
    }
    eventually("hit to reach web", LIMIT, || {
        reaches(n1, "exec hit", "web:80").map(|()| true)
    })?;
    n1.docker("rm -f hit")?.ok().map(drop)
}

/// Checks that `name` leads from n2 to the addresses that Docker shows for a container.
fn seen_as(n1: &Host, container: &str, n2: &Host, name: &str) -> Result<()> {
    for (kind, key) in [("A", "IPAddress"), ("AAAA", "GlobalIPv6Address")] {
        let address = inspect(n1, container, &format!("/NetworkSettings/Networks/app/{key}"))?;
        let to = std::net::SocketAddr::new(address.parse()?, 80);
        eventually(&format!("{name} to lead to {address}"), LIMIT, || {
            all_answered(n2, Some("far"), &format!("--to {to} -n 1"))?;
            Ok(resolve(n2, "far", &format!("{name} {kind}"))? == [address.clone()].into())
        })?;
    }
    Ok(())
}

fn resolves_inside(host: &Host, container: &str, name: &str, address: &str) -> Result<()> {
    let netns = inspect(host, container, "/NetworkSettings/SandboxKey")?;
    for transport in ["+notcp", "+tcp"] {
        let said = host.sh(&format!(
            "nsenter --net={netns} dig @127.0.0.11 +short {transport} {name}"
        ))?;
        ensure!(said.stdout.trim() == address, "{name} {transport}: {}", said.all());
    }
    Ok(())
}

fn reaches(host: &Host, docker: &str, to: &str) -> Result<()> {
    let tally: Tally = host
        .docker(&format!("{docker} lab-tool tally -n 6 --to {to}"))?
        .json()?;
    ensure!(tally.tried == 6 && tally.errors() == 0, "{docker}, to {to}: {tally}");
    Ok(())
}

fn inspect(host: &Host, container: &str, pointer: &str) -> Result<String> {
    let all: Value = host.docker(&format!("container inspect {container}"))?.json()?;
    let value = all[0].pointer(pointer).and_then(Value::as_str);
    value
        .map(str::to_owned)
        .with_context(|| format!("{container} lacks {pointer}"))
}

fn has_endpoints(host: &Host, count: usize) -> Result<()> {
    eventually(&format!("{count} endpoints of containers"), LIMIT, || {
        let all: Vec<EndpointView> = host.netctl("endpoint ls -o json")?.json()?;
        Ok(all.iter().filter(|e| e.id.as_str().starts_with("docker-")).count() == count)
    })?;
    no_problems(host, LIMIT)
}
