//! `docker swarm` and `docker node`, on hosts without dockerd.

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use tests::docker_api::{client, command, get, request};
use tests::in_lab;

use super::{LIMIT, refuses, said, says};

const STATE: &str = "info -f {{.Swarm.LocalNodeState}},{{.Swarm.ControlAvailable}}";

#[test]
#[ignore = "lane docker"]
fn the_docker_command_forms_changes_and_ends_a_swarm() {
    in_lab("docker-swarm", 3, |lab| {
        for node in lab.nodes() {
            node.start_docker_api()?;
            node.start_netd()?;
        }
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        form(n1, n2, n3).context("init and join")?;
        roles(n1, n2, n3).context("roles")?;
        labels(n1).context("labels")?;
        settings(n1).context("settings")?;
        lock(n1).context("autolock")?;
        leave(n1, n2, n3).context("leaving")?;
        lost_quorum(n2, n1).context("a lost quorum")
    });
}

/// The join command that `line` prints.
fn join_line(host: &Host, line: &str) -> Result<String> {
    let text = said(host, line)?;
    let found = text.lines().find_map(|line| line.trim().strip_prefix("docker "));
    Ok(found.context("no join line")?.to_owned())
}

fn form(n1: &Host, n2: &Host, n3: &Host) -> Result<()> {
    says(n1, STATE, "inactive,false")?;
    refuses(n1, "node ls", "docker swarm init")?;
    refuses(n1, "swarm leave", "not part of a swarm")?;
    refuses(n1, "swarm init --advertise-addr nosuch0", "nosuch0")?;
    let worker = join_line(n1, "swarm init --default-addr-pool 10.90.0.0/16 --max-snapshots 2")?;
    refuses(n1, "swarm init", "already part of a swarm")?;
    refuses(
        n2,
        &format!("swarm join --token x {}", n1.at(2377)),
        "invalid join token",
    )?;
    says(n2, &worker, "This node joined a swarm as a worker.")?;
    anyhow::ensure!(n1.netctl("node inspect n2")?.json::<serde_json::Value>()?["access"]["confined"] == true);
    refuses(n2, "node ls", "Worker nodes can't")?;
    says(n2, STATE, "active,false")?;
    said(n1, "swarm join-token --rotate worker")?;
    refuses(n3, &worker, "A valid join token is necessary")?;
    let manager = join_line(n1, "swarm join-token manager")? + " --availability drain";
    says(n3, &manager, "This node joined a swarm as a manager.")?;
    says(n3, "node inspect self -f {{.Spec.Availability}}", "drain")
}

fn soon_says(host: &Host, line: &str, text: &str) -> Result<()> {
    eventually(line, LIMIT, || says(host, line, text).map(|()| true)).map(drop)
}

fn roles(n1: &Host, n2: &Host, n3: &Host) -> Result<()> {
    let list = "node ls --format {{.Status}},{{.ManagerStatus}}";
    soon_says(n3, list, "Ready,Leader\nReady,\nReady,Reachable")?;
    says(n3, "node inspect n2 -f {{.Status.Addr}}", &n2.address().to_string())?;
    refuses(n3, "swarm leave", "leaves 1 managers out of 2")?;
    refuses(n1, "node rm n3", "must be demoted")?;
    said(n1, "node promote n2")?;
    soon_says(n2, list, "Ready,Leader\nReady,Reachable\nReady,Reachable")?;
    said(n1, "node demote n2 n3")?;
    says(n1, "node ls -f role=manager --format {{.Hostname}}", "n1")?;
    soon_says(n3, STATE, "active,false")?;
    refuses(n1, "node demote n1", "the last manager")
}

