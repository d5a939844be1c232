//! A node whose netd is stopped forwards by outdated rules. The backend's node refuses what the present ones forbid.

use std::time::Duration;

use anyhow::ensure;
use lab::eventually;
use tests::{all_answered, create_app_network, in_lab, known, tally};

#[test]
fn the_backends_node_refuses_excluded_clients() {
    in_lab("stopped-ingress", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        let listed = lab.client()?;
        let stranger = lab.switch();
        lab.form_cluster()?;
        create_app_network(n1)?;
        let create = "service create web --network app --constraint node.hostname==n1";
        n1.netctl(&format!("{create} -- {} serve --port 80", n1.tool()))?.ok()?;
        n1.netctl("service publish web 8080:80")?.ok()?;
        n1.netctl("service publish web 8080:80/udp")?.ok()?;
        known(lab, "web", 1)?;
        let neighbour = n2.attach("neighbour", "app", None)?;

        let ways = [n2.at(8080), n2.at_v6(8080), format!("{} --udp", n2.at(8080))];
        let probe = |to: &str| format!("--to {to} -n 2 --timeout-ms 5000");
        let wait_until_refused = |client, to: &str| {
            eventually(&format!("{to} to be closed"), Duration::from_secs(40), || {
                Ok(tally(client, None, &format!("--to {to} -n 2 --timeout-ms 400"))?.ok() == 0)
            })
        };
        for to in &ways {
            all_answered(stranger, None, &probe(to))?;
        }

        n2.stop_netd()?;
        let list = format!("{}/32,{}/128", listed.v4(), listed.v6());
        n1.netctl(&format!("service update web -d --allow-from {list}"))?.ok()?;
        for to in &ways {
            wait_until_refused(stranger, to)?;
            all_answered(listed, None, &probe(to))?;
            all_answered(n2, None, &probe(to))?;
            all_answered(n2, Some(&neighbour.netns), &probe(to))?;
        }

        // n2 has no task, but would send its clients to a replaced one.
        let update = n1.netctl("service update web -e V=2 --timeout 8s")?;
        ensure!(update.code == 3 && update.stderr.contains("waits for n2"), "{update:?}");
        all_answered(listed, None, &probe(&ways[0]))?;

        n1.stop_netd()?;
        n1.start_netd()?;
        let after_restart = tally(stranger, None, &format!("--to {} -n 5 --timeout-ms 400", ways[0]))?;
        ensure!(after_restart.ok() == 0, "{after_restart}");

        n1.netctl("service unpublish web -d 8080/tcp")?.ok()?;
        wait_until_refused(listed, &ways[0]).map(drop)
    });
}
