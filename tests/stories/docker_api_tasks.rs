//! Tasks and their logs through Docker's API, and containers as Swarm's tools expect them.

use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use serde_json::{Value, json};
use tests::containers::in_task;
use tests::docker_api::{SOCKET, connect, docker, form_cluster, get, request};
use tests::in_lab;

use crate::stolen_worker::values::files_with;

const SOON: Duration = Duration::from_secs(60);

/// Creates a service with netctl. The flags are for a shell.
fn create(host: &Host, name: &str, flags: &str, script: &str) -> Result<()> {
    let line = format!("netctl service create {name} -d --image lab:1 --stop-grace 0s {flags} -- sh -c \"$1\"");
    host.script(&line, &[script]).map(drop)
}

fn target(filters: &Value) -> String {
    let escaped: Vec<_> = filters.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect();
    format!("/tasks?filters={}", escaped.concat())
}

fn tasks(host: &Host, filters: &Value) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(get(host, &target(filters))?)?)
}

/// Waits for `count` up-to-date tasks of a service in a state.
fn await_tasks(host: &Host, service: &str, state: &str, count: usize) -> Result<Vec<Value>> {
    let mut found = Vec::new();
    eventually(&format!("{count} {state} tasks of {service}"), SOON, || {
        let all = tasks(host, &json!({"service": [service], "_up-to-date": ["true"]}))?;
        found = all
            .iter()
            .filter(|task| task["Status"]["State"] == state)
            .cloned()
            .collect();
        ensure!(found.len() == count, "{}", json!(all));
        Ok(true)
    })?;
    Ok(found)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("absent")
}

