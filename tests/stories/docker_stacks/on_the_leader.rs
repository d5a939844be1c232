//! The leader carries out a deployment: one at a time, in order, and whatever becomes of netctl or of the leader.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output, Process, eventually};
use model::api::ServiceInfo;
use serde_json::{Map, Value, json};
use tests::containers::{form_docker_cluster, in_task};
use tests::inspect_service;
use tests::managers::{SETTLED, all_reached, leader};

const LIMIT: Duration = Duration::from_secs(120);

type Step = fn(&Cluster<'_>) -> Result<()>;

pub(super) fn order_and_failures(lab: &Lab) -> Result<()> {
    form_docker_cluster(lab, false)?;
    run_steps(
        lab,
        &[
            ("two deployments at once", two_deployments_do_not_mix),
            ("a failed job", a_failed_job_keeps_the_way_back),
            ("a held port", a_held_port_is_refused_before_pruning),
            ("depends_on", dependants_follow_a_job_and_stop_with_it),
            ("a crash", a_crash_shows_its_last_lines),
            ("a repeated request", a_repeated_request_keeps_the_guards_of_its_labels),
            ("a large stack", a_large_stack_goes_in_parts),
        ],
    )
}

pub(super) fn interruptions(lab: &Lab) -> Result<()> {
    form_docker_cluster(lab, false)?;
    let n1 = lab.host("n1")?;
    n1.netctl("node promote n2 n3")?.ok()?;
    all_reached(n1, 3)?;
    run_steps(
        lab,
        &[
            ("a killed netctl", a_step_outlives_netctl),
            ("a killed leader", a_step_outlives_the_leader),
            ("a change by hand", a_waiting_deployment_keeps_a_later_guard),
            ("a cancellation", a_waiting_deployment_is_cancelled),
        ],
    )
}

/// Each step has a stack of its own, so all run even if one fails.
fn run_steps(lab: &Lab, steps: &[(&'static str, Step)]) -> Result<()> {
    let host = lab.host("n1")?;
    let cluster = Cluster { lab, host };
    let failures = steps
        .iter()
        .filter_map(|(name, step)| step(&cluster).context(*name).err());
    let failures = Vec::from_iter(failures.map(|error| format!("{error:#}")));
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

struct Cluster<'a> {
    lab: &'a Lab,
    host: &'a Host,
}

impl Cluster<'_> {
    fn start(&self, stack: &str, file: &Value, flags: &str) -> Result<Process> {
        let name = format!("{stack}-{}", fs::read_dir(self.lab.folder())?.count());
        let path = self.lab.folder().join(format!("{name}.json"));
        fs::write(&path, file.to_string())?;
        let line = format!(
            "exec netctl stack deploy --resolve-image never {flags} -c - {stack} <{}",
            path.display()
        );
        self.host.spawn(&name, &["sh", "-c", &line])
    }

    fn deploy(&self, stack: &str, file: &Value, flags: &str) -> Result<Output> {
        self.start(stack, file, flags)?.wait(LIMIT)
    }

    /// The values of the variable `RELEASE` among the services of `stack`.
    fn releases(&self, stack: &str) -> Result<BTreeSet<String>> {
        let services: Vec<ServiceInfo> = self.host.netctl(&format!("stack services {stack} -o json"))?.json()?;
        let releases = services.iter().filter_map(|info| info.service.spec.env.get("RELEASE"));
        Ok(releases.cloned().collect())
    }
}

/// A service that runs `script`, and whose updates end soon.
fn service(script: &str, release: &str) -> Value {
    json!({
        "image": "lab:1",
        "init": true,
        "command": ["sh", "-c", script],
        "environment": {"RELEASE": release},
        "deploy": {"update_config": {"monitor": "500ms"}},
    })
}

fn job(script: &str) -> Value {
    let deploy = json!({"mode": "replicated-job", "restart_policy": {"condition": "none"}});
    json!({"image": "lab:1", "command": ["sh", "-c", script], "deploy": deploy})
}

fn stopped_services(count: usize, release: &str) -> Value {
    let service = json!({"image": "lab:1", "environment": {"RELEASE": release}, "deploy": {"replicas": 0}});
    json!({"services": Map::from_iter((0..count).map(|number| (format!("s{number}"), service.clone())))})
}

fn fails_with(output: &Output, phrases: &[&str]) -> Result<()> {
    println!("{}", output.all());
    ensure!(
        !output.success() && phrases.iter().all(|phrase| output.all().contains(phrase)),
        "no failure with {phrases:?}: {}",
        output.all()
    );
    Ok(())
}

fn two_deployments_do_not_mix(cluster: &Cluster<'_>) -> Result<()> {
    cluster.deploy("both", &stopped_services(12, "first"), "")?.ok()?;
    for round in 0..6 {
        let files = ["a", "b"].map(|name| stopped_services(12, &format!("{name}{round}")));
        let deployments = [
            cluster.start("both", &files[0], "")?,
            cluster.start("both", &files[1], "")?,
        ];
        for mut deployment in deployments {
            deployment.wait(LIMIT)?.ok()?;
        }
        let last = cluster.releases("both")?;
        ensure!(last.len() == 1, "round {round}: {last:?}");

        cluster.host.netctl("stack rollback both")?.ok()?;
        let former = cluster.releases("both")?;
        ensure!(former.len() == 1 && former != last, "{former:?} before {last:?}");
    }
    Ok(())
}

fn a_failed_job_keeps_the_way_back(cluster: &Cluster<'_>) -> Result<()> {
    let file = |release, script| json!({"services": {"web": service("sleep 600", release), "migrate": job(script)}});
    cluster.deploy("back", &file("good", "true"), "")?.ok()?;
    cluster.deploy("back", &file("bad", "echo second"), "")?.ok()?;
    let failure = cluster.deploy("back", &file("bad", "echo third; exit 3"), "--only migrate")?;
    fails_with(&failure, &["the last output of back_migrate.1 on n1:\n  | third\n"])?;

    cluster.host.netctl("stack rollback back")?.ok()?;
    ensure!(in_task(cluster.host, "back_web.1", "echo $RELEASE")? == "good");
    Ok(())
}

fn a_held_port_is_refused_before_pruning(cluster: &Cluster<'_>) -> Result<()> {
    let _listener = cluster
        .host
        .spawn("listener", &["python3", "-m", "http.server", "5999"])?;
    eventually("the host's program", SETTLED, || {
        Ok(cluster.host.sh("curl -s 127.0.0.1:5999")?.success())
    })?;

    let mut agent = service("sleep 600", "1");
    agent["networks"] = json!(["outside"]);
    let mut file = json!({
        "services": {"agent": agent, "old": service("sleep 600", "1")},
        "networks": {"outside": {"external": true, "name": "host"}},
    });
    cluster.deploy("held", &file, "")?.ok()?;

    let mut successor = service("sleep 600", "1");
    successor["ports"] = json!(["5999:80"]);
    file["services"] = json!({"agent": agent, "new": successor});
    fails_with(&cluster.deploy("held", &file, "--prune")?, &["5999"])?;
    inspect_service(cluster.host, "held_old").context("old is pruned")?;
    Ok(())
}

/// The services are named so that their alphabetical order is the wrong one.
fn dependants_follow_a_job_and_stop_with_it(cluster: &Cluster<'_>) -> Result<()> {
    let file = |release: &str, api_script: &str| {
        let mut migrate = job("for try in 1 2 3; do wget -qO- -T1 zdb/passwd && exit; sleep 0.3; done; exit 1");
        migrate["depends_on"] = json!(["zdb", "unknown"]);
        let mut api = service(api_script, release);
        api["depends_on"] = json!(["migrate"]);
        let mut front = service("sleep 600", release);
        front["depends_on"] = json!(["bapi"]);
        let mut db = service("httpd -f -h /etc", "db");
        db["healthcheck"] = json!({"test": "sleep 2", "interval": "100ms"});
        json!({"services": {"afront": front, "bapi": api, "migrate": migrate, "zdb": db}})
    };
    cluster.deploy("order", &file("1", "sleep 600"), "")?.ok()?;

    let failure = cluster.deploy("order", &file("2", "exit 1"), "")?;
    fails_with(&failure, &["order_bapi", "not changed: order_afront"])?;
    ensure!(in_task(cluster.host, "order_afront.1", "echo $RELEASE")? == "1");

    let mut cycle = stopped_services(2, "1");
    cycle["services"]["s0"]["depends_on"] = json!(["s1"]);
    cycle["services"]["s1"]["depends_on"] = json!(["s0"]);
    cluster.deploy("cycle", &cycle, "")?.ok().map(drop)
}

fn a_crash_shows_its_last_lines(cluster: &Cluster<'_>) -> Result<()> {
    let file = |script| json!({"services": {"web": service(script, "1")}});
    let crash = "echo cannot reach the $$(echo data)base >&2; exit 1";
    fails_with(
        &cluster.deploy("crash", &file(crash), "")?,
        &["| cannot reach the database"],
    )?;

    cluster.deploy("crash", &file("sleep 600"), "")?.ok()?;
    fails_with(
        &cluster.deploy("crash", &file(crash), "")?,
        &[
            "| cannot reach the database",
            "what runs now",
            "netctl stack rollback crash",
        ],
    )
}

fn a_repeated_request_keeps_the_guards_of_its_labels(cluster: &Cluster<'_>) -> Result<()> {
    let spec = json!({"replicas": 0, "command": ["true"], "labels": {"netd.allow-from": "192.0.2.0/24"}});
    let request = json!({"services": {"plain": {"spec": spec}}}).to_string();
    let put = "curl -fsS -X PUT --unix-socket $1 --json \"$2\" http://netd/v1/stacks/plain; netctl stack watch plain";
    for action in ["created", "unchanged"] {
        let said = cluster
            .host
            .script(put, &[netd_client::DEFAULT_SOCKET, &request])?
            .all();
        ensure!(said.contains(&format!("service plain is {action}")), "{said}");
        ensure!(inspect_service(cluster.host, "plain")?.service.spec.allow_from.len() == 1);
    }
    Ok(())
}

/// Its configs exceed one request, and its plan exceeds one entry of the log.
fn a_large_stack_goes_in_parts(cluster: &Cluster<'_>) -> Result<()> {
    let content = cluster.lab.folder().join("content");
    fs::write(&content, "x".repeat(400_000))?;
    let mut file = stopped_services(40, &"1".repeat(30_000));
    file["configs"] = Map::from_iter((0..6).map(|number| (format!("c{number}"), json!({"file": content})))).into();
    file["services"]["reader"] = service("sleep 600", "1");
    file["services"]["reader"]["configs"] = json!(["c5"]);

    cluster.deploy("large", &file, "")?.ok()?;
    ensure!(in_task(cluster.host, "large_reader.1", "wc -c </c5")? == "400000");
    let again = cluster.deploy("large", &file, "")?.ok()?;
    ensure!(again.all().matches(" is unchanged").count() == 41, "{}", again.all());
    Ok(())
}

/// A project on n1. Its step notes its user in `/run/NAME/runs`, and ends once `/run/NAME/RELEASE` exists.
fn project_with_step(name: &str, release: &str) -> Value {
    let mut web = service("sleep 600", release);
    let step = format!("id -u >>/gate/runs; until test -e /gate/{release}; do sleep 0.1; done");
    web["user"] = "1000".into();
    web["volumes"] = json!([{"type": "bind", "source": format!("/run/{name}"), "target": "/gate"}]);
    web["pre_start"] = json!([{"command": ["sh", "-c", step]}]);
    web["deploy"]["placement"]["constraints"] = json!(["node.hostname == n1"]);
    json!({"name": name, "services": {"web": web}})
}

/// Deploys the project, and starts its second release. Returns once the step of that runs.
fn begin_second_release(cluster: &Cluster<'_>, name: &str) -> Result<Process> {
    let host = cluster.host;
    host.script("mkdir -m 777 /run/$1; touch /run/$1/first", &[name])?;
    cluster
        .deploy(name, &project_with_step(name, "first"), "--spec compose")?
        .ok()?;

    let deployment = cluster.start(name, &project_with_step(name, &format!("{name}-2")), "--spec compose")?;
    eventually("the step to run", LIMIT, || Ok(list_runs(host, name)?.len() == 2))?;
    Ok(deployment)
}

fn list_runs(host: &Host, name: &str) -> Result<Vec<String>> {
    let runs = fs::read_to_string(host.path_from_outside(&format!("/run/{name}/runs")))?;
    Ok(runs.lines().map(str::to_owned).collect())
}

fn end_step_and_check(cluster: &Cluster<'_>, name: &str) -> Result<()> {
    let host = cluster.host;
    host.script("touch /run/$1/$1-2", &[name])?;
    eventually("the second release", LIMIT, || {
        Ok(in_task(host, &format!("{name}_web.1"), "echo $RELEASE")? == format!("{name}-2"))
    })?;
    let runs = list_runs(host, name)?;
    ensure!(runs == ["1000", "1000"], "the steps have run as {runs:?}");
    Ok(())
}

fn a_step_outlives_netctl(cluster: &Cluster<'_>) -> Result<()> {
    let deployment = begin_second_release(cluster, "alone")?;
    cluster.host.kill_process(deployment.pid()?)?;
    end_step_and_check(cluster, "alone")?;

    let watched = cluster.host.netctl("stack watch alone")?.ok()?;
    ensure!(watched.all().contains("stack alone is deployed"), "{}", watched.all());
    Ok(())
}

fn a_step_outlives_the_leader(cluster: &Cluster<'_>) -> Result<()> {
    cluster.host.netctl("cluster transfer n2")?.ok()?;
    let mut deployment = begin_second_release(cluster, "heir")?;
    let former = leader(cluster.lab, cluster.host)?;
    ensure!(former.name() == "n2");
    former.kill_netd()?;
    eventually("another leader", SETTLED, || {
        Ok(leader(cluster.lab, cluster.host)?.name() != "n2")
    })?;
    former.start_netd()?;

    end_step_and_check(cluster, "heir")?;
    deployment.wait(LIMIT)?.ok().map(drop)
}

fn a_waiting_deployment_keeps_a_later_guard(cluster: &Cluster<'_>) -> Result<()> {
    let host = cluster.host;
    let mut running = begin_second_release(cluster, "hand")?;
    let mut waiting = cluster.start("hand", &project_with_step("hand", "first"), "--spec compose")?;
    waiting.line("waiting for an earlier deployment", SETTLED)?;
    host.netctl("service update hand_web --allow-from 192.0.2.0/24")?.ok()?;

    host.script("touch /run/hand/hand-2", &[])?;
    running.wait(LIMIT)?.ok()?;
    waiting.wait(LIMIT)?.ok()?;
    ensure!(in_task(host, "hand_web.1", "echo $RELEASE")? == "first");
    ensure!(inspect_service(host, "hand_web")?.service.spec.allow_from.len() == 1);
    Ok(())
}

fn a_waiting_deployment_is_cancelled(cluster: &Cluster<'_>) -> Result<()> {
    let mut running = begin_second_release(cluster, "halt")?;
    let mut waiting = cluster.start("halt", &project_with_step("halt", "third"), "--spec compose")?;
    waiting.line("waiting for an earlier deployment", SETTLED)?;

    cluster.host.netctl("stack cancel halt")?.ok()?;
    fails_with(&waiting.wait(LIMIT)?, &["cancelled"])?;
    fails_with(
        &running.wait(LIMIT)?,
        &["cancelled", "halt_web is stopped", "netctl stack rollback halt"],
    )?;

    cluster.host.script("touch /run/halt/halt-2", &[])?;
    eventually("the rollback, once the step has ended", LIMIT, || {
        Ok(cluster.host.netctl("stack rollback halt")?.ok()?.success())
    })?;
    ensure!(in_task(cluster.host, "halt_web.1", "echo $RELEASE")? == "first");
    Ok(())
}
