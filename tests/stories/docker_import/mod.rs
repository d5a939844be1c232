//! A stack of two tiers under load: deployed on netd, and imported from a real swarm on the same hosts.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::traffic::{HeldConnections, Tally};
use lab::{Host, Lab, Output, Process, eventually};
use tests::containers::{in_task, wait_for_containers};
use tests::swarm::{form_swarm, publish_image};
use tests::{all_answered, docker_api, in_lab, inspect_service, known, start_tally, tasks_of};

const SOON: Duration = Duration::from_secs(90);
const IMPORT: &str = "netctl import swarm --with-registry-auth";
/// The ports that docs/guides/from-swarm.md suggests.
const BESIDE_SWARM: &str = "--listen-addr 0.0.0.0:12377 --gossip-port 17946";

fn deploy(manager: &Host, docker: &str, variables: &str) -> Result<()> {
    let folder = manager.folder();
    for (name, content) in [
        ("shop.yml", include_str!("shop.yml")),
        ("motd", "hello"),
        ("password", "sesame"),
    ] {
        fs::write(folder.join(name), content)?;
    }
    for node in ["n2", "n3"] {
        manager
            .sh(&format!("{docker} node update --label-add disk=ssd {node}"))?
            .ok()?;
    }
    let line = format!(
        "env {variables} {docker} stack deploy --with-registry-auth -c {}/shop.yml shop",
        folder.display()
    );
    manager.sh(&line)?.ok().map(drop)
}

fn form_cluster_beside_swarm(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    for node in lab.nodes() {
        node.sh("netd-run setup-docker")?.ok()?;
        node.start_netd()?;
        let verb = match node.name() {
            "n1" => "init --data-path-port 14789".to_owned(),
            _ => format!("join {} {}", n1.join_token()?, n1.at(12377)),
        };
        node.netctl(&format!("cluster {verb} --advertise-addr {} {BESIDE_SWARM}", node.v4()))?
            .ok()?;
        node.start_runner()?;
    }
    n1.sees_ready(lab.nodes().len(), SOON).map(drop)
}

/// Runs the import, and checks its exit code and a part of its output.
fn import(host: &Host, flags: &str, code: i32, text: &str) -> Result<Output> {
    let output = host.sh(&format!("{IMPORT} {flags}"))?;
    println!("$ {IMPORT} {flags}\n{}", output.all());
    ensure!(
        output.code == code && output.all().contains(text),
        "not {code} and {text:?}: {output:?}"
    );
    Ok(output)
}

fn swarm_runs(manager: &Host, service: &str, tasks: u8) -> Result<()> {
    eventually(&format!("the swarm to run {service}"), SOON, || {
        let row = manager.docker(&format!("service ls -f name={service}"))?.stdout;
        Ok(row.contains(&format!(" {tasks}/{tasks}")))
    })
    .map(drop)
}

fn swarm_versions(manager: &Host) -> Result<String> {
    let script = "docker service inspect -f '{{.Spec.Name}} {{.Version.Index}}' $(docker service ls -q)";
    Ok(manager.script(script, &[])?.stdout)
}

/// Waits until all answers are of `kind`.
fn answered_by(client: &Host, to: &str, kind: &str) -> Result<()> {
    eventually(&format!("{to} to answer as {kind}"), SOON, || {
        let tally = all_answered(client, None, &format!("--to {to} -n 30 --rate 50"))?;
        ensure!(kinds(&tally).keys().eq([kind]), "{tally}");
        Ok(true)
    })
    .map(drop)
}

/// Answers by cluster and releases: `netd web-1>netd db-1`. Only netd's tasks have `NETD_SLOT`, and so the prefix.
fn kinds(tally: &Tally) -> BTreeMap<String, u64> {
    let tier = |name: &str| {
        let (_, task) = name.split_once('/').unwrap_or_default();
        task.strip_prefix("netd-")
            .map_or_else(|| format!("swarm {task}"), |task| format!("netd {task}"))
    };
    let mut kinds = BTreeMap::new();
    for (name, count) in &tally.answered {
        *kinds
            .entry(name.split('>').map(tier).collect::<Vec<_>>().join(">"))
            .or_default() += count;
    }
    kinds
}

/// 100 new connections a second, and a few long ones that are open at every moment.
struct Load<'a> {
    client: &'a Host,
    short: Process,
    long: Process,
}

