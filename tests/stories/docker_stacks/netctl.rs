//! The verbs of `netctl stack`, typed on a worker.

use std::fs;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output};
use serde_json::{Value, json};
use tests::{containers::in_task, docker_api::docker};

use super::cluster;

const FILE: &str = "
x-base: &base
  image: IMAGE:1
  deploy: {update_config: {monitor: 500ms}}
services:
  db:
    <<: *base
    entrypoint: httpd -f -p 80 -h /run/secrets
    init: true
    secrets: [key]
  web:
    <<: *base
    ports: ['8080:80']
    links: [db]
secrets:
  key: {file: key.txt}
";

pub(crate) fn story(lab: &Lab) -> Result<()> {
    let shop = Shop {
        lab,
        manager: lab.host("n1")?,
        worker: lab.host("n2")?,
        image: cluster::form(lab)?,
        file: lab.folder().join("shop.yml").display().to_string(),
    };
    shop.worker.ask_for_operate()?;
    fs::write(&shop.file, FILE.replace("IMAGE", &shop.image))?;
    fs::write(lab.folder().join("key.txt"), "first")?;
    shop.faulty_files_leave_nothing().context("faulty files")?;
    shop.deploy_and_list().context("the first deployment")?;
    shop.either_command_restarts_nothing().context("deploying again")?;
    shop.only_always_follows_a_moved_tag().context("--resolve-image")?;
    shop.prune_frees_a_port().context("--prune")?;
    shop.worker.netctl("stack rm --detach=false shop absent")?.ok()?;
    cluster::check_no_objects(shop.manager)?;
    cluster::wait_until_empty(lab)
}

struct Shop<'a> {
    lab: &'a Lab,
    manager: &'a Host,
    worker: &'a Host,
    image: String,
    file: String,
}

impl Shop<'_> {
    /// Passes `overrides` as a second file, on standard input.
    fn deploy(&self, overrides: &str, flags: &str) -> Result<Output> {
        let script = format!(
            "echo \"$0\" | netctl stack deploy --with-registry-auth -c {} -c - {flags} shop",
            self.file
        );
        self.worker.run(&["sh", "-c", &script, &format!("{{{overrides}}}")])
    }

    fn refuses_at_once(&self, overrides: &str, words: &str) -> Result<()> {
        let output = self.deploy(overrides, "")?;
        let acted = ["created", "updated", "unchanged"]
            .iter()
            .any(|action| output.stderr.contains(&format!(" is {action}\n")));
        ensure!(
            !output.success() && output.stderr.contains(words) && !acted,
            "{overrides}: {}",
            output.all()
        );
        Ok(())
    }

    fn faulty_files_leave_nothing(&self) -> Result<()> {
        for (overrides, words) in [
            ("services: {web: {mem_limit: 1g}}", "unsupported options"),
            (
                "networks: {default: {external: true, name: absent}}",
                "declared as external",
            ),
            ("secrets: {key: {external: true}}", "netctl secret create key FILE"),
            ("configs: {empty: {file: /dev/null}}", "larger than 0"),
            ("services: {db: {ports: ['8080:80']}}", "is published by the service"),
            (
                "services: {web: {deploy: {placement: {constraints: [colour == red]}}}}",
                "colour",
            ),
            (
                "services: {web: {deploy: {resources: {reservations: {memory: 900T}}}}}",
                "reserve",
            ),
            ("services: {web: {cap_add: [FLY]}}", "FLY"),
            ("services: {web: {volumes: ['/run/absent:/data']}}", "/run/absent"),
        ] {
            self.refuses_at_once(overrides, words)?;
        }
        cluster::check_no_objects(self.manager)
    }

    fn deploy_and_list(&self) -> Result<()> {
        let said = self.deploy("", "")?.ok()?.all();
        ensure!(
            said.contains("Ignoring unsupported options: links") && said.contains("2/2 healthy"),
            "{said}"
        );
        cluster::wait_for("db to answer by its short name", || {
            ensure!(in_task(self.manager, "shop_web.1", "timeout 5 wget -qO- http://db/key")? == "first");
            Ok(())
        })?;
        let stacks: Value = self.worker.netctl("stack ls -o json")?.json()?;
        ensure!(
            stacks == json!([{"name": "shop", "services": 2, "healthy": 2, "wanted": 2}]),
            "{stacks}"
        );
        self.lists("services shop", "shop_db\nshop_web\n")?;
        self.lists("ps shop --filter wanted=yes", "shop_db.1\nshop_web.1\n")?;
        ensure!(!self.worker.netctl("stack ps absent")?.success());
        self.deploy("secrets: {key: {file: shop.yml}}", "")?.ok()?;
        ensure!(in_task(self.manager, "shop_db.1", "cat /run/secrets/key")?.contains("services:"));
        self.worker.netctl("stack rollback shop")?.ok()?;
        ensure!(in_task(self.manager, "shop_db.1", "cat /run/secrets/key")? == "first");
        self.refuses_at_once("services: {web: {deploy: {mode: global}}}", "mode change")
    }

    fn lists(&self, verb: &str, expected: &str) -> Result<()> {
        let names = self.worker.netctl(&format!("stack {verb} -q"))?.ok()?.stdout;
        ensure!(names == expected, "stack {verb}: {names}");
        Ok(())
    }

    fn either_command_restarts_nothing(&self) -> Result<()> {
        docker(self.manager, "service update --force --quiet shop_web")?.ok()?;
        self.worker.netctl("service restart shop_db")?.ok()?;
        let before = cluster::generations_and_containers(self.lab)?;
        let printed = format!("{}.printed", self.file);
        fs::write(
            &printed,
            self.worker
                .netctl(&format!("stack config -c {}", self.file))?
                .ok()?
                .stdout,
        )?;
        for file in [&self.file, &printed] {
            docker(
                self.manager,
                &format!("stack deploy --with-registry-auth -c {file} shop"),
            )?
            .ok()?;
            let report: Value = self.deploy("", "-o json")?.json()?;
            ensure!(
                report["objects"][1] == json!({"kind": "service", "name": "shop_web", "action": "unchanged"}),
                "{report}"
            );
        }
        ensure!(cluster::generations_and_containers(self.lab)? == before);
        Ok(())
    }

    fn only_always_follows_a_moved_tag(&self) -> Result<()> {
        self.manager
            .script("docker tag $1:2 $1:1; docker push $1:1", &[&self.image])?;
        for (when, release) in [("never", "1"), ("changed", "1"), ("always", "2")] {
            self.deploy("", &format!("--resolve-image {when}"))?.ok()?;
            ensure!(
                in_task(self.manager, "shop_web.1", "echo $RELEASE")? == release,
                "{when}"
            );
        }
        Ok(())
    }

    fn prune_frees_a_port(&self) -> Result<()> {
        fs::write(&self.file, FILE.replace("IMAGE", &self.image).replace("web:", "front:"))?;
        self.refuses_at_once("", "is published by the service shop_web")?;
        self.deploy("", "--prune")?.ok()?;
        self.lists("services shop", "shop_db\nshop_front\n")
    }
}
