//! Roles and limits on the socket, the audit log, and requests through workers.

use std::{
    fs,
    io::{Read, Write},
    os::unix::{fs::PermissionsExt, net::UnixStream},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::{
    in_lab,
    managers::{SETTLED, form, fresh, http, http_within, leader},
    status,
};

const CONFIG: &str = "[socket]\nread = ['daemon']\noperate = [4002]\nadminister = [4003, 'no-such-group']\n";

// Arguments of setpriv. The user is always `nobody`.
const STRANGER: &str = "--regid 4000 --clear-groups";
const READER: &str = "--regid daemon --clear-groups";
const OPERATOR: &str = "--regid 4000 --groups daemon,4002";
const ADMINISTRATOR: &str = "--regid 4000 --groups 4003";

fn curl(groups: &str) -> String {
    format!("setpriv --reuid 65534 {groups} curl -q -sSiN --unix-socket /run/netd/netd.sock")
}

/// Sends `request`, a method, a path and arguments of curl. Returns head and body if the status is `wanted`.
fn ask(host: &Host, groups: &str, request: &str, wanted: u16) -> anyhow::Result<String> {
    let line = format!("{} -X {}", curl(groups), request.replacen(" /", " http://netd/", 1));
    let answer = host.run(&["sh", "-c", &line])?.ok()?.stdout;
    ensure!(answer.starts_with(&format!("HTTP/1.1 {wanted} ")), "{line}: {answer}");
    Ok(answer)
}

fn audit_text(host: &Host, file: &str) -> anyhow::Result<String> {
    fs::read_to_string(host.folder().join("state/audit").join(file)).context(file.to_owned())
}

/// Waits for an entry with these fields.
fn audited(host: &Host, file: &str, fields: &Value) -> anyhow::Result<Value> {
    let wanted = fields.as_object().context("no object")?;
    let (entry, _) = lab::until(&format!("{fields} in {file} of {}", host.name()), SETTLED, || {
        let text = audit_text(host, file)?;
        let entries: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let found = entries.into_iter().find(|e| wanted.iter().all(|(k, v)| e[k] == *v));
        found.context(text).map(Some)
    })?;
    Ok(entry)
}

/// Sends a request as root, and leaves the connection open. `rest` follows the first header.
fn open(host: &Host, request: &str, rest: &str) -> anyhow::Result<UnixStream> {
    let mut stream = UnixStream::connect(host.socket())?;
    stream.set_read_timeout(Some(SETTLED))?;
    stream.write_all(format!("{request} HTTP/1.1\r\nhost: netd\r\n{rest}").as_bytes())?;
    Ok(stream)
}

fn expect(stream: &mut UnixStream, wanted: u16, part: &str) -> anyhow::Result<()> {
    let mut buffer = [0; 4096];
    let length = stream.read(&mut buffer)?;
    let answer = String::from_utf8_lossy(&buffer[..length]);
    ensure!(
        answer.starts_with(&format!("HTTP/1.1 {wanted} ")) && answer.contains(part),
        "no {wanted} {part}: {answer}"
    );
    Ok(())
}

const HALF_A_BODY: &str = "content-length: 2\r\n\r\n{";

#[test]
fn one_socket_has_roles_limits_and_an_audit_log() {
    in_lab("roles", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.start_netd()?;
        ensure!(fs::metadata(n1.socket())?.permissions().mode() & 0o777 == 0o600);
        fs::set_permissions(n1.socket(), fs::Permissions::from_mode(0o666))?;
        ask(n1, OPERATOR, "GET /v1/status", 403).context("the file's mode gives no role")?;
        n1.stop_netd()?;
        n1.configure(&format!("{CONFIG}[audit]\nmax_size = '4K'\nkeep = 2\n"))?;
        n1.start_netd()?;
        n1.netctl("cluster init --advertise-addr eth0 --set worker-access=read")?
            .ok()?;
        ensure!(worker_access(n1)? == "read");

        let watch = format!("exec {} http://netd/v1/watch?resource=assignments", curl(READER));
        let mut reader = n1.spawn("reader", &["sh", "-c", &watch])?;
        reader.line("tasks", SETTLED)?;
        roles(n1).context("roles")?;
        audit_log(n1).context("the audit log")?;
        limits(n1).context("limits")?;
        eventually("the runner to be missed beside a reader's watch", SETTLED, || {
            has_problem(n1, "netd-run")
        })?;
        ensure!(reader.ended().is_none());
        Ok(())
    });
}

fn has_problem(host: &Host, part: &str) -> anyhow::Result<bool> {
    Ok(status(host)?.problems.iter().any(|problem| problem.contains(part)))
}

