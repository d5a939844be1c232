//! Changes on the socket: conditions, request ids, patches and repeats, sent through a follower.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab};
use serde_json::{Value, json};
use tests::in_lab;
use tests::managers::{SETTLED, form, leader};

#[test]
fn changes_take_effect_once_and_only_as_asked() {
    in_lab("api-changes", 3, |lab| {
        form(lab, 2)?;
        lab.trust_workers()?;
        let follower = lab.host("n2")?;
        let api = Api(follower.socket());
        put_and_delete_repeat(&api, follower).context("PUT and DELETE twice")?;
        patches_keep_the_rest(&api).context("PATCH")?;
        updates_lose_nothing(&api, follower).context("update")?;
        conflicts_have_reasons(&api).context("reasons")?;
        every_change_compares_tags(&api, lab.host("n3")?).context("If-Match")?;
        one_of_many_wins(&api).context("races")?;
        ids_outlive_the_leader(&api, lab).context("request ids")
    });
}

struct Api(PathBuf);

#[derive(Debug)]
struct Reply {
    status: u16,
    head: String,
    body: Value,
}

impl Api {
    /// `request` is `METHOD PATH [BODY]`, with a path below `/v1/`.
    fn send(&self, request: &str, headers: &str) -> Result<Reply> {
        let (method, rest) = request.split_once(' ').context("no path")?;
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        let mut stream = UnixStream::connect(&self.0)?;
        stream.set_read_timeout(Some(SETTLED))?;
        let head = format!("{method} /v1/{path} HTTP/1.0\r\nhost: netd\r\n{headers}");
        let length = body.len();
        stream.write_all(format!("{}\r\ncontent-length: {length}\r\n\r\n{body}", head.trim_end()).as_bytes())?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let (head, body) = text.split_once("\r\n\r\n").context("the answer broke off")?;
        Ok(Reply {
            status: head.split(' ').nth(1).context("no status")?.parse()?,
            head: head.to_owned(),
            body: serde_json::from_str(body)?,
        })
    }

    /// `wanted` is the status, and the reason if there is one.
    fn expect(&self, wanted: &str, request: &str, headers: &str) -> Result<Value> {
        let Reply { status, body, .. } = self.send(request, headers)?;
        let got = format!("{status} {}", body["reason"].as_str().unwrap_or_default());
        ensure!(
            got.trim_end() == wanted,
            "{request} {headers}: {got} instead of {wanted}: {body}"
        );
        Ok(body)
    }

    fn ok(&self, request: &str) -> Result<Value> {
        self.expect("200", request, "")
    }

    fn spec(&self, service: &str) -> Result<Value> {
        Ok(self.ok(&format!("GET services/{service}"))?["spec"].take())
    }

    /// The header with the object's current tag.
    fn if_match(&self, path: &str) -> Result<String> {
        let head = self.send(&format!("GET {path}"), "")?.head;
        let tag = head.lines().find_map(|line| line.strip_prefix("etag: "));
        Ok(format!("if-match: {}", tag.context("no ETag")?))
    }

    /// Sends 16 requests at once, and returns their sorted statuses.
    fn race(&self, request: fn(usize) -> String, headers: &str) -> Result<Vec<u16>> {
        let mut statuses = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..16)
                .map(|n| scope.spawn(move || self.send(&request(n), headers)))
                .collect();
            let replies = clients
                .into_iter()
                .map(|client| client.join().expect("a client panicked"));
            replies.map(|reply| Ok(reply?.status)).collect::<Result<Vec<_>>>()
        })?;
        statuses.sort_unstable();
        Ok(statuses)
    }
}

