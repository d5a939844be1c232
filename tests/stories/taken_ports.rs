//! A service takes a port from a program of the host, which keeps its open connections.

use std::time::Duration;

use anyhow::ensure;
use lab::{eventually, traffic::HeldConnections};
use tests::in_cluster;
use tests::load::{command, releases};

const SOON: Duration = Duration::from_secs(30);
const PUBLISH: &str = r#"curl -sS --unix-socket /run/netd/netd.sock "http://netd/v1/publish?take_from=$1" \
    -H 'Content-Type: application/json' -d '{"service":"web","port":{"published":80,"target":80,"proto":"tcp"}}'"#;

#[test]
fn the_former_holder_keeps_its_connections() {
    in_cluster("taken", 1, |lab| {
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        tests::create_app_network(n1)?;
        n1.netctl(&format!(
            "service create web --network app -p 81:80 -- {}",
            command(n1, "new")
        ))?
        .ok()?;
        n1.serve("old", &["lab-tool", "serve", "--task", "old"])?;
        let refusal = n1.script(PUBLISH, &["nginx,lab"])?.stdout;
        ensure!(refusal.contains("port_held"), "{refusal}");

        let paths = [(client, n1.at(80)), (client, n1.at_v6(80)), (n1, n1.at(80))];
        let (mut holders, over) = (Vec::new(), lab.folder().join("over"));
        let flags = format!(
            "--connections 4 --life 2 --duration 4 --timeout-ms 10000 --until {}",
            over.display()
        );
        for (number, (host, to)) in paths.iter().enumerate() {
            let line = format!("lab-tool hold --to {to} {flags}");
            holders.push(host.spawn(&format!("hold{number}"), &line.split(' ').collect::<Vec<_>>())?);
        }
        eventually("the connections to the old server", SOON, || {
            Ok(n1.sh("ss -Htn state established sport = :80")?.stdout.lines().count() > 8)
        })?;
        let answer = n1.script(PUBLISH, &["nginx,lab-tool"])?.stdout;
        ensure!(answer.contains("revision"), "{answer}");
        std::fs::write(over, "")?;
        for ((host, to), mut holder) in paths.iter().zip(holders) {
            eventually("the service to answer", SOON, || Ok(releases(host, to)? == ["new"]))?;
            let held: HeldConnections = holder.report(SOON)?;
            ensure!(
                held.requests > 0 && held.errors() == 0 && held.cut == 0,
                "{to} from {}: {held:?}",
                host.name()
            );
        }
        Ok(())
    });
}
