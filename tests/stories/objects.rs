//! Ids, versions, times, annotations and aliases, as two stacks use them.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    time::UNIX_EPOCH,
};

use anyhow::{Context, bail, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::{
    in_lab, inspect_service,
    managers::{SETTLED, form, http_within},
    resolve, vip_of,
};

const OBJECTS: [&str; 6] = [
    "cluster",
    "nodes/n3",
    "networks/shop_net",
    "services/shop_web",
    "secrets/key",
    "configs/page",
];

#[test]
fn two_stacks_come_and_go() {
    in_lab("objects", 3, |lab| {
        form(lab, 2)?;
        lab.trust_workers()?;
        let (n1, n3) = (lab.host("n1")?, lab.host("n3")?);
        deploy(n1)?;
        aliases(n1).context("aliases")?;
        updates(n1).context("updates")?;
        compare_and_set(n1).context("compare-and-set")?;
        watches(n1, n3).context("watches")?;
        large_templates(n1).context("large templates")?;
        taking_ports(n1, n3).context("taking ports")?;
        // The leader waits for the slow tasks, and a node that passes the request on must wait as long.
        for host in [lab.host("n2")?, n3] {
            redeploy(host).with_context(|| format!("another deployment through {}", host.name()))?;
        }
        new_leader_and_restart(lab).context("a new leader")
    });
}

#[test]
fn annotations_have_a_limit_for_the_cluster() {
    in_lab("annotations", 1, |lab| {
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        let service = json!({"replicas": 0, "annotations": {"a": "x".repeat(520_000)}});
        let create = |number: u32| call(n1, "PUT", &format!("services/s{number}"), &service).map(drop);
        (0..32).try_for_each(create)?;
        let refusal = create(32).err().context("more than 16 MiB were accepted")?;
        ensure!(refusal.to_string().contains("the limit is 16777216"), "{refusal}");
        n1.netctl("service update s0 --label-add a=b")?.ok()?;
        n1.netctl("service rm s0")?.ok()?;
        create(32)
    });
}

fn call(host: &Host, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let (status, answer) = http_within(SETTLED, &host.socket(), method, &format!("/v1/{path}"), None, &body)?;
    ensure!(status == 200, "{method} {path}: {answer}");
    Ok(serde_json::from_str(&answer)?)
}

fn get(host: &Host, path: &str) -> anyhow::Result<Value> {
    call(host, "GET", path, &Value::Null)
}

fn metas(host: &Host) -> anyhow::Result<Vec<Value>> {
    OBJECTS.iter().map(|path| Ok(get(host, path)?["meta"].take())).collect()
}

/// HTTP/1.0 has no chunks.
fn send(host: &Host, request: &str, rest: &str) -> anyhow::Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(host.socket())?;
    stream.set_read_timeout(Some(SETTLED))?;
    stream.write_all(format!("{request} HTTP/1.0\r\nhost: netd\r\n{rest}").as_bytes())?;
    Ok(BufReader::new(stream))
}

struct Watch(BufReader<UnixStream>);

impl Watch {
    fn open(host: &Host, resource: &str) -> anyhow::Result<Watch> {
        let mut watch = Watch(send(host, &format!("GET /v1/watch/{resource}?revisions=true"), "\r\n")?);
        watch.until(|line| line["type"] == "synced")?;
        Ok(watch)
    }

    /// Returns the objects up to that line.
    fn until(&mut self, last: impl Fn(&Value) -> bool) -> anyhow::Result<Vec<Value>> {
        let mut objects = Vec::new();
        for line in (&mut self.0).lines() {
            let line: Value = serde_json::from_str(&line?).unwrap_or_default();
            objects.extend(line.get("object").cloned());
            if last(&line) {
                return Ok(objects);
            }
        }
        bail!("the watch ended after {objects:?}")
    }
}

fn deploy(host: &Host) -> anyhow::Result<()> {
    let network =
        json!({"subnet": "10.99.0.0/24", "ipv6": true, "labels": {"stack": "shop"}, "annotations": {"a": "b"}});
    let file = json!({"data": "eA==", "annotations": {"a": "b"}});
    let service = json!({
        "networks": ["shop_net"], "aliases": {"shop_net": ["web"]}, "replicas": 2,
        "command": [host.tool(), "serve", "--port", "80"], "env": {"LONG": "x".repeat(40_000)},
        "annotations": {"a": "x".repeat(80_000)}, "run": {"secrets": [{"source": "key"}], "configs": [{"source": "page"}]},
    });
    for (path, body) in [
        ("networks/Shop_net", &network),
        ("secrets/key", &file),
        ("configs/page", &file),
        ("services/shop_web", &service),
    ] {
        call(host, "PUT", path, body)?;
        call(host, "PUT", path, body).context("the same again")?;
    }
    eventually("two ready tasks", SETTLED, || {
        Ok(inspect_service(host, "shop_web")?.ready == 2)
    })
    .map(drop)
}

