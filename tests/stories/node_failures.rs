//! Failures of a daemon, of a node, and of the ingress daemon during a transfer.

use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use lab::eventually;
use lab::traffic::{Tally, Transfer};
use model::api::NodeHealth;
use tests::{
    address_kept, backend_beside, create_app_network, create_web, homes, in_cluster, placed_elsewhere, running,
    start_fetch, start_warm, status, tasks, tunnel,
};

#[test]
fn traffic_outlives_daemons_and_leaves_dead_nodes() {
    in_cluster("failures", 3, |lab| {
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        create_app_network(n1)?;
        create_web(lab, "app", 2)?;
        n1.netctl("service publish 80")?.ok()?;
        let to = n1.at(80);
        address_kept(client, None, &format!("--to {to} -n 50"))?;

        // 1. kill -9 netd on the ingress node under a transfer.
        let mut fetch = start_fetch(client, "fetch", &to, 32_000_000, 8_000_000)?;
        n1.kill_netd()?;
        address_kept(client, None, &format!("--to {to} -n 50"))?;
        n1.start_netd()?;
        let moved: Transfer = fetch.report(Duration::from_secs(60))?;
        ensure!(moved.lost() == 0 && moved.error.is_none(), "{moved:?}");
        let now = status(n1)?;
        ensure!(
            now.writes.runs > 0 && now.writes.total == 0,
            "adopted, nothing written: {:?}",
            now.writes
        );
        n1.sees_ready(3, Duration::from_secs(20))?;

        // SIGTERM is no different.
        ensure!(n1.stop_netd()? == 0, "SIGTERM is a good end");
        address_kept(client, None, &format!("--to {to} -n 50"))?;
        n1.start_netd()?;
        n1.sees_ready(3, Duration::from_secs(20))?;

        // 2. Objects deleted behind netd's back come back; foreign ones are left alone.
        n1.sh("ip link add foreign0 type bridge")?.ok()?;
        let (device, ip) = tunnel(n1)?;
        n1.sh(&format!("{ip} link del {device}"))?.ok()?;
        eventually("the tunnel device to be repaired", Duration::from_secs(20), || {
            Ok(n1.sh(&format!("{ip} link show {device}"))?.success())
        })?;
        eventually("traffic to flow again", Duration::from_secs(20), || {
            address_kept(client, None, &format!("--to {to} -n 50 --timeout-ms 500")).map(|_| true)
        })?;
        ensure!(
            n1.sh("ip link show foreign0")?.success(),
            "a foreign link is not touched"
        );

        // 3. A worker's daemon dies: nothing is withdrawn.
        let victim = backend_beside(lab, n1)?;
        let mut load = start_warm(client, "daemon", &to, 8)?;
        victim.kill_netd()?;
        let seen: Tally = load.report(Duration::from_secs(60))?;
        ensure!(seen.errors() == 0, "a dead daemon cost connections: {seen}");
        eventually("status to say so", Duration::from_secs(10), || {
            Ok(status(n1)?
                .nodes
                .iter()
                .any(|n| n.hostname == victim.name() && n.health == NodeHealth::DaemonDown))
        })?;
        ensure!(homes(n1)?.contains(victim.name()), "its slots stay");
        victim.start_netd()?;
        n1.sees_ready(3, Duration::from_secs(20))?;

        // 4. A node dies: no new connection after 5 s, its slots run elsewhere.
        let victim = backend_beside(lab, n1)?;
        let mut load = start_warm(client, "node", &to, 12)?;
        let killed = u64::try_from(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_millis())?;
        victim.power_cut()?;
        let seen: Tally = load.report(Duration::from_secs(60))?;
        let last = seen
            .last_failure_at
            .context("no connection met the dead node: nothing is proved")?;
        ensure!(
            last.saturating_sub(killed) <= 5000,
            "a connection {} ms after death failed: {seen}",
            last - killed
        );
        placed_elsewhere(n1, victim)?;
        running(n1, 2)?;
        ensure!(
            tasks(n1)?.iter().any(|t| !t.desired && t.hostname == victim.name()),
            "service ps tells where they were"
        );
        address_kept(client, None, &format!("--to {to} -n 100"))?;

        // A change does not wait for the task that the dead node cannot stop.
        let scaled = n1.netctl("service scale web=2 --timeout 20s")?.ok()?;
        ensure!(scaled.stderr.contains("is down and was not waited for"), "{scaled:?}");

        // 5. It returns.
        victim.power_on()?;
        n1.sees_ready(3, Duration::from_secs(30))?;
        // The others see it before it has heard what became of its tasks.
        eventually("the returned node to answer", Duration::from_secs(20), || {
            address_kept(client, None, &format!("--to {} -n 50", victim.at(80))).map(|_| true)
        })?;
        Ok(())
    });
}
