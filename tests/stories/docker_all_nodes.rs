//! The second socket reaches the containers of every node. Both sockets are closed to strangers, and audited.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output, eventually};
use serde_json::{Value, json};
use tests::docker_api::{self, SOCKET};

const ALL: &str = "/run/netd/docker-all.sock";
const SOON: Duration = Duration::from_secs(60);
const PS: &str = "docker ps --format '{{.Names}}' | LC_ALL=C sort";

/// Runs a script whose `docker` asks the second socket.
fn shell(host: &Host, script: &str) -> Result<Output> {
    let programs = docker_api::client()?.programs()?;
    let script = format!(
        "export PATH={}:$PATH DOCKER_HOST=unix://{ALL}; cd /run; {script}",
        programs.display()
    );
    host.run(&["sh", "-ec", &script])
}

/// Compares words, whatever separates them.
fn prints(host: &Host, script: &str, wanted: &str) -> Result<()> {
    let output = shell(host, script)?.ok()?;
    ensure!(
        output.stdout.split_whitespace().eq(wanted.split_whitespace()),
        "{script}: {}",
        output.all()
    );
    Ok(())
}

fn soon_prints(host: &Host, script: &str, wanted: &str) -> Result<()> {
    eventually(wanted, SOON, || prints(host, script, wanted).map(|()| true)).map(drop)
}

fn fails(host: &Host, script: &str, why: &str) -> Result<()> {
    let output = shell(host, script)?;
    ensure!(
        !output.success() && output.all().contains(why),
        "{script}: {}",
        output.all()
    );
    Ok(())
}

/// Runs the story with a container `on-NODE` on each node.
fn with_containers(name: &str, story: impl FnOnce([&Host; 3]) -> Result<()>) {
    tests::in_lab(name, 3, |lab: &Lab| {
        docker_api::form_cluster(lab)?;
        lab.trust_workers()?;
        for node in lab.nodes() {
            let name = node.name();
            let run =
                format!("docker run -d --network none --name on-{name} -h {name} lab:1 sh -c 'hostname; sleep 3600'");
            shell(node, &run)?.ok()?;
        }
        for node in lab.nodes() {
            soon_prints(node, PS, "on-n1 on-n2 on-n3")?;
        }
        story([lab.host("n1")?, lab.host("n2")?, lab.host("n3")?])
    });
}

#[test]
#[ignore = "lane docker"]
fn a_worker_reaches_the_containers_of_another() {
    with_containers("all-verbs", |[n1, n2, n3]| {
        lists(n2).context("lists")?;
        clients_that_go(n2, n3).context("clients that go")?;
        verbs(n2).context("verbs")?;
        clashing_names(n1).context("clashing names")
    });
}

fn lists(host: &Host) -> Result<()> {
    for (filter, wanted) in [
        ("-f node=n3", "n3"),
        ("-f node=n3 -f node=n1", "n1 n3"),
        ("-f label=netd.node=n1", "n1"),
        ("-f name=on-n3", "n3"),
        ("-f name=on-n3 -f node=n1", ""),
    ] {
        let ps = r#"docker ps --format '{{.Label "netd.node"}}'"#;
        prints(host, &format!("{ps} {filter} > list; sort list"), wanted)?;
    }
    prints(host, "docker ps -qn 2 | wc -l", "2")?;
    prints(host, &format!("DOCKER_HOST=unix://{SOCKET}; {PS}"), "on-n2")?;
    fails(host, "docker ps -f node=n9", "node n9 not found")?;
    fails(host, "docker ps -f bad=1", "nvalid filter 'bad'")?;
    fails(host, "docker logs absent", "No such container: absent")
}

/// A silent container writes nothing that could fail, so only the hangup ends these requests.
fn clients_that_go(host: &Host, far: &Host) -> Result<()> {
    let streams = "ss -xH | grep streams/docker | wc -l";
    let command = docker_api::command(docker_api::client()?)?.replace(SOCKET, ALL);
    let start = |verb: &str| host.spawn("follower", &["sh", "-c", &format!("exec {command} {verb} on-n3")]);
    let mut clients = [start("logs -f")?, start("wait")?, start("attach --no-stdin")?];
    // `attach` waits, too.
    soon_prints(far, streams, "4")?;
    clients.iter_mut().for_each(lab::Process::kill);
    soon_prints(far, streams, "0")
}