fn put_and_delete_repeat(api: &Api, host: &Host) -> Result<()> {
    for (noun, body, other) in [
        (
            "network",
            r#"{"subnet":"10.201.0.0/24","ipv6":true}"#,
            r#"{"subnet":"10.201.0.0/24"}"#,
        ),
        ("network", "{}", r#"{"internal":true}"#),
        ("service", r#"{"publish":[{"target":80,"proto":"udp"}]}"#, "{}"),
    ] {
        let (put, delete) = (format!("PUT {noun}s/twice {body}"), format!("DELETE {noun}s/twice"));
        api.expect("200", &put, "if-none-match: *")?;
        api.ok(&put)?;
        api.expect("412 exists", &put, "if-none-match: *")?;
        api.expect("409 exists", &format!("PUT {noun}s/twice {other}"), "")?;
        api.ok(&delete)?;
        api.ok(&delete)?;
        api.expect("404", &delete, "if-match: *")?;
        for (verb, message) in [("create", "exists already"), ("rm", "there is no")] {
            let line = format!("{noun} {verb} twice --detach");
            host.netctl(&line)?.ok()?;
            let again = host.netctl(&line)?;
            ensure!(again.code == 1 && again.all().contains(message), "{line}: {again:?}");
        }
    }
    Ok(())
}

fn patches_keep_the_rest(api: &Api) -> Result<()> {
    api.ok("PUT networks/app")?;
    api.ok(r#"PUT services/web {"networks":["app"],"replicas":4,"labels":{"a":"1","b":"1"}}"#)?;
    let mut wanted = api.spec("web")?;
    api.ok(r#"PATCH services/web {"labels":{"a":null,"c":"3"},"replicas":null,"update":{"delay_ms":7}}"#)?;
    wanted["labels"] = json!({ "b": "1", "c": "3" });
    wanted["replicas"] = json!(1);
    wanted["update"]["delay_ms"] = json!(7);
    for bad in ["[]", "null", r#"{"replica":1}"#, r#"{"labels":{"a":1}}"#] {
        api.expect("400", &format!("PATCH services/web {bad}"), "")?;
    }
    ensure!(api.spec("web")? == wanted);
    api.expect("404", "PATCH services/none {}", "").map(drop)
}

fn updates_lose_nothing(api: &Api, host: &Host) -> Result<()> {
    let update = |wanted: &str, service: &str, mut body: Value| {
        body["seen"] = api.ok(&format!("GET services/{service}"))?["changed"].take();
        api.expect(wanted, &format!("POST services/{service}/update {body}"), "")
    };
    let partial = json!({ "spec": { "labels": { "b": "2" } } });
    update("400 incomplete", "web", partial.clone())?;
    api.ok("PUT services/plain")?;
    update("200", "plain", partial)?;

    // A client of release 0.1 cannot know `names_before_ready`.
    let mut spec = api.spec("plain")?;
    api.ok(r#"PATCH services/plain {"names_before_ready":true}"#)?;
    update("200", "plain", json!({ "spec": spec }))?;
    spec["names_before_ready"] = json!(true);
    ensure!(api.spec("plain")? == spec);
    host.netctl("service update plain --names-before-ready=false --detach")?
        .ok()?;
    ensure!(api.spec("plain")?["names_before_ready"].is_null());
    update("200", "plain", json!({ "spec": {}, "whole": true }))?;
    ensure!(api.spec("plain")?["labels"] == json!({}));
    Ok(())
}

const PORT: &str = r#""port":{"published":8080,"target":80,"proto":"tcp"}"#;

fn conflicts_have_reasons(api: &Api) -> Result<()> {
    api.ok("PUT services/fresh")?;
    api.ok(&format!(r#"POST publish {{"service":"web",{PORT}}}"#))?;
    let publish = format!(r#"POST publish {{"service":"plain",{PORT}}}"#);
    for (request, reason, kind, name) in [
        ("PUT services/web", "exists", "service", "web"),
        (
            r#"POST services/web/update {"spec":{},"seen":1}"#,
            "changed",
            "service",
            "web",
        ),
        (&publish, "port_held", "port", "8080/tcp"),
        ("DELETE networks/app", "in_use", "network", "app"),
        ("POST services/fresh/rollback", "wrong_state", "service", "fresh"),
        ("DELETE nodes/@1", "wrong_state", "node", "@1"),
    ] {
        let error = api.expect(&format!("409 {reason}"), request, "")?;
        ensure!(error["about"] == json!({ "kind": kind, "name": name }), "{error}");
    }
    Ok(())
}

fn every_change_compares_tags(api: &Api, worker: &Host) -> Result<()> {
    let (unpublish, publish) = (
        format!("POST unpublish {{{PORT}}}"),
        format!(r#"POST publish {{"service":"web",{PORT}}}"#),
    );
    for (object, request, again) in [
        (
            "services/web",
            r#"POST services/web/scale {"replicas":2}"#,
            "412 changed",
        ),
        ("services/web", r#"PATCH services/web {"env":{"A":"1"}}"#, "412 changed"),
        ("services/web", "POST services/web/rollback", "412 changed"),
        ("services/web", r#"POST services/web/rebalance {"budget":1}"#, "200"),
        ("services/web", &unpublish, "404"),
        ("services/web", &publish, "412 changed"),
        ("services/web", "DELETE services/web", "404"),
        ("networks/app", "DELETE networks/app", "404"),
        ("nodes/@3", r#"POST nodes/@3 {"labels":{"zone":"a"}}"#, "412 changed"),
        (
            "cluster",
            r#"POST cluster/update {"set":{"default-addr-pool":"10.16.0.0/12"}}"#,
            "412 changed",
        ),
    ] {
        let tag = api.if_match(object)?;
        api.expect("412 changed", request, "if-match: \"0\"")?;
        api.expect("200", request, &tag)?;
        api.expect(again, request, &tag)?;
    }
    let (worker, patch) = (Api(worker.socket()), r#"PATCH services/plain {"replicas":5}"#);
    let tag = api.if_match("services/plain")?;
    worker.expect("200", patch, &tag)?;
    worker.expect("412 changed", patch, &tag)?;
    api.expect("412 changed", "DELETE nodes/@3?force=true", "if-match: \"0\"")?;
    for request in [
        "PUT services/new",
        "DELETE endpoints/x",
        r#"POST nodes/@3/role {"role":"worker"}"#,
    ] {
        api.expect("400", request, "if-match: \"1\"")?;
    }
    for header in [
        "if-match:",
        "if-match: W/\"1\"",
        "if-none-match: *",
        "netd-request: a b",
    ] {
        api.expect("400", "DELETE services/plain", header)?;
    }
    Ok(())
}

fn one_of_many_wins(api: &Api) -> Result<()> {
    let scale = |n| format!(r#"POST services/fresh/scale {{"replicas":{}}}"#, n + 2);
    for (header, refusal) in [
        (api.if_match("services/fresh")?.as_str(), 412),
        ("netd-request: race", 409),
    ] {
        let statuses = api.race(scale, header)?;
        ensure!(statuses[0] == 200 && statuses[1..] == [refusal; 15], "{statuses:?}");
    }
    let patch_or_scale = |n| match n % 2 {
        0 => format!(r#"PATCH services/fresh {{"labels":{{"k{n}":"v"}}}}"#),
        _ => format!(r#"POST services/fresh/scale {{"replicas":{n}}}"#),
    };
    ensure!(api.race(patch_or_scale, "")? == [200; 16]);
    let spec = api.spec("fresh")?;
    ensure!(
        spec["labels"].as_object().map(|labels| labels.len()) == Some(8),
        "{spec}"
    );
    Ok(())
}

fn ids_outlive_the_leader(api: &Api, lab: &Lab) -> Result<()> {
    // Each object is gone at the end, so that the checks of a repeat would fail. The first request has two commands.
    let requests = [
        ("1", r#"PUT services/once {"publish":[{"target":80,"proto":"tcp"}]}"#),
        ("2", "PUT networks/once"),
        ("3", "PUT networks/once"),
        (
            "0b9e6f0c-5d0e-4c57-9d4b-7a1f2c3d4e5f",
            r#"PATCH services/once {"replicas":2}"#,
        ),
        (
            "job:7",
            r#"POST publish {"service":"once","port":{"target":81,"proto":"tcp"}}"#,
        ),
        ("job:8", r#"POST unpublish {"port":{"target":81,"proto":"tcp"}}"#),
        ("4", "DELETE services/once"),
        ("5", "DELETE networks/once"),
        ("6", "DELETE nodes/@3?force=true"),
    ];
    let send_all = || -> Result<Vec<Value>> {
        let send = |(id, request): &(&str, &str)| {
            let header = format!("netd-request: {id}");
            let answer = api.expect("200", request, &header)?;
            api.expect("409 request_id_reused", "PUT services/other", &header)?;
            Ok(answer)
        };
        requests.iter().map(send).collect()
    };
    let first = send_all()?;
    ensure!(send_all()? == first);
    let n2 = lab.host("n2")?;
    n2.kill_netd()?;
    n2.start_netd()?;
    tests::managers::all_reached(n2, 2)?;
    n2.sees_ready(2, SETTLED)?;
    n2.netctl("cluster transfer n2")?.ok()?;
    ensure!(leader(lab, n2)?.name() == "n2");
    ensure!(send_all()? == first);
    api.expect("404", "GET services/other", "").map(drop)
}
