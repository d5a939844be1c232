//! Networks that run full.

use anyhow::ensure;
use lab::eventually;
use tests::{in_cluster, managers::http, tasks_of, vip_of};

use super::steps::{LIMIT, addressed, answers, refused, serve, usage};

#[test]
fn tasks_wait_in_a_full_29_until_it_has_room() {
    in_cluster("addresses-29", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        n1.netctl("network create app --subnet 10.77.0.0/29 --subnet6 fd77::/64 --gateway 10.77.0.1")?
            .ok()?;
        let client = n2.attach("client", "app", None)?;
        ensure!(client.v4 == "10.77.0.2", "{client:?}");
        n1.attach("idle", "app", None)?;
        serve(n1, "web", "--replicas 3")?;
        eventually("a task to say that it waits", LIMIT, || {
            let tasks = tasks_of(n1, "web")?;
            let waits = |text: &str| text.contains("waits for an address") && text.contains("--subnet-add");
            ensure!(tasks.iter().any(|task| waits(&task.message)), "{tasks:#?}");
            Ok(true)
        })?;
        refused(
            n1,
            "service create more --network app",
            "network update app --subnet-add",
        )?;
        refused(n1, "doctor", "app uses 5 of 5 addresses")?;
        let (_, metrics) = http(&n1.socket(), "GET", "/v1/metrics", None, "")?;
        ensure!(
            metrics.contains(r#"netd_network_addresses{network="app",state="free"} 0"#),
            "{metrics}"
        );

        n1.netctl("endpoint rm idle")?.ok()?;
        for address in addressed(n1, "web", 3)? {
            answers(n2, &client.netns, &[&address], "web.")?;
        }
        answers(n2, &client.netns, &["10.77.0.4", "[fd77::4]"], "web.")?;

        // Each deployment needs every address that the last one had.
        for (old, new) in [("web", "second"), ("second", "third")] {
            n1.netctl(&format!("service rm {old} --detach"))?.ok()?;
            serve(n1, new, "--replicas 3")?;
            addressed(n1, new, 3)?;
            answers(n2, &client.netns, &[&vip_of(n1, new)?.v4.to_string()], new)?;
        }

        n1.netctl("service scale third=5 --detach")?.ok()?;
        n1.netctl("network update app --subnet-add 10.78.0.8/29")?.ok()?;
        serve(n1, "more", "--vip 10.78.0.14")?;
        for address in addressed(n1, "third", 5)? {
            answers(n2, &client.netns, &[&address], "third.")?;
        }
        answers(n2, &client.netns, &["10.78.0.14", "[fd77::16]"], "more.1")?;
        ensure!(usage(n1)?.capacity == 11);
        Ok(())
    });
}

#[test]
fn a_24_gives_254_addresses_while_its_tasks_go_on() {
    in_cluster("addresses-24", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        n1.netctl("network create app --subnet 10.77.0.0/24")?.ok()?;
        let client = n2.attach("client", "app", None)?;
        serve(n1, "web", "--replicas 2")?;
        let tasks = addressed(n1, "web", 2)?;
        for n in 0..250 {
            let path = format!("/v1/services/s{n}");
            let (status, answer) = http(&n1.socket(), "PUT", &path, None, r#"{"networks":["app"]}"#)?;
            ensure!(status == 200, "{path}: {answer}");
        }
        refused(n1, "service create more --network app", "all 254 addresses are taken")?;
        ensure!(usage(n1)?.used == 254 && addressed(n1, "web", 2)? == tasks);
        answers(n2, &client.netns, &[&tasks[0], &tasks[1], "10.77.0.1"], "web.")
    });
}

#[test]
#[ignore = "lane operations"]
fn a_hundred_deployments_in_a_row() {
    in_cluster("addresses-100", 2, |lab| {
        let n1 = lab.host("n1")?;
        n1.netctl("network create app --subnet 10.77.0.0/24")?.ok()?;
        for round in 0..100 {
            let stack = ["web", "api", "db"].map(|name| format!("{name}{round}"));
            stack.iter().try_for_each(|name| serve(n1, name, "--replicas 2"))?;
            for name in &stack {
                addressed(n1, name, 2)?;
                n1.netctl(&format!("service rm {name} --detach"))?.ok()?;
            }
        }
        Ok(())
    });
}
