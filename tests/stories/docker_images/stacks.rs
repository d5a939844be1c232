//! Stacks that are deployed with `--build`, with `--push` and with neither, in turn.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use lab::{Engine, Host, Lab, Output};
use serde_json::{Value, json};
use tests::containers::{form_docker_cluster, in_task};
use tests::docker_api::docker;

use super::{BUILD, pushed_tags};

const COMPOSE: &str = "--spec compose";
const STACK_FILE: &str = "-c compose.yaml shop";

/// The directory of [`BUILD`] on the only node.
struct Project<'a> {
    host: &'a Host,
}

impl<'a> Project<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        let host = lab.host("n1")?;
        host.install_docker(Engine::V28)?;
        form_docker_cluster(lab, false)?;
        host.script(BUILD, &["1", "one"])?;
        host.docker("rmi shop:1")?.ok()?;
        Ok(Project { host })
    }

    fn write(&self, mut services: Value) -> Result<()> {
        for (_, service) in services.as_object_mut().into_iter().flatten() {
            service["init"] = true.into();
            service["deploy"] = json!({"update_config": {"monitor": "500ms"}});
        }
        let file = json!({"services": services});
        self.shell(&format!("echo '{file}' >compose.yaml"))?.ok().map(drop)
    }

    fn shell(&self, line: &str) -> Result<Output> {
        let output = self.host.run(&["sh", "-ec", &format!("cd /run/shop; {line}")])?;
        println!("$ {line}\n{}", output.all());
        Ok(output)
    }

    fn deploy(&self, flags: &str) -> Result<Output> {
        self.shell(&format!("netctl stack deploy --with-registry-auth {flags}"))
    }

    fn running_containers(&self) -> Result<BTreeSet<String>> {
        let names = self.host.docker("ps --format {{.Names}}/{{.ID}}")?.ok()?.stdout;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// Deploys once with each of `sequence`, and fails if that replaces a task.
    fn check_no_restart(&self, files: &str, sequence: &[&str]) -> Result<()> {
        let before = self.running_containers()?;
        for flags in sequence {
            self.deploy(&format!("{files} {flags}"))?.ok()?;
            let after = self.running_containers()?;
            ensure!(after == before, "{files} {flags}: {before:?} became {after:?}");
        }
        Ok(())
    }

    fn check_versions(&self, expected: &[(&str, &str)]) -> Result<()> {
        for (key, version) in expected {
            let found = in_task(self.host, &format!("shop_{key}.1"), "cat /version")?;
            ensure!(found == *version, "{key} runs {found}, not {version}");
        }
        Ok(())
    }
}

#[test]
#[ignore = "lane docker"]
fn services_that_share_a_build_keep_their_tasks_when_it_is_repeated() {
    tests::in_lab("images-shared", 1, |lab| {
        let project = Project::new(lab)?;
        let built = json!({"image": "shop", "build": "."});
        project.write(json!({"api": built, "cron": {"image": "shop"}, "web": built, "worker": built}))?;

        for files in [COMPOSE, STACK_FILE] {
            project.deploy(&format!("{files} --build"))?.ok()?;
            let sequence = [
                "--build",
                "--build --only api",
                "--build --only worker",
                "--build --only cron",
                "--build",
            ];
            project.check_no_restart(files, &sequence)?;
        }

        // Without a flag, each service keeps its own version.
        project.shell("echo two >version")?.ok()?;
        project.deploy(&format!("{STACK_FILE} --build --only web"))?.ok()?;
        project.check_no_restart(STACK_FILE, &[""])?;

        // Docker's client knows nothing of pushed images, and must not replace them by the file's name.
        project.host.start_docker_api()?;
        let before = project.running_containers()?;
        docker(
            project.host,
            "stack deploy --detach=false -c /run/shop/compose.yaml shop",
        )?
        .ok()?;
        ensure!(project.running_containers()? == before);
        project.check_versions(&[("api", "one"), ("web", "two"), ("worker", "one")])
    });
}

/// Gives the registry `$1` two images. This host then has `db` as pulled, another `patched`, and `tool` for itself.
const PUBLISH: &str = r#"
image() { printf '%s\n' 'FROM lab:1' "RUN echo $2 >/version" 'CMD ["sleep", "86400"]' | docker build -q --network none -t $1 -; }
for name in db patched; do
    image $1/$name:17 published-$name
    docker push -q $1/$name:17
    docker rmi $1/$name:17
