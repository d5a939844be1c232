//! Fixed addresses and ranges through Docker's client: `docker run`, and labels in a stack file.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use tests::{
    docker_api::{docker, form_cluster},
    in_lab, vip_of,
};

const LIMIT: Duration = Duration::from_secs(90);
const SERVER: &str = "--network app --stop-signal KILL lab:1 lab-tool serve";
const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: lab:1
    command: lab-tool serve
    stop_signal: KILL
    networks: [app, back]
    deploy:
      labels: {netd.vip: 10.77.0.53, netd.ip: 10.77.0.54}
networks:
  app: {external: true}
  back:
    labels: {netd.ip-range: 10.78.0.8/29, netd.aux-address: nas=10.78.0.8}
    ipam: {config: [{subnet: 10.78.0.0/28}]}
"#;

#[test]
#[ignore = "lane docker"]
fn containers_and_stacks_get_the_addresses_that_they_ask_for() {
    in_lab("docker-addresses", 2, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        let ipam = "--subnet 10.77.0.0/24 --ip-range 10.77.0.128/25 --gateway 10.77.0.1 --aux-address nas=10.77.0.128";
        docker(
            n1,
            &format!("network create -d overlay --attachable {ipam} --ipv6 --subnet fd77::/64 app"),
        )?
        .ok()?;
        docker(n1, &format!("run -d --name client {SERVER}"))?.ok()?;
        has(n1, "client", "10.77.0.129/")?;
        docker(n2, &format!("run -d --name one --ip 10.77.0.9 {SERVER}"))?.ok()?;
        // In the block of n1.
        docker(n2, &format!("run -d --name six --ip6 fd77::85 {SERVER}"))?.ok()?;
        reaches(n1, &["10.77.0.9", "[fd77::9]", "10.77.0.133", "[fd77::85]"])?;
        for (flags, words) in [
            ("--ip 10.77.0.9", "on n2"),
            ("--ip 10.77.0.1", "the gateway"),
            ("--ip 10.79.0.1", "outside the network app"),
            ("--ip 10.77.0.10 --ip6 fd77::10", "pairs fd77::10 with 10.77.0.16"),
        ] {
            let said = docker(n1, &format!("run --rm --network app {flags} lab:1 true"))?;
            ensure!(!said.success() && said.all().contains(words), "{flags}: {}", said.all());
        }
        docker(n2, "restart one")?.ok()?;
        has(n2, "one", "10.77.0.9/")?;
        docker(n2, "rm -f one")?.ok()?;
        docker(n1, "network disconnect app client")?.ok()?;
        docker(n1, "network connect --ip 10.77.0.9 app client")?.ok()?;
        has(n1, "client", "10.77.0.9/")?;

        let file = lab.folder().join("stack.yml");
        std::fs::write(&file, STACK)?;
        let deploy = format!("stack deploy --resolve-image never -c {} shop", file.display());
        docker(n1, &deploy)?.ok()?;
        reaches(n1, &["10.77.0.53", "10.77.0.54"])?;
        ensure!(n1.netctl("service inspect shop_db")?.stdout.contains("10.78.0.9"));
        std::fs::write(&file, STACK.replace(".0.5", ".0.6"))?;
        docker(n1, &deploy)?.ok()?;
        ensure!(vip_of(n1, "shop_db")?.v4.octets() == [10, 77, 0, 63]);
        reaches(n1, &["10.77.0.63", "10.77.0.64"])
    });
}

fn has(host: &Host, container: &str, address: &str) -> Result<()> {
    let shown = docker(host, &format!("exec {container} ip address"))?.ok()?.stdout;
    ensure!(shown.contains(address), "{container} lacks {address}: {shown}");
    Ok(())
}

fn reaches(host: &Host, addresses: &[&str]) -> Result<()> {
    for address in addresses {
        let line = format!("exec client timeout 5 wget -qO- http://{address}/");
        eventually(&line, LIMIT, || docker(host, &line)?.ok().map(|_| true))?;
    }
    Ok(())
}
