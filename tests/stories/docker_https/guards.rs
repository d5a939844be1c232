//! A route keeps its password and its allow list through moves and rollbacks, and a stopped node that lacks one is named.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use tests::{https::set_names, managers::http};

use super::{QUARTER, cluster, expect_answer, ok, script};

/// Sends the first request of a move to `next`, and returns the response's body.
fn move_without_password(host: &Host) -> anyhow::Result<String> {
    let route = r#"{"https": {"shop.test": {"port": 8080}}}"#;
    let url = "http://netd/v1/services/next?take_routes=true";
    let curl = ["curl", "-s", "--unix-socket", "/run/netd/netd.sock"];
    let request = ["-X", "PATCH", "-d", route, url];
    Ok(host.run(&[&curl[..], &request].concat())?.stdout)
}

#[test]
fn the_real_caddy_keeps_a_route_closed() {
    tests::in_lab("https-guards", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        let pebble = cluster(lab, QUARTER)?;
        set_names(lab.client()?, &format!("{} shop.test", n1.v4()))?;
        let expect_status = |login: &str, status: &str| {
            let words = format!("-o /dev/null -w %{{http_code}} -u {login} https://shop.test");
            expect_answer(lab, &pebble.root, &words, status)
        };
        ok(n1, "cluster update https-constraints=none")?;
        ok(n1, "node demote n2")?;
        n1.script(
            "for name in old new; do echo me:$name | netctl secret create $name -; done",
            &[],
        )?;
        ok(
            n1,
            &format!("service create next --network app -d -- python3 {}", script("app")),
        )?;
        ok(n1, "service publish web https://shop.test=8080 --password-secret old")?;

        println!("step: a move does not remove a password by leaving it out");
        ensure!(move_without_password(n1)?.contains("guard_lost"));

        println!("step: the API cannot move the route away from its allow list, unless it insists");
        ok(n1, "service update web --allow-from 192.0.2.0/24")?;
        expect_status("me:old", "403")?;
        ensure!(move_without_password(n1)?.contains("guard_lost"));
        let patch =
            |target: &str, body: &str| http(&n1.socket(), "PATCH", &format!("/v1/services/{target}"), None, body);
        let route = r#"{"https_routes": {"shop.test": {"port": 8080, "password": "new"}}}"#;
        let (status, body) = patch("next?take_routes=true", route)?;
        ensure!(status == 409 && body.contains("guard_lost"), "{body}");
        let (status, body) = patch("next?take_routes=true&lift_guards=true", route)?;
        ensure!(status == 200 && body.contains("lifts the allow list of web"), "{body}");

        println!("step: the former holder's update fails");
        let broken = r#"{"https_routes": null, "command": ["/bin/false"], "update": {"failure_action": "rollback"}}"#;
        let (status, body) = patch("web", broken)?;
        ensure!(status == 200, "{body}");
        eventually("the rollback", Duration::from_secs(60), || {
            Ok(n1
                .netctl("status")?
                .stdout
                .contains("the move of https://shop.test to next"))
        })?;
        ok(n1, "service publish next https://shop.test")?;
        expect_status("me:new", "200")?;
        expect_status("me:old", "401")?;

        expect_status("nobody:new", "401")?;

        println!("step: a path inherits the password, until it lifts it");
        for (flags, status) in [("", "401"), ("--password-secret none", "200")] {
            ok(n1, &format!("service publish next https://shop.test/api=8080 {flags}"))?;
            let words = "-o /dev/null -w %{http_code} https://shop.test/api";
            expect_answer(lab, &pebble.root, words, status)?;
        }

        println!("step: a node of the proxy misses a password");
        n2.stop_netd()?;
        let missing = "n2 may still serve without the password of https://shop.test (secret old)";
        let said = n1.netctl("service publish next https://shop.test --password-secret old --timeout 10s")?;
        ensure!(said.code == 3 && said.stderr.contains(missing), "{said:?}");
        ensure!(n1.netctl("status")?.stdout.contains(missing));
        Ok(())
    });
}