fn worker_access(host: &Host) -> anyhow::Result<String> {
    let view: model::api::ClusterView = host.netctl("cluster inspect -o json")?.json()?;
    let row = view.table.into_iter().find(|row| row.key == "worker-access");
    Ok(row.context("no worker-access")?.value)
}

fn roles(host: &Host) -> anyhow::Result<()> {
    ensure!(has_problem(host, "no-such-group")?);
    let create = r#"PUT /v1/services/web -d '{"command":["true"],"env":{"KEY":"hush"}}'"#;
    for (request, too_low, enough, role) in [
        ("GET /v1/services", STRANGER, READER, "read"),
        (create, READER, OPERATOR, "operate"),
        (
            "GET /v1/cluster/token?role=worker",
            OPERATOR,
            ADMINISTRATOR,
            "administer",
        ),
    ] {
        let claim = format!(r#"{request} -H 'netd-caller: {{"uid":0,"role":"administer"}}'"#);
        let refusal = ask(host, too_low, &claim, 403)?;
        ensure!(
            refusal.contains(r#""code":"forbidden""#) && refusal.contains(&format!("socket.{role}")),
            "{refusal}"
        );
        ask(host, enough, request, 200)?;
    }
    let line = r#"POST /v1/audit -d '{"via":"a","method":"POST","path":"/"}'"#;
    ask(host, ADMINISTRATOR, line, 403).map(drop)
}

fn audit_log(host: &Host) -> anyhow::Result<()> {
    let socket = host.socket();
    for _ in 0..100 {
        http(
            &socket,
            "PUT",
            "/v1/tasks/web.1/status",
            None,
            r#"{"state":"starting"}"#,
        )?;
    }
    ensure!(audit_text(host, "reports.log.2")?.len() <= 4096 && audit_text(host, "reports.log.3").is_err());
    let created = json!({"method": "PUT", "path": "/v1/services/web", "status": 200, "user": "nobody", "node": 1});
    ensure!(audited(host, "changes.log", &created)?["pid"].is_number());
    let token = "/v1/cluster/token?role=worker";
    audited(host, "changes.log", &json!({"path": token, "role": "administer"}))?;
    audited(
        host,
        "denied.log",
        &json!({"path": token, "role": "operate", "status": 403}),
    )?;
    let text = audit_text(host, "changes.log")?;
    ensure!(
        !["hush", "NETD1-", "/v1/status"].iter().any(|part| text.contains(part)),
        "{text}"
    );

    let mut hangs_up = open(
        host,
        "PUT /v1/networks/gone",
        "expect: 100-continue\r\ncontent-length: 2\r\n\r\n",
    )?;
    expect(&mut hangs_up, 100, "")?;
    drop(hangs_up);
    audited(host, "changes.log", &json!({"path": "/v1/networks/gone"}))?;

    let blocked = host.folder().join("state/audit/endpoints.log");
    fs::create_dir(&blocked)?;
    ask(host, OPERATOR, "DELETE /v1/endpoints/a", 200)?;
    eventually("the loss to be shown", SETTLED, || has_problem(host, "audit log"))?;
    fs::remove_dir(&blocked)?;
    ask(host, OPERATOR, "DELETE /v1/endpoints/a", 200)?;
    audited(host, "endpoints.log", &json!({"lost_before": 1}))?;
    ensure!(!has_problem(host, "audit log")?);
    Ok(())
}

fn limits(host: &Host) -> anyhow::Result<()> {
    let pid = std::process::id().to_string();
    let raised = std::process::Command::new("prlimit")
        .args(["--nofile=4096:", "--pid", &pid])
        .status()?;
    ensure!(raised.success(), "this story needs more than 1,024 descriptors");
    let watch = || open(host, "GET /v1/watch?resource=nodes", "\r\n");
    let mut watches = Vec::new();
    for _ in 0..768 {
        let mut stream = watch()?;
        expect(&mut stream, 200, "")?;
        watches.push(stream);
    }
    expect(&mut watch()?, 503, "too_many_watches")?;
    host.netctl("service ls")?.ok()?;

    // The first route buffers its body for the leader; the second reads it in the handler.
    let requests = ["PUT /v1/networks/slow", "PUT /v1/endpoints/slow"].into_iter().cycle();
    let stalled = requests.take(256).map(|request| open(host, request, HALF_A_BODY));
    let mut stalled: Vec<UnixStream> = stalled.collect::<Result<_, _>>()?;
    expect(&mut open(host, "GET /v1/healthz", "\r\n")?, 503, "too_many_connections")?;
    ask(host, OPERATOR, "GET /v1/healthz", 200)?;
    for stream in &mut stalled[..200] {
        expect(stream, 408, "body_timeout")?;
    }
    watches.pop();
    eventually("a closed watch to free its place", SETTLED, || {
        expect(&mut watch()?, 200, "").map(|()| true)
    })?;
    Ok(())
}

#[test]
fn a_worker_passes_requests_on() {
    in_lab("relay", 4, |lab| {
        for node in lab.nodes() {
            node.configure(CONFIG)?;
        }
        form(lab, 3)?;
        lab.trust_workers()?;
        let worker = lab.host("n4")?;
        the_leader_knows_the_caller(lab, worker).context("callers")?;
        clients_read_their_writes(worker).context("reading one's writes")?;
        the_setting_caps_the_role(lab.host("n2")?, worker).context("worker-access")?;
        managers_fail(lab, worker).context("managers fail")
    });
}

fn the_leader_knows_the_caller(lab: &Lab, worker: &Host) -> anyhow::Result<()> {
    let leads = leader(lab, worker)?;
    let follower = lab
        .nodes()
        .iter()
        .find(|n| n.name() != leads.name())
        .context("no follower")?;
    for host in [worker, follower] {
        let path = format!("/v1/services/by-{}", host.name());
        ask(
            host,
            OPERATOR,
            &format!(r#"PUT {path} -H 'netd-caller: {{"uid":0}}' -H 'netd-for: {{"uid":0}}'"#),
            200,
        )?;
        let mut entry = json!({"path": path, "status": 200, "uid": 65534, "node": status(host)?.me});
        entry["request_id"] = audited(host, "changes.log", &entry)?["request_id"].take();
        ensure!(entry["request_id"].is_string());
        audited(leads, "changes.log", &entry)?;
        ask(host, OPERATOR, &format!("DELETE {path}?unknown=1"), 400)?;
    }
    Ok(())
}

/// With more clients than a manager runs requests for one node.
fn clients_read_their_writes(worker: &Host) -> anyhow::Result<()> {
    let clients = (0..80).map(|n| {
        let (socket, path) = (worker.socket(), format!("/v1/services/s{n}"));
        std::thread::spawn(move || {
            for method in ["PUT", "GET"] {
                let answer = http_within(SETTLED, &socket, method, &path, None, "")?;
                ensure!(answer.0 == 200, "{method} {path}: {answer:?}");
            }
            Ok(())
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.join().ok().context("a client panicked")??;
    }
    Ok(())
}

fn the_setting_caps_the_role(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let refused = |words: &str, needs: &str| {
        let said = worker.netctl(words)?;
        ensure!(
            said.code == 1 && said.stderr.contains(&format!("worker-access={needs}")),
            "{said:?}"
        );
        Ok(())
    };
    for wrong in ["worker-access=all", "worker-access=read default-addr-pool=127.0.0.0/8"] {
        ensure!(manager.netctl(&format!("cluster update {wrong}"))?.code == 2, "{wrong}");
    }
    ensure!(worker_access(worker)? == "operate");
    for words in [
        "cluster token manager",
        "node promote n4",
        "cluster update worker-access=administer",
    ] {
        refused(words, "administer")?;
    }
    manager.netctl("cluster update worker-access=administer")?.ok()?;
    ensure!(worker.join_token()? == manager.join_token()?);
    ask(worker, OPERATOR, "GET /v1/cluster/token?role=worker", 403)?;
    worker.netctl("cluster update worker-access=read")?.ok()?;
    refused("network create x", "operate")?;
    worker.netctl("task ls")?.ok()?;
    manager.netctl("cluster update worker-access=operate")?.ok()?;
    Ok(())
}

fn managers_fail(lab: &Lab, worker: &Host) -> anyhow::Result<()> {
    let dead = leader(lab, worker)?;
    dead.power_cut()?;
    let start = Instant::now();
    let answer = http_within(
        Duration::from_secs(25),
        &worker.socket(),
        "PUT",
        "/v1/services/late",
        None,
        "",
    )?;
    ensure!(answer.0 == 200, "{answer:?}");
    eprintln!("power cut of the leader -> answer on a worker: {:.2?}", start.elapsed());
    fresh(worker, "/v1/services/late")?;

    for manager in lab.nodes()[..3].iter().filter(|n| n.name() != dead.name()) {
        manager.kill_netd()?;
    }
    eventually("netctl to call the view old", SETTLED, || {
        let said = worker.netctl("network ls")?.ok()?;
        Ok(said.stdout.contains("default") && said.stderr.contains("may be old: this worker reaches no manager"))
    })?;
    Ok(())
}