fn verbs(host: &Host) -> Result<()> {
    for (script, wanted) in [
        (
            r#"docker inspect -f '{{index .Config.Labels "netd.node"}}' on-n3 on-n1"#,
            "n3 n1",
        ),
        ("docker logs $(docker ps -qf node=n3)", "n3"),
        ("docker exec -t on-n3 hostname", "n3"),
        ("docker exec on-n3 sh -c 'exit 7' || echo $?", "7"),
        (
            "head -c 3000000 /dev/urandom | tee sent | docker exec -i on-n3 wc -c",
            "3000000",
        ),
        ("docker exec -i on-n3 cat < sent | cmp - sent", ""),
        (
            "docker cp sent on-n3:/tmp; docker cp n3/on-n3:/tmp/sent back; cmp sent back",
            "",
        ),
        ("docker diff on-n3 | grep sent", "A /tmp/sent"),
        ("docker top on-n3 | grep -om1 'sleep 3600'", "sleep 3600"),
        (
            "docker stats --no-stream --format '{{.Name}}' on-n3 on-n1",
            "on-n3 on-n1",
        ),
        ("docker restart -t 0 on-n3", "on-n3"),
        (
            "docker kill on-n3; docker wait on-n3; docker start on-n3",
            "on-n3 137 on-n3",
        ),
    ] {
        prints(host, script, wanted)?;
    }
    Ok(())
}

fn clashing_names(host: &Host) -> Result<()> {
    prints(host, "docker rename on-n2 twin; docker rename on-n3 twin", "")?;
    prints(host, PS, "n2/twin n3/twin on-n1")?;
    fails(host, "docker kill twin", "try: n2/twin or n3/twin")?;
    prints(host, "docker rm -f n2/twin; docker exec twin hostname", "n2/twin n3")
}

#[test]
#[ignore = "lane docker"]
fn a_node_without_an_answer_shows_in_the_list() {
    with_containers("all-failures", |[n1, _, n3]| {
        let shows = |why: &str| {
            soon_prints(n1, &format!("docker ps | grep -c 'node n3: {why}'"), "1")?;
            soon_prints(n1, PS, "n3/* on-n1 on-n2")
        };
        prints(n3, "kill -STOP $(cat /run/docker.pid)", "")?;
        shows("no answer")?;
        fails(n1, "docker ps -qf name=on-n3", "node n3: no answer")?;
        n3.kill_dockerd()?;
        shows("cannot reach dockerd")?;
        n3.kill_docker_api()?;
        shows("it runs no netd-docker-api")?;
        n3.cut()?;
        shows("it is down")?;
        prints(n1, "docker exec $(docker ps -qf name=on-n2) hostname", "n2")?;
        prints(n1, "docker ps -f name=on- | grep -c 'the list lacks n3'", "2")?;
        prints(n1, "docker ps -qf name=on-n3", "")?;
        prints(
            n1,
            "docker inspect -f '{{.State.Status}}' $(docker ps -q)",
            "running running dead",
        )?;
        prints(n1, "docker stats --no-stream > stats; wc -l < stats", "4")?;
        prints(
            n1,
            &format!("curl -qsi --unix-socket {ALL} http://docker/containers/json?limit=1 | grep Missing"),
            "Netd-Missing-Nodes: n3",
        )?;
        fails(n1, "docker rm -f on-n2", "try: n2/on-n2")?;
        fails(n1, "docker kill $(docker ps -qf name=on-n2 | cut -c-8)", "try: n2/")?;
        fails(n1, "docker ps -f node=n3", "node n3: it is down")?;
        fails(n1, "docker stop on-n3", "node n3: it is down")
    });
}

#[test]
#[ignore = "lane docker"]
fn callers_are_checked_and_audited() {
    with_containers("all-access", |[n1, n2, n3]| {
        groups(n1).context("groups")?;
        audit(n1, n3).context("audit")?;
        worker_access(n1, n2, n3).context("worker-access")?;
        unfinished_change(n1).context("an unfinished change")?;
        audit_without_netd(n2).context("audit without netd")
    });
}

fn curl_as_nobody(group: u32, socket: &str) -> String {
    format!("setpriv --reuid 65534 --regid 4000 --groups {group} curl -q -sS --unix-socket {socket}")
}

fn groups(host: &Host) -> Result<()> {
    let sockets = [SOCKET, ALL, "/run/netd/streams/docker.sock"];
    let modes = format!("stat -c %a:%g {}", sockets.join(" "));
    prints(host, &modes, "600:0 600:0 600:0")?;
    host.kill_docker_api()?;
    fails(host, "netd-docker-api --group absent", "groupadd --system absent")?;
    host.start_docker_api_with(&["--group", "daemon", "--all-group", "4002"])?;
    prints(host, &modes, "660:1 660:4002 600:0")?;
    // curl's status 7 means that it could not connect.
    for (group, wanted) in [(1, ["OK", "7"]), (4002, ["7", "OK"]), (4003, ["7", "7"])] {
        for (socket, wanted) in sockets.iter().zip(wanted) {
            prints(
                host,
                &format!("{} http://docker/_ping || echo $?", curl_as_nobody(group, socket)),
                wanted,
            )?;
        }
    }
    Ok(())
}

fn audit_text(host: &Host, file: &str) -> Result<String> {
    Ok(fs::read_to_string(host.folder().join("state/audit").join(file))?)
}

