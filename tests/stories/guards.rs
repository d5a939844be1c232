//! What a user has closed stays closed: through rollbacks, and while a node's netd is stopped.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::api::NodeHealth;
use tests::{in_cluster, in_lab, inspect_node, load::command, managers};

const LIMIT: Duration = Duration::from_secs(60);
const QUICK: &str = "--update-monitor 1s --drain-timeout 0s";

/// Runs netctl, and checks its exit status and a part of its output.
fn expect(host: &Host, line: &str, code: i32, words: &str) -> Result<()> {
    let output = host.netctl(line)?;
    ensure!(
        output.code == code && output.all().contains(words),
        "{line}: {output:?}"
    );
    Ok(())
}

fn answers(client: &Host, node: &Host, port: u16) -> Result<bool> {
    Ok(client
        .sh(&format!("curl -s --connect-timeout 2 -m 20 http://{}/", node.at(port)))?
        .success())
}

fn wait_for_health(manager: &Host, node: &Host, health: NodeHealth) -> Result<()> {
    eventually(&format!("{} to be {health:?}", node.name()), LIMIT, || {
        Ok(inspect_node(manager, node.name()).is_ok_and(|view| view.health == health))
    })?;
    Ok(())
}

#[test]
fn only_an_explicit_rollback_lifts_a_guard_and_says_so() {
    in_cluster("kept-guards", 1, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        let server = command(n1, "one");
        let create = format!("service create web --publish 80 --publish 81:80 {QUICK} -- {server}");
        expect(n1, &create, 0, "healthy")?;

        println!("step: a label acts through the API");
        let patch = r#"{"labels": {"netd.allow-from": "192.0.2.0/24"}}"#;
        let (status, body) = managers::http(&n1.socket(), "PATCH", "/v1/services/web", None, patch)?;
        ensure!(status == 200, "{body}");
        eventually("the list to hold", LIMIT, || Ok(!answers(client, n1, 80)?))?;
        expect(
            n1,
            "service rollback web",
            0,
            "warning: this rollback undoes the allow list of web",
        )?;
        ensure!(answers(client, n1, 80)?);

        println!("step: an update with guards fails");
        let update = "service update web --update-failure-action rollback --update-monitor 20s \
                      --allow-from 192.0.2.0/24 --publish-rm 81 --publish-add 82:80 -- /bin/false";
        let kept = "the rollback keeps the allow list of web (192.0.2.0/24), and the closing of port 81/tcp of web";
        expect(n1, update, 3, kept)?;
        ensure!(n1.netctl("status")?.stdout.contains(kept));
        ensure!(!answers(client, n1, 80)?);

        expect(n1, "service update web --allow-from all", 0, "every client is admitted")?;
        ensure!(answers(client, n1, 80)? && !answers(client, n1, 81)?);
        Ok(())
    });
}

#[test]
fn a_stopped_leader_fails_each_command_that_it_lacks_and_a_dead_one_none() {
    in_lab("missed-guards", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        managers::form(lab, 3)?;
        let server = command(n1, "one");
        let create = format!(
            "service create web --publish 80 --publish 81:80 --constraint node.hostname==n3 {QUICK} -- {server}"
        );
        expect(n1, &create, 0, "healthy")?;

        println!("step: the next leader names what the former one lacks");
        n1.stop_netd()?;
        for manager in [n2, n3] {
            wait_for_health(manager, n1, NodeHealth::DaemonDown)?;
        }
        let open_port = "n1 may still serve without the closing of port 81/tcp of web";
        expect(n2, "service unpublish web 81 --timeout 4s", 3, open_port)?;
        expect(n2, "service update web --stop-grace 9s", 0, open_port)?;
        expect(
            n2,
            "service update web --allow-from 192.0.2.0/24 --timeout 4s",
            3,
            "without the allow list of web",
        )?;

        println!("step: the managers remember that through a restart");
        for manager in [n2, n3] {
            manager.stop_netd()?;
        }
        for manager in [n2, n3] {
            manager.start_netd()?;
        }
        wait_for_health(n2, n1, NodeHealth::DaemonDown)?;
        eventually("status to name the guard", LIMIT, || {
            Ok(n2.netctl("status")?.stdout.contains(open_port))
        })?;

        ensure!(!n2.netctl("node rm --force other")?.all().contains(open_port));

        println!("step: the managers say so if they have lost that record");
        for manager in [n2, n3] {
            manager.stop_netd()?;
            std::fs::write(manager.folder().join("state/missing-guards.json"), "{")?;
        }
        for manager in [n2, n3] {
            manager.start_netd()?;
        }
        wait_for_health(n2, n1, NodeHealth::DaemonDown)?;
        eventually("status to name the file", LIMIT, || {
            Ok(n2.netctl("status")?.stdout.contains("cannot read missing-guards.json"))
        })?;
        expect(
            n2,
            "service update web --allow-from 192.0.2.0/25 --timeout 4s",
            3,
            "n1 may still serve",
        )?;

        println!("step: the host dies");
        n1.cut()?;
        for manager in [n2, n3] {
            wait_for_health(manager, n1, NodeHealth::Down)?;
        }
        expect(n2, "service unpublish web 80", 0, "(n1) is down")?;
        ensure!(!n2.netctl("status")?.stdout.contains("n1 may still serve"));
        Ok(())
    });
}