fn labels(n1: &Host) -> Result<()> {
    // Each round needs the version that the one before has written.
    for round in 0..20 {
        let mut node = get(n1, "/nodes/n2")?;
        node["Spec"]["Name"] = format!("name{round}").into();
        let target = format!("/nodes/n2/update?version={}", node["Version"]["Index"]);
        let update = || request(n1, "POST", &target, Some(&node["Spec"]));
        ensure!(update()?.0 == 200);
        ensure!(get(n1, "/nodes/n2")?["Spec"] == node["Spec"]);
        ensure!(update()?.1.to_string().contains("update out of sequence"));
    }
    said(n1, "node update --label-add zone=b --label-add disk=ssd n2")?;
    said(n1, "node update --label-rm disk n2")?;
    let id = said(n1, "node ls -q -f node.label=zone=b")?;
    says(
        n1,
        &format!("node inspect {id:.8} -f {{{{.Spec.Labels}}}}"),
        "map[zone:b]",
    )?;
    ensure!(said(n1, "node inspect --pretty n2")?.contains("Issuer Public Key"));
    refuses(n1, "node update --availability bad n2", "invalid Availability: \"bad\"")?;
    refuses(n1, "node ls -f bad=1", "invalid filter 'bad'")?;
    refuses(n1, "node rm n2", "is not down")
}

fn settings(n1: &Host) -> Result<()> {
    said(n1, "swarm update --task-history-limit 3 --dispatcher-heartbeat 6s")?;
    refuses(n1, "swarm update --cert-expiry 1m", "minimum certificate expiry")?;
    let swarm = get(n1, "/swarm")?;
    ensure!(swarm["DefaultAddrPool"][0] == "10.90.0.0/16" && swarm["Spec"]["Raft"]["KeepOldSnapshots"] == 2);
    ensure!(swarm["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"] == 3);
    ensure!(swarm["Spec"]["Dispatcher"]["HeartbeatPeriod"] == 6_000_000_000_u64);
    let old = said(n1, "swarm ca")?;
    said(n1, "swarm ca --rotate --detach")?;
    let (progress, new) = (said(n1, "swarm ca --rotate")?, said(n1, "swarm ca")?);
    ensure!(new.starts_with("-----BEGIN CERTIFICATE") && new != old, "{new}");
    ensure!(progress.ends_with(&new), "{progress}");
    Ok(())
}

fn lock(n1: &Host) -> Result<()> {
    refuses(n1, "swarm unlock-key", "no unlock key is set")?;
    said(n1, "swarm update --autolock")?;
    let (old, new) = (
        said(n1, "swarm unlock-key -q")?,
        said(n1, "swarm unlock-key -q --rotate")?,
    );
    n1.kill_netd()?;
    n1.start_netd()?;
    says(n1, STATE, "locked,false")?;
    refuses(n1, "node ls", "needs to be unlocked")?;
    refuses(n1, "swarm init", "already part of a swarm")?;
    let script = "echo $2 | $1 swarm unlock 2>&1 | grep 'invalid key provided'; echo $3 | $1 swarm unlock";
    n1.script(script, &[&command(client()?)?, &old, &new])?;
    says(n1, "node ls --format {{.Hostname}}", "n1\nn2\nn3")
}

fn leave(n1: &Host, n2: &Host, n3: &Host) -> Result<()> {
    said(n1, "node rm --force n3")?;
    says(n1, "node ls --format {{.Hostname}}", "n1\nn2")?;
    said(n3, "swarm leave --force")?;
    // n2 must first find the restarted manager.
    soon_says(n2, "swarm leave", "Node left the swarm.")?;
    says(n2, STATE, "inactive,false")?;
    refuses(n1, "swarm leave", "Removing the last manager")?;
    said(n1, "swarm leave --force")?;
    said(n1, &join_line(n2, "swarm init")?)?;
    says(n1, STATE, "active,false")
}

fn lost_quorum(survivor: &Host, lost: &Host) -> Result<()> {
    said(survivor, &format!("node promote {}", lost.name()))?;
    eventually("two voters", LIMIT, || {
        Ok(survivor
            .netctl("cluster members -o json")?
            .stdout
            .matches("\"voter\"")
            .count()
            == 2)
    })?;
    lost.kill_netd()?;
    let managers = "node ls -f role=manager --format {{.ManagerStatus}}";
    soon_says(survivor, managers, "Unreachable\nReachable")?;
    said(survivor, "swarm init --force-new-cluster")?;
    soon_says(survivor, managers, "Leader")?;
    said(survivor, &format!("node rm --force {}", lost.name())).map(drop)
}
