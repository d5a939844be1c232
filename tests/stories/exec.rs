//! `netctl exec` in a process on the worker n3, from the worker n2 through the manager n1.

use std::{
    fs,
    io::{Read, Write},
    os::unix::{fs::PermissionsExt, net::UnixStream},
};

use anyhow::{Context, ensure};
use lab::{Host, Lab};
use serde_json::Value;
use tests::exec::{check_all, create_web, expect, sleeper_ends, start_sleeper};
use tests::{in_cluster, managers::SETTLED};

#[test]
fn a_command_runs_in_a_task_of_any_node() {
    in_cluster("exec", 3, |lab| {
        lab.trust_workers()?;
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        create_web(n1, n3, "")?;
        check_all(n2, n3)?;
        expect(n2, "netctl exec web -- sh -c 'sleep 999 & echo left'", 0, "left\n")?;
        through_dial_stdio(n2).context("ssh://")?;
        audit_logs(lab).context("audit logs")?;
        worker_access(n1, n2, n3).context("worker-access")?;
        stream_limit(n1).context("the limit of streams")?;

        let mut client = start_sleeper(n2, "/dev/null", "")?;
        n1.netctl("node rm --force n2")?.ok()?;
        sleeper_ends(n3).context("a removed node")?;
        ensure!(client.wait(SETTLED)?.code == 1);

        n1.kill_netd()?;
        expect(n3, "netctl exec web -- hostname", 0, "inside\n").context("without managers")?;
        n3.kill_runner()?;
        ensure!(
            expect(n3, "netctl exec web -- true", 1, "")?
                .stderr
                .contains("netd-run does not listen")
        );
        Ok(())
    });
}

/// A script stands in for ssh, and runs the remote command on the same host.
fn through_dial_stdio(host: &Host) -> anyhow::Result<()> {
    let ssh = host.folder().join("ssh");
    fs::write(&ssh, "#!/bin/sh\nshift 3; exec \"$@\"\n")?;
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755))?;
    let netctl = format!("PATH={}:$PATH netctl --socket ssh://n2", host.folder().display());
    expect(
        host,
        &format!("printf in | {netctl} exec -i web -- sh -c 'cat; exit 3'"),
        3,
        "in",
    )
    .map(drop)
}

fn audit_logs(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.nodes() {
        let text = fs::read_to_string(node.folder().join("state/audit/changes.log"))?;
        let line = text.lines().find(|line| line.contains("/v1/tasks/web.1/exec"));
        let entry: Value = serde_json::from_str(line.context("no entry")?)?;
        ensure!(
            entry["node"] == 2 && entry["user"] == "root" && entry["status"] == 101,
            "{entry}"
        );
        ensure!(!text.contains("resolv.conf"), "arguments in {text}");
    }
    Ok(())
}

fn worker_access(manager: &Host, worker: &Host, node: &Host) -> anyhow::Result<()> {
    let mut client = start_sleeper(worker, "/dev/null", "")?;
    manager.netctl("cluster update worker-access=read")?.ok()?;
    ensure!(client.wait(SETTLED)?.code == 1);
    sleeper_ends(node)?;
    ensure!(
        expect(worker, "netctl exec web -- hostname", 1, "")?
            .stderr
            .contains("worker-access is read")
    );
    ensure!(fs::read_to_string(manager.folder().join("state/audit/denied.log"))?.contains("web.1/exec"));
    expect(manager, "netctl exec web -- hostname", 0, "inside\n")?;
    manager.netctl("cluster update worker-access=operate")?.ok().map(drop)
}

fn stream_limit(host: &Host) -> anyhow::Result<()> {
    let body = r#"{"command":["true"]}"#;
    let head = "POST /v1/tasks/web/exec HTTP/1.1\r\nhost: netd\r\nconnection: upgrade\r\nupgrade: netd-exec";
    let mut open = Vec::new();
    for _ in 0..128 {
        let mut stream = UnixStream::connect(host.socket())?;
        stream.set_read_timeout(Some(SETTLED))?;
        write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        ensure!(answer.ends_with("\r\n\r\n\x04\0\0\0\0\0\0\x01\0"), "{answer:?}");
        open.push(stream);
    }
    ensure!(
        expect(host, "netctl exec web -- true", 1, "")?
            .stderr
            .contains("128 streams")
    );
    drop(open);
    lab::eventually("a free stream", SETTLED, || {
        Ok(host.netctl("exec web -- true")?.success())
    })
    .map(drop)
}