impl<'a> Load<'a> {
    fn start(client: &'a Host, to: &str) -> Result<Load<'a>> {
        let shared = format!(
            "--to {to} --duration 25 --timeout-ms 10000 --until {}/over",
            client.folder().display()
        );
        let hold = format!("lab-tool hold {shared} --connections 4 --life 1 --every-ms 200");
        Ok(Load {
            client,
            long: client.spawn("long", &hold.split(' ').collect::<Vec<_>>())?,
            short: start_tally(client, "short", &format!("{shared} --rate 100"))?,
        })
    }

    fn finish(mut self, expected: [&str; 2]) -> Result<()> {
        ensure!(self.short.ended().is_none(), "the load ended before the change");
        fs::write(self.client.folder().join("over"), "")?;
        let (short, long): (Tally, HeldConnections) = (self.short.report(SOON)?, self.long.report(SOON)?);
        let kinds = kinds(&short);
        println!(
            "{} requests, {} failed: {kinds:?}\n{long:?}",
            short.tried,
            short.errors()
        );
        ensure!(short.errors() == 0, "{short:?}");
        ensure!(long.errors() == 0 && long.cut == 0 && long.requests > 0, "{long:?}");
        ensure!(expected.iter().all(|kind| kinds.contains_key(*kind)), "{kinds:?}");
        Ok(())
    }
}

#[test]
#[ignore = "lane docker"]
fn a_stack_is_updated_without_a_failed_request() {
    in_lab("stack", 3, |lab| {
        docker_api::form_cluster(lab)?;
        let (n1, client, to) = (lab.host("n1")?, lab.client()?, lab.host("n2")?.at(80));
        let docker = docker_api::command(docker_api::client()?)?;
        let image = publish_image(lab)?;
        let [old, new] = ["netd web-1>netd db-1", "netd web-2>netd db-2"];
        deploy(n1, &docker, &format!("IMAGE={image} RELEASE=1"))?;
        wait_for_containers(lab, 5)?;
        known(lab, "shop_db", 2)?;
        known(lab, "shop_web", 3)?;
        answered_by(client, &to, old)?;

        let load = Load::start(client, &to)?;
        deploy(n1, &docker, &format!("IMAGE={image} RELEASE=2"))?;
        eventually("both updates to complete", SOON, || {
            let states = docker_api::docker(n1, "service inspect -f {{.UpdateStatus.State}} shop_web shop_db")?;
            std::thread::sleep(Duration::from_millis(500));
            Ok(states.ok()?.stdout.lines().eq(["completed"; 2]))
        })?;
        answered_by(client, &to, new)?;
        load.finish([old, new])
    });
}

#[test]
#[ignore = "lane docker"]
fn a_stack_moves_from_a_swarm_without_a_failed_request() {
    in_lab("import", 3, |lab| {
        form_swarm(lab)?;
        let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        let [old, new] = ["swarm web-1>swarm db-1", "netd web-1>netd db-1"];
        deploy(
            n1,
            "docker",
            &format!("IMAGE={} RELEASE=1 PORTS=host ENDPOINTS=dnsrr", publish_image(lab)?),
        )?;
        swarm_runs(n1, "shop_db", 2)?;
        swarm_runs(n1, "shop_web", 3)?;
        answered_by(client, &n2.at(80), old)?;
        let (load, versions) = (Load::start(client, &n2.at(80))?, swarm_versions(n1)?);
        form_cluster_beside_swarm(lab)?;

        refusals_change_nothing(n1, n2)?;
        copy_with_the_secret(lab)?;
        let trial = inspect_service(n1, "shop_web")?.service.ports.into_values().next();
        let trial = trial.context("no trial port")?.spec.published;
        answered_by(n2, &format!("127.0.0.1:{trial}"), new)?;
        let from_outside = tests::tally(client, None, &format!("--to {} -n 2 --timeout-ms 500", n2.at(trial)))?;
        ensure!(from_outside.ok() == 0, "the trial port is open: {from_outside}");
        answered_by(client, &n2.at(80), old)?;

        let line = format!("{IMPORT} shop --yes --hand-over --drain 10m");
        let mut interrupted = n1.spawn("import", &line.split(' ').collect::<Vec<_>>())?;
        interrupted.line("] leave the swarm", SOON)?;
        interrupted.kill();
        ensure!(swarm_versions(n1)? == versions, "the swarm has changed too early");
        import(n1, "shop --yes --hand-over --drain 4s", 0, "STOP shop_db")?;
        import(n1, "--hand-over", 0, "Nothing to do")?;
        for node in lab.nodes() {
            let running = node.docker("ps --format {{.Labels}}")?.ok()?.stdout;
            ensure!(running.lines().all(|labels| labels.contains("netd.task=")), "{running}");
        }
        let ports = published_ports(n1)?;
        ensure!(ports == ["80/tcp,mode=host"], "{ports:?}");

        for node in lab.nodes().iter().rev() {
            node.docker("swarm leave --force")?.ok()?;
            answered_by(client, &node.at(80), new)?;
        }
        load.finish([old, new])
    });
}

fn published_ports(host: &Host) -> Result<Vec<String>> {
    Ok(inspect_service(host, "shop_web")?
        .service
        .spec
        .publish
        .iter()
        .map(ToString::to_string)
        .collect())
}

fn refusals_change_nothing(manager: &Host, worker: &Host) -> Result<()> {
    import(worker, "--yes", 1, "not a swarm manager")?;
    import(manager, "--from /run/absent.sock", 1, "cannot reach Docker")?;
    import(manager, "--yes shops", 1, "no stack or service shops")?;
    import(manager, "--dry-run shop_web", 0, "create service shop_web")?;
    import(manager, "", 2, "not confirmed")?;
    import(manager, "--yes --hand-over", 1, "secret shop_password is missing")?;
    let networks = manager.netctl("network ls -q")?.ok()?.stdout;
    ensure!(networks.trim() == "default", "{networks}");
    Ok(())
}

/// Types the command that the plan suggests for the secret.
fn copy_with_the_secret(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let plan = import(n1, "--yes", 1, "create service shop_web")?.stdout;
    let advice = plan
        .lines()
        .find_map(|line| line.split_once("is missing; on ")?.1.split_once(": "));
    let (place, command) = advice.context("the plan has no command for the secret")?;
    ensure!(
        place == "a manager",
        "only workers have the secret, but it is copied on {place}"
    );
    tests::ssh::allow_ssh(n1, &lab.nodes()[1..])?;
    n1.script(command, &[])?;
    import(n1, "--yes", 0, "create service shop_db")?;
    import(n1, "", 0, "Nothing to do")?;
    ensure!(
        in_task(n1, "shop_db.1", "cat /run/secrets/password")? == "sesame",
        "the secret differs"
    );
    ensure!(in_task(n1, "shop_web.1", "cat /motd")? == "hello", "the config differs");
    let tasks = tasks_of(n1, "shop_db")?;
    ensure!(tasks.iter().all(|task| task.hostname != "n1"), "{tasks:?}");
    Ok(())
}

/// `$1` is the image. `store` starts on n2 without a constraint, and takes a second to stop.
const STATEFUL: &str = r#"
create="docker service create -d --with-registry-auth --mount src=data,dst=/data"
docker node update --availability pause n1
$create --name once --mode replicated-job $1 sh -c 'echo ran >> /data/job'
$create --name store --update-monitor 1s $1 sh -c \
    'trap "sleep 1; echo stop >> /data/log; exit" TERM; echo start $NETD_SLOT >> /data/log; sleep 1d & wait'
"#;

#[test]
#[ignore = "lane docker"]
fn a_volume_has_one_writer_and_a_job_runs_once() {
    in_lab("volume", 2, |lab| {
        form_swarm(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let holds = |file: &str, lines: &[&str]| {
            eventually(&format!("{lines:?} in {file}"), SOON, || {
                let text = n2
                    .sh(&format!("cat /run/docker-data/volumes/data/_data/{file}"))?
                    .ok()?
                    .stdout;
                ensure!(text.lines().eq(lines.iter().copied()), "it has {text:?}");
                Ok(true)
            })
        };
        let image = publish_image(lab)?;
        n1.script(STATEFUL, &[&image])?;
        form_cluster_beside_swarm(lab)?;
        holds("log", &["start"])?;
        holds("job", &["ran"])?;

        import(n1, "--yes", 0, "store: it writes to data")?;
        import(n1, "--yes --hand-over", 0, "once: left out")?;
        holds("log", &["start", "stop", "start 1"])?;
        holds("job", &["ran"])?;
        import(n1, "--yes once", 0, "create service once")?;
        holds("job", &["ran", "ran"])?;
        import(n1, "--hand-over once store", 0, "Nothing to do")?;

        n1.script("netctl service rm store; docker service rollback -d store", &[])?;
        holds("log", &["start", "stop", "start 1", "stop", "start"])?;
        a_silent_port_stops_the_hand_over(lab, &image)
    });
}

/// Also the only service with an ingress port, whose number Swarm chooses.
fn a_silent_port_stops_the_hand_over(lab: &Lab, image: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    let flags = "-d --with-registry-auth --init --update-monitor 1s -p 80 -p 443:443";
    n1.docker(&format!("service create --name half {flags} {image} lab-tool serve"))?
        .ok()?;
    swarm_runs(n1, "half", 1)?;
    let unready = n1.sh(&format!("{IMPORT} --yes half --timeout 0s"))?;
    ensure!(matches!(unready.code, 3 | 5), "{unready:?}");
    eventually("the copy to listen", SOON, || {
        let copy = inspect_service(n1, "half")?;
        let listens = copy.backends.iter().any(|task| task.in_use && task.silent.len() == 1);
        ensure!(listens, "{:?} after {unready:?}", copy.backends);
        Ok(true)
    })?;
    let hand_over = "--yes half --hand-over --drain 0s --timeout 8s";
    import(n1, hand_over, 5, "--allow-silent-ports")?;
    import(n1, &format!("{hand_over} --allow-silent-ports"), 0, "STOP half")?;
    all_answered(lab.client()?, None, &format!("--to {} -n 5", n1.at(30000))).map(drop)
}
