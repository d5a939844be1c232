//! Another runner beside netd-run, and endpoints whose health, weight, drain and lifetime an orchestrator controls.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Lab, Process, eventually, until};
use model::api::{Assignment, Assignments};
use serde_json::{Value, json};
use tests::managers::http_within;
use tests::{
    all_answered, create_app_network, create_web, desired_tasks, in_lab, known, start_fetch, status, tasks_of,
};

const LIMIT: Duration = Duration::from_secs(20);
/// Well below the 10 s between the reconciler's resyncs, which would notice a vanished namespace too.
const AT_ONCE: Duration = Duration::from_secs(3);

#[test]
fn orchestrators_run_tasks_and_steer_endpoints() {
    in_lab("runners", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.start_netd()?;
        n1.init_cluster()?;
        n1.mount_cgroups()?;
        n1.start_runner()?;
        create_app_network(n1)?;
        create_web(lab, "app", 1)?;
        limits_replace_tasks(n1).context("limits")?;
        runners_hand_over(n1).context("a change of runner")?;

        n2.start_netd()?;
        n2.join(n1, &n1.join_token()?)?.ok()?;
        let vm = watch(n2, "vm", "assignments&runner=vm")?;
        n1.sees_ready(2, LIMIT)?;
        n2.ask_for_operate()?;
        n1.netctl("service create db --network app --publish 80 --publish 80/udp --detach")?
            .ok()?;
        known(lab, "db", 0)?;
        let (a, b) = (backend(n1, "a", "--ephemeral")?, backend(n1, "b", "")?);
        known(lab, "db", 2)?;
        weights_share_flows(lab).context("weights")?;
        health_counts_without_a_check(lab).context("health")?;
        a_drain_is_taken_back(lab).context("undrain")?;
        settings_survive_a_kill(lab).context("kill -9")?;
        endpoints_end_with_their_processes(lab, a, b).context("ended processes")?;
        endpoints_outlive_their_service(lab).context("a removed service")?;
        runners_are_present_by_name(n1, n2, &vm).context("presence")
    });
}

#[test]
fn a_failed_attach_removes_no_namespace_that_it_has_not_created() {
    tests::in_cluster("failed-attach", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        let attach = |id, status| ask(n1, &format!("PUT endpoints/{id}"), r#"{"network": "app"}"#, status);
        let owner = attach("owner", 200)?;
        let netns = owner["netns"].as_str().context("no namespace")?;
        n1.netctl("network create back")?.ok()?;
        n1.netctl(&format!("endpoint add guest --netns {netns} --network back"))?
            .ok()?;
        n1.netctl("endpoint rm owner")?.ok()?;

        // An endpoint that netd has forgotten leaves a namespace that none uses, but that may hold a process.
        let forgotten = Path::new(netns).with_file_name("forgotten").display().to_string();
        n1.script("touch $1; unshare --net=$1 true", &[&forgotten])?;

        // No file can replace a directory, so the next endpoint cannot be saved.
        let table = n1.folder().join("state/endpoints.json");
        std::fs::remove_file(&table)?;
        std::fs::create_dir(&table)?;
        for (id, path) in [("owner", netns), ("forgotten", &forgotten)] {
            attach(id, 500)?;
            n1.run(&["test", "-e", path])?
                .ok()
                .with_context(|| format!("the namespace of {id} is gone"))?;
        }
        Ok(())
    });
}

#[test]
fn a_runner_that_is_killed_during_attaches_leaves_no_endpoint() {
    tests::in_cluster("killed-attach", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        let endpoints =
            || Ok::<_, anyhow::Error>(ask(n1, "GET endpoints", "", 200)?.as_array().context("no list")?.len());
        n1.netctl("service create web -d --network app --replicas 30 -- sleep 999")?
            .ok()?;
        eventually("the first endpoint", LIMIT, || Ok(endpoints()? > 0))?;
        n1.kill_runner()?;
        n1.netctl("service scale -d web=0")?.ok()?;
        n1.start_runner()?;
        eventually("all endpoints to go", LIMIT * 3, || Ok(endpoints()? == 0))?;
        n1.netctl("service rm web --timeout 20s")?.ok().map(drop)
    });
}