#[test]
#[ignore = "lane docker"]
fn tasks_have_identity_history_and_logs() {
    in_lab("dtasks", 2, |lab| {
        form_cluster(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let first = identity(n1, n2).context("identity")?;
        n2.kill_runner()?;
        n2.start_runner()?;
        history_and_logs(n1, &first).context("history and logs")?;
        n1.netctl("node promote n2")?.ok()?;
        filters(n2).context("filters on a manager that does not lead")?;
        follow_an_update(n2).context("an update")?;
        pending_global_and_jobs(n1).context("pending, global and jobs")
    });
}

fn identity(n1: &Host, n2: &Host) -> Result<Value> {
    n1.netctl("network create app --ipv6")?.ok()?;
    n1.netctl("network create db")?.ok()?;
    let flags = r#"--network app --network db --constraint node.hostname==n2 --label tier=front
        --hostname '{{.Service.Name}}-{{.Task.ID}}' --mount 'src=v-{{.Task.ID}},dst=/v{{.Task.Slot}}'
        -e 'SEEN={{.Service.ID}} {{.Node.ID}} {{.Task.Name}} {{index .Service.Labels "tier"}} {{.Node.Platform.OS}}'"#;
    let script = "echo one; echo err >&2; sleep 1; hostname; until [ -e /end ]; do sleep 0.1; done; exit 7";
    create(n1, "shop_web", &flags.replace('\n', " "), script)?;
    let task = await_tasks(n1, "shop_web", "running", 1)?.remove(0);
    let [id, service, node] = ["ID", "ServiceID", "NodeID"].map(|key| text(&task[key]));
    let name = format!("shop_web.1.{id}");
    let container = get(n2, &format!("/containers/{name}/json"))?;
    ensure!(
        id.len() == 25 && container["Id"] == task["Status"]["ContainerStatus"]["ContainerID"],
        "{task}"
    );
    for (key, value) in [
        ("task.id", id),
        ("service.id", service),
        ("node.id", node),
        ("task.name", &name),
    ] {
        ensure!(
            container["Config"]["Labels"][format!("com.docker.swarm.{key}")] == value,
            "{container}"
        );
    }
    let inside = in_task(
        n1,
        "shop_web.1",
        "echo $SEEN; grep ' /v1 ' /proc/1/mountinfo; ip address",
    )?;
    ensure!(
        inside.starts_with(&format!("{service} {node} {name} front linux")),
        "{inside}"
    );
    ensure!(inside.contains(&format!("volumes/v-{id}")), "{inside}");
    for (network, family) in [(0, 0), (0, 1), (1, 0)] {
        let address = text(&task["NetworksAttachments"][network]["Addresses"][family]).split_once('/');
        ensure!(
            address.is_some_and(|(address, _)| inside.contains(address)),
            "{task} {inside}"
        );
    }
    Ok(task)
}

fn history_and_logs(n1: &Host, first: &Value) -> Result<()> {
    let old = text(&first["ID"]);
    // The container may end before the command has answered.
    eventually("the first run's end", SOON, || {
        let _ = in_task(n1, "shop_web.1", &format!("hostname | grep {old} && touch /end"));
        Ok(get(n1, &format!("/tasks/{}", &old[..12]))?["DesiredState"] == "shutdown")
    })?;
    let failed = await_tasks(n1, "shop_web", "failed", 1)?.remove(0);
    ensure!(
        failed["CreatedAt"] == first["CreatedAt"] && failed["Status"]["ContainerStatus"]["ExitCode"] == 7,
        "{failed}"
    );
    let second = await_tasks(n1, "shop_web", "running", 1)?.remove(0);
    let new = text(&second["ID"]);
    let table = docker(n1, "service ps shop_web")?.ok()?.stdout;
    ensure!(
        table.contains("task: non-zero exit (7)") && table.contains(&new[..12]),
        "{table}"
    );

    let logs = |flags: &str| docker(n1, &format!("service logs {flags}"))?.ok();
    eventually("the second run's output", SOON, || {
        Ok(logs("--raw shop_web")?.stdout.contains(new))
    })?;
    let all = logs("--no-trunc --timestamps shop_web")?;
    for id in [old, new] {
        let has = |output: &str, end: &str| {
            output
                .lines()
                .any(|l| l.contains(&format!("Z shop_web.1.{id}@n2")) && l.ends_with(end))
        };
        ensure!(has(&all.stdout, id) && has(&all.stderr, "| err"), "{}", all.all());
    }
    for (flags, expected) in [
        (old.to_owned(), format!("one\nshop_web-{old}")),
        (format!("--tail 1 {old}"), format!("shop_web-{old}")),
        ("--tail 1 shop_web".into(), format!("shop_web-{old}\nshop_web-{new}")),
        (
            format!("--since {} shop_web", text(&second["CreatedAt"])),
            format!("one\nshop_web-{new}"),
        ),
    ] {
        let seen = logs(&format!("--raw {flags}"))?.stdout;
        ensure!(seen.trim() == expected, "{flags}: {seen}");
    }
    Ok(())
}

fn filters(host: &Host) -> Result<()> {
    let running = await_tasks(host, "shop_web", "running", 1)?.remove(0);
    for (key, value, count) in [
        ("desired-state", "running", 1),
        ("id", &text(&running["ID"])[..9], 1),
        ("name", "shop_web.1", 2),
        ("name", "shop_web.2", 0),
        ("node", "n2", 2),
        ("node", "n1", 0),
        ("label", "tier=front", 2),
        ("label", "tier=back", 0),
        ("runtime", "plugin", 0),
    ] {
        ensure!(tasks(host, &json!({key: [value]}))?.len() == count, "{key}={value}");
    }
    for (path, status) in [
        (target(&json!({"bad": ["1"]})), 400),
        (target(&json!({"desired-state": ["bad"]})), 400),
        (target(&json!({"service": ["absent"]})), 404),
        ("/tasks/absent".into(), 404),
        ("/services/shop_web/logs".into(), 400),
        ("/services/shop_web/logs?stdout=1&tail=x".into(), 400),
    ] {
        ensure!(request(host, "GET", &path, None)?.0 == status, "{path}");
    }
    Ok(())
}

fn follow_an_update(host: &Host) -> Result<()> {
    let mut socket = connect(host)?;
    socket.write_all(b"GET /services/shop_web/logs?stdout=1&follow=1&tail=0&details=1 HTTP/1.0\r\n\r\n")?;
    let mut lines = BufReader::new(socket).split(b'\n');
    lines
        .find(|line| line.as_ref().map_or(true, |line| line == b"\r"))
        .context("no head")??;
    docker(host, "service update -d --env-add NEW=1 shop_web")?.ok()?;
    let task = await_tasks(host, "shop_web", "running", 1)?.remove(0);
    let line = lines.next().context("the log ended")??;
    let expected = format!("com.docker.swarm.task.id={} one", text(&task["ID"]));
    ensure!(line.ends_with(expected.as_bytes()), "{}", line.escape_ascii());
    docker(host, "service rm shop_web")?.ok()?;
    eventually("the tasks to leave the list", SOON, || {
        Ok(tasks(host, &json!({}))?.is_empty())
    })?;
    lines.try_for_each(|line| line.map(drop)).context("the log did not end")
}

fn pending_global_and_jobs(n1: &Host) -> Result<()> {
    create(
        n1,
        "waits",
        "--tty --constraint node.labels.zone==a",
        "echo typed; sleep 999",
    )?;
    create(n1, "each", "--mode global", "sleep 999")?;
    let pending = await_tasks(n1, "waits", "pending", 1)?.remove(0);
    ensure!(
        text(&pending["Status"]["Err"]).contains("zone") && pending["NodeID"].is_null(),
        "{pending}"
    );
    docker(n1, "node update --label-add zone=a n1")?.ok()?;
    let logs = format!("/tasks/{}/logs?stdout=1", text(&pending["ID"]));
    eventually("output without frames", SOON, || Ok(get(n1, &logs)? == "typed\r\n"))?;

    ensure!(await_tasks(n1, "each", "running", 2)?[0]["Slot"].is_null());
    let job = "--name job --mode replicated-job --replicas 3 --max-concurrent 2 --no-resolve-image";
    docker(n1, &format!("service create {job} lab:1 echo done"))?.ok()?;
    await_tasks(n1, "job", "complete", 3)?;
    ensure!(docker(n1, "service logs job")?.ok()?.stdout.matches("| done").count() == 3);
    eventually("the counts", SOON, || {
        let counts = docker(n1, "service ls --format {{.Replicas}}")?.ok()?.stdout;
        ensure!(counts.trim() == "2/2\n0/2 (3/3 completed)\n1/1", "{counts}");
        Ok(true)
    })?;
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn a_bound_socket_follows_the_api_through_restarts() {
    in_lab("dsock", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let flags = "--read-only --mount type=bind,src=/run/docker.sock,dst=/var/run/docker.sock,ro";
        create(n1, "proxy", flags, "sleep 999")?;
        let task = await_tasks(n1, "proxy", "running", 1)?.remove(0);
        let pid = &task["Status"]["ContainerStatus"]["PID"];
        let inside = in_task(n1, "proxy.1", "readlink -f /var/run/docker.sock")?;
        let list = format!("docker -H unix:///proc/{pid}/root{} service ls", inside.trim());
        ensure!(n1.sh(&list)?.ok()?.stdout.contains("proxy"));
        for with_runner in [false, true] {
            if with_runner {
                n1.kill_runner()?;
            }
            n1.kill_docker_api()?;
            n1.start_docker_api()?;
            if with_runner {
                ensure!(!n1.sh(&list)?.success(), "the bind did not go stale");
                n1.start_runner()?;
            }
            eventually(SOCKET, SOON, || Ok(n1.sh(&list)?.ok()?.stdout.contains("proxy")))?;
        }
        ensure!(await_tasks(n1, "proxy", "running", 1)? == [task]);
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn a_container_can_use_its_hosts_network_and_a_part_of_a_volume() {
    in_lab("dhost", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let flags = "--host-network --host old:192.0.2.9 --mount src=data,dst=/data";
        create(n1, "agent", flags, "sleep 999")?;
        let task = await_tasks(n1, "agent", "running", 1)?;
        let script = "readlink /proc/self/ns/net; hostname";
        ensure!(in_task(n1, "agent.1", script)?.trim() == n1.run(&["sh", "-c", script])?.stdout.trim());
        in_task(n1, "agent.1", "grep old /etc/hosts && mkdir -p /data/part/inside")?;
        let refusal = n1.netctl("service update agent --publish-add 80")?.all();
        ensure!(refusal.contains("cannot have a published port"), "{refusal}");
        n1.kill_runner()?;
        n1.start_runner()?;

        create(
            n1,
            "part",
            "--mount src=data,dst=/data,volume-subpath=part",
            "ls /data; sleep 999",
        )?;
        let (command, expected) = match n1.docker("version -f {{.Server.Version}}")?.stdout.starts_with("20.") {
            true => ("service ps --no-trunc part", "needs Docker 26"),
            false => ("service logs part", "| inside"),
        };
        eventually(expected, SOON, || Ok(docker(n1, command)?.stdout.contains(expected)))?;
        ensure!(await_tasks(n1, "agent", "running", 1)? == task);
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn tasks_follow_health_a_restart_of_netd_and_a_lost_node() {
    in_lab("dlost", 2, |lab| {
        form_cluster(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let flags = "--replicas 2 --health 'cmd:test -e /ready,interval=1s,retries=100'";
        create(n1, "web", flags, "sleep 999")?;
        for (task, starting) in [("web.1", 2), ("web.2", 1)] {
            eventually(task, SOON, || in_task(n1, task, "true").map(|_| true))?;
            await_tasks(n1, "web", "starting", starting)?;
            in_task(n1, task, "touch /ready")?;
        }
        let before = await_tasks(n1, "web", "running", 2)?;
        n1.kill_netd()?;
        n1.start_netd()?;
        ensure!(await_tasks(n1, "web", "running", 2)? == before);

        eventually("both reports", SOON, || {
            Ok(n1
                .netctl("service ps web -o json")?
                .stdout
                .matches("\"running\"")
                .count()
                == 2)
        })?;
        n2.power_cut()?;
        let lost = await_tasks(n1, "web", "orphaned", 1)?.remove(0);
        ensure!(before.iter().any(|task| task["ID"] == lost["ID"]), "{lost}");
        let logs = docker(n1, "service logs web")?;
        ensure!(!logs.success() && logs.stderr.contains("n2"), "{}", logs.all());
        docker(n1, "service scale -d web=0")?.ok()?;
        ensure!(tasks(n1, &json!({}))?.is_empty(), "removed slots keep their history");
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn a_plain_container_gets_a_tasks_volumes_without_its_secrets_and_resolver() {
    in_lab("dfrom", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        n1.script("echo sesame | netctl secret create key -", &[])?;
        for (name, flags) in [("own", "--dns-search task.example"), ("host", "--host-network")] {
            let flags = format!("{flags} --host old:192.0.2.9 --secret key --mount src={name},dst=/data");
            create(n1, name, &flags, "cp /etc/passwd /data/rows; sleep 999")?;
            await_tasks(n1, name, "running", 1)?;
            let read = "cat /data/rows /run/secrets/key /etc/hosts /etc/resolv.conf; true";
            let run = r#"docker run --rm $2$(docker ps -qf label=netd.service=$1) lab:1 sh -c "$3""#;
            let private = ["sesame", "192.0.2.9", "task.example"];

            let own = in_task(n1, &format!("{name}.1"), read)?;
            ensure!(own.contains("sesame") && own.contains("192.0.2.9"), "{own}");
            let backup = n1.script(run, &[name, "--network none --volumes-from ", read])?.stdout;
            ensure!(backup.contains("root:"), "{backup}");
            ensure!(private.iter().all(|text| !backup.contains(text)), "{backup}");

            // A container in the task's network does share its names.
            let sidecar = n1.script(run, &[name, "--network container:", read])?.stdout;
            let shared = private.map(|text| sidecar.contains(text));
            ensure!(shared == [false, true, name == "own"], "{sidecar}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn a_long_tail_has_every_line() {
    in_lab("dtail", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        create(n1, "talk", "", "seq 5000 | xargs printf '%0199d\\n'; sleep 999")?;
        let wanted = Vec::from_iter(2001..=5000);
        let numbers = |text: String| Vec::from_iter(text.lines().filter_map(|line| line.parse::<u32>().ok()));
        eventually("the last 3,000 lines", SOON, || {
            Ok(numbers(n1.netctl("service logs -q --tail 3000 talk")?.ok()?.stdout) == wanted)
        })?;
        ensure!(numbers(docker(n1, "service logs --raw --tail 3000 talk")?.ok()?.stdout) == wanted);
        let followed = n1.script("timeout 3 netctl service logs -qf --tail 3000 talk || true", &[])?;
        ensure!(numbers(followed.stdout) == wanted);
        Ok(())
    });
}

/// The burst fills a dozen of Docker's files. Docker keeps them all, but its own reader skips those that it is behind.
#[test]
#[ignore = "lane docker"]
fn a_burst_through_dockers_rotations_loses_no_line() {
    in_lab("dburst", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        // Docker caches only the messages that it could send.
        let bind =
            "import signal, socket as s; u = s.socket(type=s.SOCK_DGRAM); u.bind(('127.0.0.1', 12201)); signal.pause()";
        let _log_server = n1.spawn("gelf", &["python3", "-c", bind])?;
        let files = "--log-opt max-size=200k --log-opt max-file=20";
        for (driver, options) in [
            ("json-file", files),
            ("local", files),
            // The burst fits into one file of Docker's cache, whose size no option changes.
            ("gelf", "--log-opt gelf-address=udp://127.0.0.1:12201"),
        ] {
            copies_a_burst(n1, driver, options)?;
        }
        Ok(())
    });
}

fn copies_a_burst(host: &Host, driver: &str, options: &str) -> Result<()> {
    let script = "echo 0; until [ -e /go ]; do sleep 0.1; done; seq 30000; sleep 999";
    create(host, driver, &format!("--log-driver {driver} {options}"), script)?;

    let read_up_to = |last: u32| -> Result<Vec<u32>> {
        let mut numbers = Vec::new();
        eventually(&format!("the line {last}"), SOON, || {
            let text = host.netctl(&format!("service logs -q {driver}"))?.ok()?.stdout;
            numbers = Vec::from_iter(text.lines().filter_map(|line| line.parse().ok()));
            Ok(numbers.last() == Some(&last))
        })?;
        Ok(numbers)
    };
    read_up_to(0)?;
    host.netctl(&format!("exec {driver} -- touch /go"))?.ok()?;
    let numbers = read_up_to(30_000)?;
    ensure!(
        numbers == Vec::from_iter(0..=30_000),
        "{driver}: {} lines",
        numbers.len()
    );
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn a_confined_worker_shows_no_value_of_another_nodes_stack() {
    in_lab("dvalues", 2, |lab| {
        form_cluster(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let stack = json!({"version": "3.8", "services": {"db": {
            "image": "lab:1", "command": ["sh", "-c", "echo HIDDEN; sleep 999"], "environment": {"A": "HIDDEN"},
            "labels": {"a": "HIDDEN"},
            "deploy": {"labels": {"a": "HIDDEN"}, "placement": {"constraints": ["node.hostname==n1"]}},
        }}});
        let file = n1.folder().join("stack.yml");
        std::fs::write(&file, stack.to_string())?;
        let arguments = format!("stack deploy --resolve-image never -c {}", file.display());
        n1.netctl(&format!("{arguments} by_netctl"))?.ok()?;
        docker(n1, &format!("{arguments} by_docker"))?.ok()?;

        for service in ["by_netctl_db", "by_docker_db"] {
            await_tasks(n1, service, "running", 1)?;
            eventually("n2 to know the service", SOON, || {
                Ok(n2.netctl(&format!("service inspect {service}"))?.success())
            })?;
            for command in ["service inspect", "service ps --no-trunc", "service logs"] {
                let command = format!("{command} {service}");
                let shown = docker(n2, &command)?.all();
                let is_refused = shown.contains("not a swarm manager");
                ensure!(is_refused && !shown.contains("HIDDEN"), "{command}: {shown}");
            }
            ensure!(
                docker(n1, &format!("service inspect {service}"))?
                    .ok()?
                    .stdout
                    .contains("HIDDEN")
            );
        }
        let files = files_with(n2, "HIDDEN")?;
        ensure!(files.is_empty(), "{files}");
        Ok(())
    });
}
