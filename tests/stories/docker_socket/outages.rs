//! An answer that lacks the part of a silent daemon says so, and does not wait forever.

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use tests::docker_api::{SOCKET, form_cluster, get, request};
use tests::in_lab;

use super::{LIMIT, refuses, said, says, spawn};

/// Counts its runs in a volume. The first one fails, and the second prints more on request.
const TASK: &str = "test -e /v/ran || { touch /v/ran; echo crashed; exit 1; }
echo old; until test -e /v/go; do sleep 0.1; done; echo new; sleep 600";

#[test]
#[ignore = "lane docker"]
fn outages_show_in_the_answers() {
    in_lab("docker-outages", 2, |lab| {
        form_cluster(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        logs(n1, n2).context("logs")?;
        frozen_dockerd(n1).context("a frozen dockerd")?;
        no_leader(n1, n2).context("no leader")?;
        unknown_networks(n2).context("a start without netd")
    });
}

fn logs(n1: &Host, n2: &Host) -> Result<()> {
    n2.script(r#"mkdir /run/v; echo "$1" > /run/v/task"#, &[TASK])?;
    let flags = "--constraint node.hostname==n2 --restart-delay 0s --mount type=bind,src=/run/v,dst=/v";
    said(
        n1,
        &format!("service create -d --no-resolve-image --name web {flags} lab:1 sh /v/task"),
    )?;
    let shows = |text| eventually(text, LIMIT, || says(n1, "service logs --raw web", text).map(|()| true));
    shows("crashed\nold")?;
    n2.kill_netd()?;
    let url = "http://docker/services/web/logs?stdout=1&follow=1&tail=0";
    let mut follower = n1.spawn("follower", &["curl", "-qsNv", "--unix-socket", SOCKET, url])?;
    follower.line("HTTP/1.1 200", LIMIT)?;
    n2.start_netd()?;
    n2.sh("touch /run/v/go")?.ok()?;
    follower.line("new", LIMIT)?;
    ensure!(!follower.output().contains("old"), "{}", follower.output());
    shows("crashed\nold\nnew")?;

    let script = r#"log=$1/log/web.1.log; rm "$log"; ln -s "$log" "$log""#;
    n2.script(script, &[&n2.folder().to_string_lossy()])?;
    refuses(n1, "service logs web", "the log is incomplete")
}

fn frozen_dockerd(n1: &Host) -> Result<()> {
    let id = said(n1, "network create -d overlay spare")?;
    n1.script("kill -STOP $(cat /run/docker.pid)", &[])?;
    let clients = [
        spawn(n1, "ls", "network ls")?,
        spawn(n1, "create", "network create -d overlay other")?,
        spawn(n1, "rm", &format!("network rm {id}"))?,
    ];
    for mut client in clients {
        client.wait(LIMIT)?.ok()?;
    }
    n1.script("kill -CONT $(cat /run/docker.pid)", &[]).map(drop)
}

fn no_leader(n1: &Host, n2: &Host) -> Result<()> {
    n1.netctl("node promote n2")?.ok()?;
    eventually("two voters", LIMIT, || {
        let members = n1.netctl("cluster members -o json")?.stdout;
        Ok(members.matches("\"voter\"").count() == 2)
    })?;
    let warns = || {
        anyhow::Ok(
            get(n1, "/info")?["Swarm"]["Error"]
                .to_string()
                .contains("last known tasks"),
        )
    };
    eventually("current tasks", LIMIT, || Ok(!warns()?))?;
    n2.kill_netd()?;
    eventually("the warning", LIMIT, warns).map(drop)
}

fn unknown_networks(host: &Host) -> Result<()> {
    host.kill_docker_api()?;
    host.start_docker_api()?;
    refuses(host, "network ls -f scope=swarm", "cannot reach netd")?;
    for method in ["GET", "DELETE"] {
        ensure!(request(host, method, "/networks/other", None)?.0 == 503, "{method}");
    }
    said(host, "network inspect bridge").map(drop)
}
