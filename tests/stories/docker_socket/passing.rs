//! Requests that dockerd answers.

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host};
use serde_json::json;
use tests::docker_api::{SOCKET, command, get, request};
use tests::in_lab;

use super::{refuses, said, says};

/// `$1` is the docker command. `md5sum` answers only after a half-close.
const STREAMS: &str = r#"
head -c 12000000 /dev/urandom > /run/big
sum=$(md5sum < /run/big)
test "$($1 run --rm -i --network none lab:1 md5sum < /run/big)" = "$sum"
$1 cp /run/big box:/big
test "$($1 exec box cat /big | md5sum)" = "$sum"
test "$($1 cp box:/big - | tar -xO | md5sum)" = "$sum"
test "$($1 exec box sh -c 'exit 7' || echo $?)" = 7
"#;

#[test]
fn both_clients_reach_dockerd_without_netd() {
    in_lab("docker-passing", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.start_docker()?;
        n1.start_docker_api()?;
        said(n1, "run -d --name box --network none lab:1 sleep 600")?;
        for client in Engine::ALL {
            n1.script(STREAMS, &[&command(client)?])?;
        }
        versions(n1).context("versions")?;
        newer_clients(n1).context("newer clients")?;
        long_urls(n1).context("long URLs")?;
        says(
            n1,
            "info -f {{.Swarm.LocalNodeState}},{{.ContainersRunning}}",
            "error,1",
        )?;
        refuses(n1, "node ls", "cannot reach netd")
    });
}

fn versions(n1: &Host) -> Result<()> {
    for prefix in (24..=55).map(|minor| format!("/v1.{minor}")).chain([String::new()]) {
        ensure!(get(n1, &format!("{prefix}/containers/json"))?[0]["Names"][0] == "/box");
    }
    ensure!(get(n1, "/version")?["MinAPIVersion"] == "1.24");
    for (target, status, text) in [
        ("/v1.23/info", 400, "1.23 is too old"),
        ("/v1.99/info", 400, "1.99 is too new"),
        ("/swarm/init", 404, "page not found"),
        ("/nothing", 404, "page not found"),
        ("/events?since=2&until=1", 400, "cannot be after"),
        ("/events?filters=x", 400, "invalid filter"),
    ] {
        let answer = request(n1, "GET", target, None)?;
        ensure!(
            answer.0 == status && answer.1.to_string().contains(text),
            "{target}: {answer:?}"
        );
    }
    Ok(())
}

/// Engine 20.10 serves API 1.41, which has other defaults.
fn newer_clients(n1: &Host) -> Result<()> {
    let offered = |release: &str| {
        let ping = "curl -sI -A \"Docker-Client/$1 (linux)\" --unix-socket $2 http://localhost/_ping | sed -n 's/^api-version: //Ip'";
        anyhow::Ok(n1.script(ping, &[release, SOCKET])?.stdout.trim().to_owned())
    };
    let of_dockerd = n1.docker("version -f {{.Server.APIVersion}}")?.ok()?.stdout;
    ensure!(offered("29.3.0")? == of_dockerd.trim());
    ensure!(offered("29.1.5")? == of_dockerd.trim().max("1.44"));

    said(n1, "volume create named")?;
    for (query, left) in [("", 200), ("?filters=%7B%22all%22:%5B%22true%22%5D%7D", 404)] {
        ensure!(request(n1, "POST", &format!("/v1.44/volumes/prune{query}"), None)?.0 == 200);
        ensure!(request(n1, "GET", "/volumes/named", None)?.0 == left, "{query}");
    }
    for status in [201, 409] {
        let answer = request(n1, "POST", "/v1.44/networks/create", Some(&json!({"Name": "once"})))?;
        ensure!(answer.0 == status, "{answer:?}");
    }
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs_f64();
    for (minor, has_old_fields) in [(51, true), (52, false)] {
        let events = get(n1, &format!("/v1.{minor}/events?since=1&until={now:.3}"))?;
        ensure!(
            events.as_str().context("too few events")?.contains("\"from\":") == has_old_fields,
            "{events}"
        );
    }
    Ok(())
}

/// dockerode repeats the body in the URL, where each byte may take three.
fn long_urls(n1: &Host) -> Result<()> {
    let body = json!({"Image": "lab:1", "Cmd": ["true"], "Env": [format!("A={}", "/".repeat(35_000))]});
    let target = format!("/v1.41/containers/create?Env=A%3D{}&name=long", "%2F".repeat(35_000));
    let answer = request(n1, "POST", &target, Some(&body))?;
    ensure!(answer.0 == 201, "{answer:?}");
    let made = get(n1, &format!("/containers/long/json?x={}", "y".repeat(1_000_000)))?;
    ensure!(made["Config"]["Env"][0] == body["Env"][0]);
    Ok(())
}