done
docker pull -q $1/db:17
image $1/patched:17 patched
image tool:1 tool
"#;

/// Moves the registry's tag `$1` to a newer image. This host keeps the one that it has pulled.
const MOVE_TAG: &str = r#"
docker tag $1 pulled
printf '%s\n' 'FROM pulled' 'RUN echo newer-db >/version' | docker build -q --network none -t $1 -
docker push -q $1
docker tag pulled $1
"#;

#[test]
#[ignore = "lane docker"]
fn no_order_of_build_push_and_plain_deployments_restarts_a_task() {
    tests::in_lab("images-flags", 1, |lab| {
        let project = Project::new(lab)?;
        let registry = lab.client()?.start_registry()?;
        project.host.docker_login(&registry)?;
        project.host.script(PUBLISH, &[&registry])?;

        let mut services = json!({"db": {"image": format!("{registry}/db:17")}, "web": {"build": "."}});
        project.write(services.clone())?;
        project.deploy(&format!("{COMPOSE} --build"))?.ok()?;
        project.check_no_restart(COMPOSE, &["--push", "", "--build"])?;
        a_step_runs_the_kept_image(&project)?;
        project.shell("netctl stack rm shop")?.ok()?;

        project.host.script(MOVE_TAG, &[&format!("{registry}/db:17")])?;
        services["web"]["image"] = "shop:1".into();
        services["patched"] = json!({"image": format!("{registry}/patched:17")});
        services["tool"] = json!({"image": "tool:1"});
        project.write(services.clone())?;
        project.deploy(&format!("{STACK_FILE} --build --push"))?.ok()?;
        project.check_versions(&[("db", "newer-db"), ("patched", "patched"), ("tool", "tool")])?;
        let copies = pushed_tags(project.host)?;
        ensure!(!copies.iter().any(|name| name.contains("/db:")), "{copies:?}");
        project.check_no_restart(STACK_FILE, &["", "--push", "--build", ""])?;

        // A copy of unknown origin may be of another tag. One more push records the origin.
        project
            .shell("netctl service update shop_web --label-rm netd.pushed-from")?
            .ok()?;
        let refused = project.deploy(STACK_FILE)?;
        ensure!(!refused.success() && refused.stderr.contains("--push"), "{refused:?}");
        project.check_no_restart(STACK_FILE, &["--push"])?;
        project.shell("docker rmi shop:1 tool:1")?.ok()?;
        project.check_no_restart(STACK_FILE, &["", "--push"])?;

        // Another tag in the file ends the use of the copy.
        let publish = format!("docker tag {registry}/db:17 {registry}/patched:18; docker push {registry}/patched:18");
        project.shell(&publish)?.ok()?;
        services["patched"]["image"] = format!("{registry}/patched:18").into();
        project.write(services.clone())?;
        project.deploy(STACK_FILE)?.ok()?;
        project.check_versions(&[("patched", "published-db"), ("web", "one")])?;

        services["web"]["image"] = "shop:2".into();
        project.write(services)?;
        let refused = project.deploy(COMPOSE)?;
        ensure!(!refused.success() && refused.stderr.contains("--build"), "{refused:?}");
        Ok(())
    });
}

/// Gives `db` a step with the image of `web`, and deploys that without a flag.
fn a_step_runs_the_kept_image(project: &Project) -> Result<()> {
    // Only the copy in the cluster is left.
    project.shell("docker rmi shop-web; mkdir /run/out")?.ok()?;

    // The lab's Compose is too old for `pre_start`.
    let mut resolved: Value = project.shell("docker compose config --format json")?.json()?;
    let db = &mut resolved["services"]["db"];
    db["volumes"] = json!([{"type": "bind", "source": "/run/out", "target": "/out"}]);
    db["pre_start"] = json!([{"image": "shop-web", "command": ["cp", "/version", "/out"]}]);
    project.shell(&format!("echo '{resolved}' >/run/resolved.json"))?.ok()?;

    let files = format!("{COMPOSE} -c - </run/resolved.json");
    project.deploy(&files)?.ok()?;
    ensure!(project.shell("cat /run/out/version")?.ok()?.stdout == "one\n");
    project.check_no_restart(&files, &["", "--push"])
}