#[test]
fn an_endpoint_has_one_namespace_and_that_has_one_path() {
    tests::in_cluster("paths", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("network create other")?.ok()?;
        let (first, second) = (n1.make_netns("first")?, n1.make_netns("second")?);
        n1.sh(&format!("ln -s {first} /run/alias"))?.ok()?;
        for (id, network, netns, status) in [
            ("a", "app", &*first, 200),
            ("a", "app", "/run/alias", 200),
            ("a", "app", &second, 409),
            ("b", "other", "/run/alias", 409),
            ("b", "other", &first, 200),
        ] {
            ask(
                n1,
                &format!("PUT endpoints/{id}"),
                &json!({"network": network, "netns": netns}).to_string(),
                status,
            )?;
        }
        Ok(())
    });
}

#[test]
fn an_orchestrator_repeats_its_requests_after_a_reboot() {
    tests::in_cluster("repeats", 1, |lab| {
        let n1 = lab.host("n1")?;
        // All that the program sends when it starts. It returns the addresses of its endpoints.
        let start = || -> anyhow::Result<Vec<Value>> {
            ask(n1, "PUT networks/app", r#"{"subnet":"10.77.0.0/16"}"#, 200)?;
            ask(n1, "PATCH services/db?create=true", r#"{"networks":["app"]}"#, 200)?;
            let mut server = n1.spawn("server", &["unshare", "-n", "sh", "-c", "echo pid $$; exec sleep 999"])?;
            let pid: u32 = server.line("pid ", LIMIT)?.trim().trim_start_matches("pid ").parse()?;
            n1.keep(server)?;

            let mut addresses = Vec::new();
            for (id, mut body) in [
                ("own", json!({"service": "db"})),
                ("named", json!({"service": "db", "netns": n1.make_netns("named")?})),
                ("fixed", json!({"pid": pid, "address": "10.77.16.9"})),
            ] {
                body["network"] = json!("app");
                let endpoint = ask(n1, &format!("PUT endpoints/{id}"), &body.to_string(), 200)?;
                ensure!(endpoint["problem"].is_null(), "{endpoint}");
                let netns = endpoint["netns"].as_str().context("no namespace")?;
                let enter = format!("nsenter --net={netns} ip -4 address");
                ensure!(n1.sh(&enter)?.ok()?.stdout.contains("10.77."), "{id} lacks its address");
                addresses.push(endpoint["v4"].clone());
            }
            Ok(addresses)
        };
        ask(n1, "PATCH services/db", "{}", 404)?;
        let before = start()?;
        known(lab, "db", 2)?;
        netctl_shows_attached_backends(n1)?;

        // The operator changes what the program has made.
        n1.netctl("service publish db 80 --detach")?.ok()?;
        n1.netctl("network update app --policy-in audit")?.ok()?;
        let refusal = ask(n1, "PUT services/db", r#"{"networks":["app"]}"#, 409)?;
        let names_difference = refusal["message"].to_string().contains("differs in: publish\"");
        ensure!(refusal["reason"] == "exists" && names_difference, "{refusal}");

        tests::reboot(n1)?;
        n1.start_netd()?;
        eventually("a pass to miss the namespaces", LIMIT, || {
            Ok(ask(n1, "GET endpoints/own", "", 200)?["problem"].is_string())
        })?;
        let missing = r#"{"network":"app","service":"db","netns":"/run/netns/named"}"#;
        ask(n1, "PUT endpoints/named", missing, 404)?;
        ensure!(start()? == before, "the addresses have changed");
        ensure!(tests::inspect_service(n1, "db")?.service.ports.len() == 1);
        Ok(())
    });
}

fn netctl_shows_attached_backends(n1: &Host) -> anyhow::Result<()> {
    let running = n1.netctl("service ps db --filter state=running -q")?.ok()?.stdout;
    ensure!(running == "named\nown\n", "{running}");
    for line in [
        "service logs db",
        "service scale db=3",
        "service update db --replicas 3",
        "service restart db",
        "service rebalance db",
        "exec db true",
    ] {
        let refusal = n1.netctl(line)?;
        let says_why = refusal.stderr.contains("attached by hand or by an orchestrator");
        ensure!(!refusal.success() && says_why, "{line}: {refusal:?}");
    }
    Ok(())
}

/// Sends `METHOD PATH` and requires the status.
fn ask(host: &Host, request: &str, body: &str, status: u16) -> anyhow::Result<Value> {
    let (method, path) = request.split_once(' ').context("no method")?;
    let (got, answer) = http_within(LIMIT, &host.socket(), method, &format!("/v1/{path}"), None, body)?;
    ensure!(got == status, "{request} {body}: {got} {answer}");
    Ok(serde_json::from_str(&answer)?)
}

fn conflict(host: &Host, request: &str, body: &str, reason: &str) -> anyhow::Result<()> {
    let answer = ask(host, request, body, 409)?;
    ensure!(answer["reason"] == reason, "{request}: {answer}");
    Ok(())
}

fn report(host: &Host, task: &Assignment, state: &str) -> anyhow::Result<Value> {
    let body = json!({"state": state, "generation": task.generation});
    ask(host, &format!("PUT tasks/{}/status", task.id), &body.to_string(), 200)
}

/// Opens a watch and waits for its first line.
fn watch(host: &Host, log: &str, resource: &str) -> anyhow::Result<Process> {
    let url = format!("http://netd/v1/watch?resource={resource}");
    let mut curl = host.spawn(log, &["curl", "-sN", "--unix-socket", "/run/netd/netd.sock", &url])?;
    curl.line("}", LIMIT)?;
    Ok(curl)
}

fn assigned(watch: &Process, count: usize) -> anyhow::Result<Vec<Assignment>> {
    let found = until(&format!("{count} assignments"), LIMIT, || {
        let last: Assignments = serde_json::from_str(watch.output().lines().last().context("no line")?)?;
        Ok((last.tasks.len() == count).then_some(last.tasks))
    });
    Ok(found?.0)
}

fn task_says(host: &Host, service: &str, text: &str) -> anyhow::Result<Duration> {
    eventually(text, LIMIT, || {
        let tasks = tasks_of(host, service)?;
        ensure!(tasks.iter().any(|t| t.desired && t.message.contains(text)), "{tasks:?}");
        Ok(true)
    })
}

fn runs_anew(host: &Host, former: Option<u32>) -> anyhow::Result<Duration> {
    eventually("a new process of netd-run", LIMIT, || {
        Ok(desired_tasks(host)?.iter().any(|t| t.pid.is_some() && t.pid != former))
    })
}

fn limits_replace_tasks(n1: &Host) -> anyhow::Result<()> {
    let former = desired_tasks(n1)?[0].pid;
    let mut service = tests::inspect_service(n1, "web")?.service;
    service.spec.limits.pids = 64;
    let body = json!({"spec": service.spec, "seen": service.changed});
    ask(n1, "POST services/web/update", &body.to_string(), 200)?;
    runs_anew(n1, former).map(drop)
}

fn runners_hand_over(n1: &Host) -> anyhow::Result<()> {
    let vm = watch(n1, "vm", "assignments&runner=vm")?;
    assigned(&vm, 0)?;
    n1.netctl("service update web --runner vm --label image=shop --reserve-cpu 0.1 --detach")?
        .ok()?;
    let task = assigned(&vm, 1)?.remove(0);
    ensure!(n1.processes("lab-tool serve")?.is_empty(), "netd-run's task still runs");
    ask(n1, "GET endpoints/web.1", "", 404)?;
    ensure!(
        task.labels["image"] == "shop" && (task.reserve.cpu_milli, task.limits.pids) == (100, 64),
        "{task:?}"
    );
    let slot = |slot: u32| json!({"network": "app", "service": "web", "slot": slot}).to_string();
    conflict(n1, "PUT endpoints/web.9", &slot(9), "not_placed_here")?;
    ask(n1, "PUT endpoints/web.1", &slot(1), 200)?;
    for state in ["running", "shutdown", "running"] {
        report(n1, &task, state)?;
    }
    conflict(n1, "PUT tasks/web.1/status", r#"{"state":"starting"}"#, "wrong_state")?;

    n1.netctl("service update web --runner netd-run --detach")?.ok()?;
    assigned(&vm, 0)?;
    ask(n1, "POST endpoints/web.1/drain", "{}", 200)?;
    conflict(n1, "DELETE endpoints/web.1/drain", "", "wrong_state")?;
    n1.kill_netd()?;
    n1.start_netd()?;
    let _vm = watch(n1, "vm-again", "assignments&runner=vm")?;
    task_says(n1, "web", "waits for runner vm")?;
    assigned(&watch(n1, "attached", "assignments")?, 0)?;
    report(n1, &task, "running")?;
    ask(n1, "DELETE endpoints/web.1", "", 200)?;
    assigned(&watch(n1, "detached", "assignments")?, 0)?;
    report(n1, &task, "shutdown")?;
    runs_anew(n1, None).map(drop)
}

/// Starts a server in a namespace of its own, and attaches it to `db` by its process id.
fn backend(host: &Host, id: &str, flags: &str) -> anyhow::Result<Process> {
    let script = format!("echo pid $$; exec lab-tool serve --task {id}");
    let mut server = host.spawn(id, &["unshare", "-n", "sh", "-c", &script])?;
    let pid = server.line("pid ", LIMIT)?;
    let line = format!("endpoint add {id} --{} --network app --service db {flags}", pid.trim());
    host.netctl(line.trim())?.ok()?;
    Ok(server)
}

/// Waits until `a` gets this percentage of the flows through each node, and `b` the rest.
fn share_of_a(lab: &Lab, percent: RangeInclusive<u64>) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    for to in [n1.at(80), n2.at_v6(80), format!("{} --udp", n2.at(80))] {
        eventually(&format!("a to get {percent:?} % through {to}"), LIMIT, || {
            // Fresh client ports, since a known UDP flow keeps its backend.
            let seen = all_answered(
                lab.client()?,
                None,
                &format!("--to {to} -n 200 --ports {}", fresh_ports()),
            )?;
            let share = seen.answered.get("n1/a").copied().unwrap_or(0).div_ceil(2);
            ensure!(percent.contains(&share), "{seen}");
            Ok(true)
        })?;
    }
    Ok(())
}

fn fresh_ports() -> String {
    static ROUND: AtomicU32 = AtomicU32::new(0);
    let first = 2000 + ROUND.fetch_add(1, Ordering::Relaxed) % 150 * 200;
    format!("{first}-{}", first + 199)
}

fn weights_share_flows(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    ask(n1, "PUT endpoints/a/weight", r#"{"weight":101}"#, 400)?;
    n1.netctl("endpoint update a --weight 0")?.ok()?;
    share_of_a(lab, 0..=0)?;
    n1.netctl("endpoint update a --weight 4")?.ok()?;
    share_of_a(lab, 72..=88)
}

fn health_counts_without_a_check(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    ask(n1, "PUT tasks/nobody/status", r#"{"state":"running"}"#, 404)?;
    ask(n1, "PUT endpoints/nobody/health", r#"{"healthy":false}"#, 404)?;
    ask(n1, "PUT tasks/a/status", r#"{"state":"running","health":false}"#, 200)?;
    known(lab, "db", 1)?;
    n1.netctl("endpoint update a --healthy false")?.ok()?;
    ask(n1, "PUT tasks/a/status", r#"{"state":"running"}"#, 200)?;
    share_of_a(lab, 0..=0)
}

/// Only `b` is in use.
fn a_drain_is_taken_back(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let _flow = start_fetch(lab.client()?, "flow", &n1.at(80), 1 << 30, 100_000)?;
    let mut drain = n1.spawn("drain", &["netctl", "endpoint", "drain", "b", "--timeout", "5m"])?;
    known(lab, "db", 0)?;
    conflict(n1, "PUT endpoints/b", r#"{"network":"app"}"#, "draining")?;
    n1.netctl("endpoint undrain b")?.ok()?;
    let drained = drain.wait(LIMIT)?;
    ensure!(drained.code == 1 && drained.all().contains("taken back"), "{drained:?}");
    conflict(n1, "PUT endpoints/b", r#"{"network":"app"}"#, "exists")?;
    known(lab, "db", 1)
}

fn settings_survive_a_kill(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let mut short_lived = backend(n1, "c", "--ephemeral --healthy false")?;
    n1.kill_netd()?;
    short_lived.kill();
    n1.start_netd()?;
    removed(n1, "c")?;
    let a = ask(n1, "GET endpoints/a", "", 200)?;
    ensure!(
        a["weight"] == 4 && a["healthy"] == false && a["ephemeral"] == true,
        "{a}"
    );
    let mut endpoints = watch(lab.host("n2")?, "endpoints", "endpoints")?;
    n1.netctl("endpoint update a --healthy true")?.ok()?;
    endpoints.line(r#""weight":4,"healthy":true,"ephemeral":true"#, LIMIT)?;
    share_of_a(lab, 72..=88)
}

fn removed(host: &Host, id: &str) -> anyhow::Result<Duration> {
    eventually(&format!("{id} to be removed"), AT_ONCE, || {
        ask(host, &format!("GET endpoints/{id}"), "", 404).map(|_| true)
    })
}

fn endpoints_end_with_their_processes(lab: &Lab, mut a: Process, mut b: Process) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    ask(n1, "PUT endpoints/x", r#"{"network":"app","ephemeral":true}"#, 400)?;
    b.kill();
    eventually("b to be out of use", AT_ONCE, || {
        let b = ask(n1, "GET endpoints/b", "", 200)?;
        Ok(b["state"] == "starting" && b["problem"].to_string().contains("has ended"))
    })?;
    a.kill();
    removed(n1, "a")?;
    known(lab, "db", 0)?;
    n1.keep(backend(n1, "b", "")?)?;
    known(lab, "db", 1)
}

fn endpoints_outlive_their_service(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("service rm web")?.ok()?;
    n1.netctl("service rm db")?.ok()?;
    let drained = ask(n1, "POST endpoints/b/drain", "{}", 200)?;
    ensure!(drained["acknowledged"] == true, "{drained}");
    let refusal = ask(n1, "DELETE networks/app", "", 409)?;
    ensure!(refusal["message"].to_string().contains("b on"), "{refusal}");
    Ok(())
}

/// n2 has had no runner but `vm` since its start.
fn runners_are_present_by_name(n1: &Host, n2: &Host, vm: &Process) -> anyhow::Result<()> {
    let create = |name: &str| {
        n1.netctl(&format!(
            "service create {name} --runner {name} --replicas 1 --constraint node.hostname==n2 --detach"
        ))?
        .ok()
    };
    create("wasm")?;
    task_says(n1, "wasm", "runner wasm does not run")?;
    create("vm")?;
    ensure!(assigned(vm, 1)?[0].id.as_str() == "vm.1", "{}", vm.output());
    let mut problems = status(n2)?.problems;
    problems.retain(|p| p.contains("does not run"));
    ensure!(
        matches!(&problems[..], [only] if only.contains("runner wasm")),
        "{problems:?}"
    );
    Ok(())
}