fn aliases(host: &Host) -> anyhow::Result<()> {
    host.netctl("network create blog_net --ipv6 --label stack=blog")?.ok()?;
    let selected = get(host, "networks?label=stack=blog")?;
    ensure!(selected[0]["name"] == "blog_net" && selected[1].is_null(), "{selected}");
    let flags = "--network blog_net --alias web --endpoint-mode dnsrr";
    host.netctl(&format!(
        "service create blog_web {flags} -- {} serve --port 80",
        host.tool()
    ))?
    .ok()?;
    host.attach("shop", "shop_net", None)?;
    host.attach("blog", "blog_net", None)?;
    let tasks = |service| -> anyhow::Result<BTreeSet<String>> {
        let backends = inspect_service(host, service)?.backends;
        let mut addresses = BTreeSet::new();
        for backend in backends {
            let (v4, v6) = backend.v4.zip(backend.v6).context("a task with one family")?;
            addresses.extend([v4.to_string(), v6.to_string()]);
        }
        Ok(addresses)
    };
    let vip = |service| {
        let vip = vip_of(host, service)?;
        anyhow::Ok(BTreeSet::from([
            vip.v4.to_string(),
            vip.v6.context("no IPv6 VIP")?.to_string(),
        ]))
    };
    let answers = |client, name: &str, expected: BTreeSet<String>| {
        eventually(&format!("{name} to be {expected:?} for {client}"), SETTLED, || {
            let [v4, v6] = ["A", "AAAA"].map(|kind| resolve(host, client, &format!("{name} {kind}")));
            Ok(&v4? | &v6? == expected)
        })
    };
    for name in ["web", "web.shop_net", "shop_web"] {
        answers("shop", name, vip("shop_web")?)?;
    }
    answers("shop", "tasks.web", tasks("shop_web")?)?;
    for name in ["web", "tasks.web", "1.web"] {
        answers("blog", name, tasks("blog_web")?)?;
    }

    let refused = host.netctl("service create web2 --alias blog_net:web")?;
    ensure!(refused.stderr.contains("is not on it"), "{refused:?}");
    host.netctl("service create web2 --network blog_net --alias blog_net:web")?
        .ok()?;
    answers("blog", "web", &tasks("blog_web")? | &vip("web2")?)?;
    host.netctl("service update blog_web --alias-rm web")?.ok()?;
    answers("blog", "web", vip("web2")?)?;
    host.netctl("service update web2 --network default")?.ok()?;
    answers("blog", "web", BTreeSet::new())?;
    host.netctl("endpoint rm shop")?.ok().map(drop)
}

fn updates(host: &Host) -> anyhow::Result<()> {
    host.netctl("service update shop_web --publish-add auto:80")?.ok()?;
    let before = inspect_service(host, "shop_web")?.service;
    ensure!(before.ports.values().any(|port| port.spec.published >= 30_000));
    call(
        host,
        "PATCH",
        "services/shop_web",
        &json!({"annotations": {"a": "new"}}),
    )?;
    let after = inspect_service(host, "shop_web")?.service;
    ensure!(after.generation == before.generation && after.previous.as_deref() == Some(&before.spec));

    let patch = json!({"env": {"A": "1"}, "update": {"monitor_ms": 1}});
    let changed = call(host, "PATCH", "services/shop_web", &patch)?;
    eventually("the end of the update", SETTLED, || {
        let view = inspect_service(host, "shop_web")?;
        ensure!(view.service.ports == before.ports && changed["revision"] == view.meta.version);
        ensure!(view.meta.rollout_started_ms == Some(view.meta.updated_ms));
        Ok(view.meta.rollout_ended_ms > view.meta.rollout_started_ms)
    })
    .map(drop)
}

fn compare_and_set(host: &Host) -> anyhow::Result<()> {
    let body = r#"{"annotations":{"owner":"me"}}"#;
    for (method, path, verb) in [
        ("POST", "cluster", "/update"),
        ("POST", "nodes/n3", ""),
        ("PATCH", "secrets/key", ""),
    ] {
        let version = &get(host, path)?["meta"]["version"];
        let rest = format!("if-match: {version}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        for status in [" 200 ", " 412 "] {
            let mut line = String::new();
            send(host, &format!("{method} /v1/{path}{verb}"), &rest)?.read_line(&mut line)?;
            ensure!(line.contains(status), "{path}: {line}");
        }
        ensure!(get(host, path)?["annotations"]["owner"] == "me");
    }
    Ok(())
}

fn refused(answer: anyhow::Result<Value>, why: &str) -> anyhow::Result<()> {
    ensure!(
        answer.as_ref().is_err_and(|e| e.to_string().contains(why)),
        "{answer:?}"
    );
    Ok(())
}