/// Waits for a line with these fields.
fn audited(host: &Host, file: &str, fields: &Value) -> Result<Value> {
    let wanted = fields.as_object().context("no object")?;
    let found = lab::until(&format!("{fields} in {file} of {}", host.name()), SOON, || {
        let text = audit_text(host, file)?;
        let lines: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let line = lines
            .into_iter()
            .find(|line| wanted.iter().all(|(key, value)| line[key] == *value));
        line.context(text).map(Some)
    });
    Ok(found?.0)
}

fn audit(manager: &Host, far: &Host) -> Result<()> {
    // Returns the client's pid.
    let post = |group, socket, target: &str, body: Value| -> Result<u32> {
        let curl = curl_as_nobody(group, socket);
        let script = format!("echo $$; exec {curl} -fo /dev/null --json '{body}' 'http://docker/v1.41{target}'");
        Ok(shell(manager, &script)?.ok()?.stdout.trim().parse()?)
    };
    let line =
        |pid, via, path: &str| json!({"node": 1, "uid": 65534, "user": "nobody", "pid": pid, "via": via, "path": path});
    let body = json!({"Image": "lab:1", "Cmd": ["echo", "sesame"], "Env": ["KEY=sesame"]});
    let pid = post(1, SOCKET, "/containers/create?Env=sesame&name=made", body.clone())?;
    let mut passed_on = line(pid, "docker.sock", "/containers/create?name=made");
    passed_on["status"] = json!(201);
    audited(manager, "changes.log", &passed_on)?;

    let pid = post(1, SOCKET, "/secrets/create", json!({"Name": "key", "Data": "sesame00"}))?;
    audited(manager, "changes.log", &line(pid, "docker.sock", "/v1/secrets/key"))?;

    let pid = post(4002, ALL, "/containers/on-n3/exec", body)?;
    let here = audited(
        manager,
        "changes.log",
        &line(pid, "docker-all.sock", "/containers/on-n3/exec"),
    )?;
    let path = format!(
        "/containers/{}/exec",
        far.docker("ps -q --no-trunc")?.ok()?.stdout.trim()
    );
    let there = audited(far, "changes.log", &line(pid, "docker-all.sock", &path))?;
    ensure!(
        here["request_id"].is_string() && here["request_id"] == there["request_id"],
        "{here} {there}"
    );
    for host in [manager, far] {
        let text = audit_text(host, "changes.log")?;
        ensure!(
            !["sesame", "/json", "/stream"].iter().any(|word| text.contains(word)),
            "{text}"
        );
    }
    Ok(())
}

fn worker_access(manager: &Host, worker: &Host, other: &Host) -> Result<()> {
    prints(worker, "docker exec on-n3 hostname", "n3")?;
    let node = tests::inspect_node(manager, worker.name())?.id;
    audited(
        other,
        "changes.log",
        &json!({"node": node, "role": "operate", "status": 101}),
    )?;

    // No task can start on these two, so a worker is not root there.
    manager.netctl("node drain n1")?.ok()?;
    other.kill_runner()?;
    fails(worker, "docker exec n1/on-n1 true", "needs the role administer")?;
    fails(worker, "docker exec n3/on-n3 true", "needs the role administer")?;
    for host in [manager, other] {
        audited(host, "denied.log", &json!({"node": node, "via": "docker-all.sock"}))?;
    }
    manager.netctl("cluster update worker-access=administer")?.ok()?;
    soon_prints(worker, PS, "on-n1 on-n2 on-n3")?;

    let mut follower = worker.spawn(
        "follower",
        &["docker", "-H", &format!("unix://{ALL}"), "logs", "-f", "on-n3"],
    )?;
    follower.line("n3", SOON)?;
    other.start_runner()?;
    ensure!(follower.ended().is_none(), "{}", follower.output());
    manager.netctl("cluster update worker-access=read")?.ok()?;
    follower.wait(SOON)?;
    fails(worker, "docker logs n3/on-n3", "worker-access is read")?;
    soon_prints(worker, PS, "n1/* n3/* on-n2")?;
    soon_prints(manager, PS, "on-n1 on-n2 on-n3")
}

fn audit_without_netd(host: &Host) -> Result<()> {
    host.kill_netd()?;
    prints(host, "docker kill on-n2", "on-n2")?;
    host.start_netd()?;
    audited(
        host,
        "changes.log",
        &json!({"path": "/containers/on-n2/kill", "status": 204}),
    )
    .map(drop)
}

fn unfinished_change(host: &Host) -> Result<()> {
    let _client = host.spawn(
        "stop",
        &[
            "docker",
            "-H",
            &format!("unix://{SOCKET}"),
            "stop",
            "-t",
            "600",
            "on-n1",
        ],
    )?;
    audited(
        host,
        "changes.log",
        &json!({"path": "/containers/on-n1/stop", "status": null}),
    )
    .map(drop)
}
