//! Tasks, ports and addresses that their first place cannot give them.

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::api::TaskState;
use serde_json::json;
use tests::{all_answered, create_app_network, in_cluster, managers::http, tasks_of, vip_of};

use super::{LIMIT, says};

fn all_run_on(manager: &Host, service: &str, node: &str) -> Result<()> {
    eventually(&format!("{service} to run on {node}"), LIMIT, || {
        let mut tasks = tasks_of(manager, service)?;
        tasks.retain(|task| task.desired);
        ensure!(
            tasks
                .iter()
                .all(|task| task.hostname == node && task.state == TaskState::Running),
            "{tasks:?}"
        );
        Ok(!tasks.is_empty())
    })
    .map(drop)
}

fn refused(host: &Host, line: &str, words: &str) -> Result<()> {
    let said = host.netctl(line)?;
    ensure!(!said.success() && said.stderr.contains(words), "{line}: {said:?}");
    Ok(())
}

#[test]
fn a_slot_leaves_the_nodes_that_cannot_start_it() {
    in_cluster("rejected", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        let serve = format!("-- {} serve --port 80", n1.tool());
        create_app_network(n1)?;
        n3.sh("mkdir /run/site")?.ok()?;
        n1.netctl(&format!(
            "service create site -d --replicas 2 --mount type=bind,source=/run/site,target=/mnt {serve}"
        ))?
        .ok()?;
        all_run_on(n1, "site", "n3")?;

        n1.netctl(&format!(
            "service create edge --constraint node.hostname==n1 -p mode=host,published=8080,target=80 {serve}"
        ))?
        .ok()?;
        n1.netctl("service update edge --constraint-rm node.hostname==n1")?
            .ok()?;
        let ports = json!([{"published": 8080, "target": 80, "proto": "tcp"}]);
        let body = json!({"network": "app", "netns": n2.make_netns("c")?, "interface": "eth0", "ports": ports});
        let answer = http(&n2.socket(), "PUT", "/v1/attachments/c", None, &body.to_string())?;
        ensure!(answer.0 == 200, "{answer:?}");
        n1.netctl("node pause n3")?.ok()?;
        n1.netctl("node drain -d n1")?.ok()?;
        says(n1, "service ps edge -o json", "in use by the endpoint c")?;
        n1.netctl("network create unrelated")?.ok()?;
        n1.netctl("node activate n3")?.ok()?;
        all_run_on(n1, "edge", "n3")?;

        // The nodes that it avoids are better than none.
        n2.sh("mkdir /run/site")?.ok()?;
        n1.netctl("node drain -d n3")?.ok()?;
        all_run_on(n1, "site", "n2")
    });
}

#[test]
fn ports_and_addresses_go_to_one_holder() {
    in_cluster("register", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        n1.netctl("service create media -p 50000-52000/udp -p 7947/udp -p 9000")?
            .ok()?;
        for setting in ["encryption-port=51820", "data-path-port=51820", "encryption=on"] {
            refused(n1, &format!("cluster update {setting}"), "the service media")?;
        }
        refused(n1, "service publish media 4000-6000/udp", "netd (data-path-port)")?;
        n1.netctl("service update media --publish-rm 9000")?.ok()?;
        n2.serve("program", &["lab-tool", "serve", "--port", "9000"])?;
        refused(n1, "service rollback media", "lab-tool")?;
        refused(n1, "cluster update data-path-port=9000", "lab-tool")?;

        n1.netctl("network create shop --subnet 10.90.0.0/24")?.ok()?;
        let create = |name: &str, stack: &str, ip: &str| {
            format!(
                "service create {name} --network shop --label com.docker.stack.namespace={stack} --ip {ip} -- {} serve --port 80",
                n1.tool()
            )
        };
        for (name, ip) in [("a", "10.90.0.2"), ("b", "10.90.0.3"), ("c", "10.90.0.4")] {
            n1.netctl(&create(name, "shop", ip))?.ok()?;
        }
        n1.attach("t1", "shop", None)?;
        for name in ["a", "b", "c"] {
            all_answered(n1, Some("t1"), &format!("--to {}:80 -n 3", vip_of(n1, name)?.v4))?;
        }
        refused(n1, &create("d", "other", &vip_of(n1, "c")?.v4.to_string()), "VIP")
    });
}

#[test]
fn a_lasting_udp_flow_returns_to_the_nearest_task() {
    in_cluster("returns", 2, |lab| {
        let n1 = lab.host("n1")?;
        super::publish_web(lab)?;
        n1.netctl("service update web --prefer node --publish-add 81:80/udp")?
            .ok()?;
        n1.attach("t1", "app", None)?;
        let vip = vip_of(n1, "web")?;
        let flows = [
            (lab.client()?, None, n1.at_v6(81)),
            (n1, Some("t1"), format!("{}:80", vip.v4)),
        ];
        for (weight, nearest) in [(0, "n2/"), (1, "n1/")] {
            n1.netctl(&format!("node label n1 netd.weight={weight}"))?.ok()?;
            for (host, netns, to) in &flows {
                eventually(&format!("{to} to lead to {nearest}"), LIMIT, || {
                    let seen = all_answered(host, *netns, &format!("--to {to} --udp -n 1 --ports 5000-5000"))?;
                    Ok(seen.answered.keys().all(|who| who.starts_with(nearest)))
                })?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_rebalance_and_a_drain_stop_one_task_at_a_time() {
    in_cluster("batches", 2, |lab| {
        let n1 = lab.host("n1")?;
        let file = lab.folder().join("events");
        let script = "echo start >>$0; trap 'echo stop >>$0; exit' TERM; sleep 1000 & wait";
        let create = "netctl service create db --replicas 4 --move-order stop-first -- sh -c";
        n1.netctl("node pause n2")?.ok()?;
        n1.run(&Vec::from_iter(
            create.split(' ').chain([script, &file.display().to_string()]),
        ))?
        .ok()?;
        n1.netctl("node activate n2")?.ok()?;
        std::fs::write(&file, "")?;
        n1.netctl("service rebalance db")?.ok()?;
        let events = std::fs::read_to_string(&file)?;
        ensure!(events.lines().eq(["stop", "start", "stop", "start"]), "{events}");

        std::fs::write(&file, "")?;
        n1.netctl("node drain n2")?.ok()?;
        let events = std::fs::read_to_string(&file)?;
        ensure!(events.lines().eq(["stop", "start", "stop", "start"]), "{events}");
        Ok(())
    });
}