fn large_templates(host: &Host) -> anyhow::Result<()> {
    // Every manager would expand 200 million terms if it filled the variable for each use. The text is `{{env "AB"}}`.
    let config = json!({"data": "e3tlbnYgIkFCIn19".repeat(20_000), "template": true});
    call(host, "PUT", "configs/repeats", &config)?;
    let mut service = json!({
        "replicas": 0, "runner": "mine", "labels": {"a": "x".repeat(4000)}, "env": {"AB": "{{``}}".repeat(10_000)},
        "run": {"image": "web", "configs": [{"source": "repeats"}]},
    });
    call(host, "PUT", "services/large", &service)?;
    call(host, "DELETE", "services/large", &Value::Null)?;
    service["env"] = json!({"A": "{{.Service.Labels}}".repeat(20), "B": "{{.Service.Labels.a}}".repeat(20)});
    refused(call(host, "PUT", "services/large", &service), "bytes of labels")
}

fn taking_ports(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let port = json!({"service": "shop_web", "port": {"published": 81, "target": 80, "proto": "tcp"}});
    refused(call(worker, "POST", "publish?take_from=nginx", &port), "worker_access")?;
    refused(call(manager, "POST", "publish?take=nginx", &port), "unknown field")?;
    call(manager, "POST", "publish?take_from=nginx", &port).map(drop)
}

fn watches(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let [secrets, configs, tasks, events] = ["secrets", "configs", "tasks", "events"].map(|of| Watch::open(worker, of));
    let changed = call(manager, "PUT", "secrets/new", &json!({"data": "eA=="}))?;
    let reached = |line: &Value| line["revision"].as_u64() >= changed["revision"].as_u64();
    let meta = &get(manager, "secrets/new")?["meta"];
    ensure!(
        secrets?
            .until(reached)?
            .contains(&json!({"name": "new", "meta": meta, "template": false}))
    );
    ensure!(configs?.until(reached)?.is_empty());
    tasks?.until(reached)?;
    ensure!(
        events?
            .until(reached)?
            .iter()
            .any(|e| e["kind"] == "secret" && e["id"] == meta["id"])
    );
    Ok(())
}

fn redeploy(host: &Host) -> anyhow::Result<()> {
    let before = metas(host)?;
    let slow = json!({
        "networks": ["shop_net"], "mode": "global", "stop_grace_ms": 600_000, "run": {"secrets": [{"source": "key"}]},
        "command": ["sh", "-c", "trap '' TERM; exec sleep 7654"],
    });
    let name = format!("shop_slow_{}", host.name());
    let slow_path = format!("services/{name}");
    call(host, "PUT", &slow_path, &slow)?;
    eventually("tasks that ignore SIGTERM", SETTLED, || {
        Ok(inspect_service(host, &name)?.ready == 3)
    })?;
    for path in [
        slow_path.as_str(),
        "services/shop_web",
        "secrets/key",
        "configs/page",
        "networks/shop_net?grace_ms=0",
    ] {
        call(host, "DELETE", path, &Value::Null)?;
    }
    deploy(host)?;
    ensure!(!host.processes("7654")?.is_empty(), "the slow task has ended");
    host.attach("again", "shop_net", None)?;
    let backends = inspect_service(host, "shop_web")?.backends;
    for address in backends.iter().filter_map(|backend| backend.v4) {
        tests::answers_ping(host, "again", &address.to_string())?;
    }
    host.netctl("endpoint rm again")?.ok()?;
    for (old, new) in before.iter().zip(metas(host)?).skip(2) {
        ensure!(
            old["id"] != new["id"] && old["created_ms"].as_u64() < new["created_ms"].as_u64(),
            "{old} {new}"
        );
    }
    tests::no_problems(host, SETTLED)
}

fn new_leader_and_restart(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    let before = metas(n1)?;
    ensure!(
        before.iter().all(|meta| meta["created_ms"].as_u64() > Some(0)),
        "{before:?}"
    );
    let next = if get(n1, "nodes/n1")?["leader"] == true { n2 } else { n1 };
    let mut nodes = Watch::open(n3, "nodes")?;
    n1.netctl(&format!("cluster transfer {}", next.name()))?.ok()?;
    nodes.until(|line| line["object"]["leader"] == true && line["object"]["addr"] == next.address().to_string())?;
    for node in lab.nodes() {
        node.kill_netd()?;
    }
    for node in lab.nodes() {
        node.start_netd()?;
    }
    for node in lab.nodes() {
        eventually("the same ids, times and versions", SETTLED, || {
            Ok(metas(node)? == before)
        })?;
    }
    // Log time stood still meanwhile.
    let now = UNIX_EPOCH.elapsed()?.as_millis();
    call(n1, "PUT", "services/late", &json!({}))?;
    let created = u128::from(inspect_service(n1, "late")?.meta.created_ms);
    ensure!(
        (now - 500..UNIX_EPOCH.elapsed()?.as_millis() + 500).contains(&created),
        "{created} at {now}"
    );
    Ok(())
}
