//! Real Redis, with a pool of connections by name beside short ones straight to its task.

use std::time::Duration;

use lab::eventually;
use tests::{create_app_network, in_cluster, known};

/// Debian's `redis-tools` has the server's program under this name, and starts no service. The program acts by the
/// name under which it is called.
const SERVER: &str = "echo ready; exec -a redis-server redis-check-rdb --protected-mode no --save ''";
/// Runs its arguments with the resolver of a task.
const WITH_CLUSTER_NAMES: &str =
    "echo nameserver 127.0.0.11 >/run/resolv.client && mount --bind /run/resolv.client /etc/resolv.conf && exec \"$@\"";

#[test]
#[ignore = "takes five minutes: cargo xtask test --lane packets"]
fn a_pool_by_name_lives_beside_short_direct_connections() {
    in_cluster("redis", 2, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("service create redis --network app")?.ok()?;
        n1.attach("server", "app", Some("redis"))?;
        n1.serve_in_netns("server", "redis", &["bash", "-c", SERVER])?;
        eventually("Redis to answer", Duration::from_secs(30), || {
            Ok(n1.in_netns("server", &["redis-cli", "ping"])?.success())
        })?;
        known(lab, "redis", 1)?;

        let mut clients = Vec::new();
        for node in lab.nodes() {
            node.attach("client", "app", None)?;
            let mut argv = vec!["nsenter", super::ENTER_CLIENT, "unshare", "--mount"];
            argv.extend(["sh", "-c", WITH_CLUSTER_NAMES, "sh"]);
            argv.extend([
                "/usr/bin/python3",
                "-S",
                "-c",
                include_str!("redis_client.py"),
                node.name(),
            ]);
            clients.push((node, node.spawn("client", &argv)?));
        }
        for (node, mut client) in clients {
            print!(
                "{}: {}",
                node.name(),
                client.wait(Duration::from_secs(400))?.ok()?.stdout
            );
        }
        Ok(())
    });
}
