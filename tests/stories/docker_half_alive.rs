//! The `docker` command sets the grace of nodes, and learns why a task waits or a node cannot serve.

use std::time::Duration;

use anyhow::ensure;
use lab::eventually;
use model::api::ClusterView;
use tests::{
    docker_api::{docker, get, start_daemons},
    encryption::kernel_has_wireguard,
    in_lab_with,
    sites::{put_behind, with_routers},
};

#[test]
fn docker_gets_the_grace_and_the_reasons() {
    in_lab_with("dockerwhy", with_routers(2, 1), |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        put_behind(lab, lab.host("client2")?, &[n2])?;
        start_daemons(lab)?;
        docker(n1, &format!("swarm init --advertise-addr {}", n1.v4()))?.ok()?;
        for (flags, heartbeat_s, grace_s) in [
            ("--dispatcher-heartbeat 1m", 60_u64, 175),
            ("--dispatcher-heartbeat 10m", 600, 1795),
            ("--task-history-limit 4", 600, 1795),
            ("--dispatcher-heartbeat 5s", 5, 10),
        ] {
            docker(n1, &format!("swarm update {flags}"))?.ok()?;
            let view: ClusterView = n1.netctl("cluster inspect -o json")?.json()?;
            ensure!(view.settings.node_grace_ms == grace_s * 1000, "{flags}: {view:?}");
            ensure!(get(n1, "/swarm")?["Spec"]["Dispatcher"]["HeartbeatPeriod"] == heartbeat_s * 1_000_000_000);
        }

        let joined = docker(n2, &format!("swarm join --token {} {}", n1.join_token()?, n1.at(2377)))?;
        ensure!(
            !joined.success() && joined.stderr.contains("--behind-nat"),
            "{joined:?}"
        );
        n2.netctl("cluster leave")?.ok()?;

        if !kernel_has_wireguard(n1)? {
            docker(n1, "network create -d overlay --opt encrypted secret")?.ok()?;
            docker(
                n1,
                "service create -d --name db --no-resolve-image --network secret lab:1 lab-tool serve",
            )?
            .ok()?;
            eventually("the task to say why it waits", Duration::from_secs(60), || {
                Ok(docker(n1, "service ps --no-trunc db")?.stdout.contains("WireGuard"))
            })?;
        }
        Ok(())
    });
}
