//! A stack with a port on loopback and a wide range, deployed by both commands.

use std::{fs, time::Duration};

use anyhow::ensure;
use lab::eventually;
use tests::{
    docker_api::{self, docker},
    in_lab, inspect_service,
};

use crate::published_ports::refused;

const FILE: &str = "
version: '3.8'
services:
  db:
    image: listener:1
    entrypoint: httpd -f -p 12000
    ports: ['127.0.0.1:5432:12000', '9000-12000:9000-12000']
";

#[test]
fn a_stack_keeps_its_address_and_its_range() {
    in_lab("stack-ports", 1, |lab| {
        docker_api::form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        n1.import_image("listener:1", &[], &[])?;
        let file = lab.folder().join("shop.yml").display().to_string();
        let deploy = format!("stack deploy --resolve-image never -c {file} shop");
        let has = |ports: [&str; 2]| {
            let published = inspect_service(n1, "shop_db")?.service.published().texts();
            ensure!(published == ports, "{published:?}");
            Ok(())
        };
        let private = ["127.0.0.1:5432:12000/tcp", "9000-12000/tcp"];

        fs::write(&file, FILE)?;
        n1.netctl(&deploy)?.ok()?;
        has(private)?;
        for (host, to) in [(n1, "127.0.0.1:5432".to_owned()), (client, n1.at(12_000))] {
            eventually(&to, Duration::from_secs(60), || {
                Ok(host.sh(&format!("curl -sm 5 http://{to}/"))?.success())
            })?;
        }
        refused(client, &n1.at(5432))?;
        let listed = docker(n1, "service ls")?.ok()?.stdout;
        ensure!(listed.contains("*:9000-12000->9000-12000/tcp"), "{listed}");
        let said = docker(n1, "service create -d --no-resolve-image -p 10000:80 listener:1")?.all();
        ensure!(
            said.contains("port '10000' is already in use by service 'shop_db'"),
            "{said}"
        );

        let said = docker(n1, &deploy)?.ok()?.all();
        has(private)?;
        ensure!(said.contains("keeps the label"), "{said}");
        refused(client, &n1.at(5432))?;
        fs::write(&file, FILE.replace("5432", "5433"))?;
        docker(n1, &deploy)?.ok()?;
        has(["127.0.0.1:5433:12000/tcp", "9000-12000/tcp"])?;
        fs::write(&file, FILE)?;
        docker(n1, &deploy)?.ok()?;
        has(private)?;

        fs::write(
            &file,
            format!("{FILE}    deploy: {{labels: ['netd.publish.address=']}}"),
        )?;
        let said = docker(n1, &deploy)?.ok()?.all();
        ensure!(said.contains("5432/tcp is now open on all addresses"), "{said}");
        has(["5432:12000/tcp", "9000-12000/tcp"])?;
        fs::write(
            &file,
            format!("{FILE}    deploy: {{labels: ['netd.publish.address=127.0.0.1:5432']}}"),
        )?;
        docker(n1, &deploy)?.ok()?;
        has(private)?;
        docker(n1, "service update -d --label-rm netd.publish.address shop_db")?.ok()?;
        has(["5432:12000/tcp", "9000-12000/tcp"])?;
        docker(n1, &deploy)?.ok()?;
        has(private)?;
        fs::write(&file, FILE.replace("'127.0.0.1:5432:12000'", "'81:81'"))?;
        docker(n1, &deploy)?.ok()?;
        has(["81/tcp", "9000-12000/tcp"])?;

        // A rename would lose a list that the file does not have.
        n1.netctl("service update shop_db --allow-from 192.0.2.0/24 -d")?.ok()?;
        fs::write(
            &file,
            FILE.replace("db:", "store:").replace("127.0.0.1:5432:12000", "81:81"),
        )?;
        let prune = format!("{deploy} --prune");
        let said = n1.netctl(&prune)?;
        ensure!(
            !said.success() && said.all().contains("without the allow list of shop_db"),
            "{said:?}"
        );
        // Docker's deployment is interrupted after its first step, and repeated.
        docker(n1, "service rm shop_db")?.ok()?;
        docker(n1, &prune)?.ok()?;
        ensure!(inspect_service(n1, "shop_store")?.service.spec.allow_from.len() == 1);
        ensure!(n1.netctl("status")?.stdout.contains("the allow list of shop_db"));

        refuses_mistakes_that_open_a_port(n1, &file)
    });
}

fn refuses_mistakes_that_open_a_port(n1: &lab::Host, file: &str) -> anyhow::Result<()> {
    let deploy = format!("stack deploy --resolve-image never -c {file} cache");
    for (keys, refusal) in [
        (
            "ports: ['127.0.0.1:6379:6379']",
            Some("netd.publish.address: 127.0.0.1:6379"),
        ),
        (
            "labels: [netd.allow_from=192.0.2.1]",
            Some("nearest known one is netd.allow-from"),
        ),
        ("ports: [{target: 6379, published: 6379}]", None),
        ("ports: ['6379:6379']", None),
        ("ports: ['6380:6379']", Some("netd.allow-from: 0.0.0.0/0,::/0")),
        ("ports: ['6380:6379'], labels: ['netd.allow-from=0.0.0.0/0,::/0']", None),
    ] {
        fs::write(
            file,
            format!("services: {{kv: {{image: 'listener:1', deploy: {{replicas: 0}}, {keys}}}}}"),
        )?;
        let said = docker(n1, &deploy)?;
        ensure!(said.success() == refusal.is_none(), "{keys}: {said:?}");
        ensure!(said.all().contains(refusal.unwrap_or_default()), "{keys}: {said:?}");
    }

    for line in [
        "network create -d overlay --label netd.iprange=x a",
        "node update --label-add netd.wieght=2 n1",
    ] {
        let said = docker(n1, line)?;
        ensure!(!said.success() && said.all().contains("nearest known one"), "{said:?}");
    }
    Ok(())
}
