//! Images without a registry.

mod stacks;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host, Lab, Tool, eventually};
use model::api::TaskState;
use serde_json::json;
use tests::containers::{form_docker_cluster, in_task};

const SOON: Duration = Duration::from_secs(120);

/// Builds `shop:1` with `$1` bytes that stay, and a file that says `$2`.
const BUILD: &str = r#"
mkdir -p /run/shop; cd /run/shop
[ -e ballast ] || head -c $1 /dev/urandom >ballast
echo $2 >version
printf '%s\n' 'FROM lab:1' 'COPY ballast /' 'COPY version /' 'CMD ["sleep", "86400"]' >Dockerfile
docker build -q -t shop:1 .
"#;
const CREATE: &str = "service create web --mode global --init --image shop:1";

fn ok(host: &Host, line: &str) -> Result<String> {
    let said = host.netctl(line)?.ok()?.all();
    println!("$ netctl {line}\n{said}");
    Ok(said)
}

fn all_run(manager: &Host, count: usize, version: &str) -> Result<()> {
    eventually(&format!("{count} tasks of {version}"), SOON, || {
        let tasks = Vec::from_iter(tests::tasks_of(manager, "web")?.into_iter().filter(|task| task.desired));
        ensure!(tasks.len() == count, "{tasks:?}");
        for task in tasks {
            ensure!(
                in_task(manager, task.id.as_str(), "cat /version")? == version,
                "{task:?}"
            );
        }
        Ok(true)
    })
    .map(drop)
}

fn status_says(host: &Host, text: &str) -> Result<()> {
    eventually(text, SOON, || {
        let problems = tests::status(host)?.problems;
        ensure!(problems.iter().any(|problem| problem.contains(text)), "{problems:?}");
        Ok(true)
    })
    .map(drop)
}

/// Runs `script` in the directory of netd-run's files of images.
fn in_archives(host: &Host, script: &str) -> Result<()> {
    let directory = host.folder().join("volumes/.images");
    host.script(&format!("cd $1; {script}"), &[&directory.to_string_lossy()])
        .map(drop)
}

fn received_bytes(host: &Host) -> Result<u64> {
    let links: serde_json::Value = host.sh("ip -j -s link show eth0")?.json()?;
    links[0]["stats64"]["rx"]["bytes"].as_u64().context("no counter")
}

fn pushed_tags(host: &Host) -> Result<BTreeSet<String>> {
    let tags = host
        .docker("images --format {{.Repository}}:{{.Tag}} netd.invalid/*")?
        .ok()?
        .stdout;
    Ok(tags.lines().map(str::to_owned).collect())
}

#[test]
fn a_rebuilt_tag_is_a_problem_until_it_is_pushed() {
    tests::in_lab("images-tag", 2, |lab| {
        form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        for node in lab.nodes() {
            node.script(BUILD, &["1", node.name()])?;
        }
        ensure!(ok(n1, CREATE)?.contains("--push"));
        status_says(n1, "web: its tasks run 2 different images named shop:1")?;
        ok(n1, "service update web --push")?;
        all_run(n1, 2, "n1")?;
        tests::no_problems(n1, SOON)
    });
}

#[test]
#[ignore = "lane docker"]
fn tasks_with_a_pushed_image_return_to_a_node_after_its_maintenance() {
    tests::in_lab("images-spread", 2, |lab| {
        form_docker_cluster(lab, false)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let tasks_on_n2 = || anyhow::Ok(n2.docker("ps -q")?.ok()?.stdout.lines().count());
        ok(n1, "node drain n2")?;
        n1.script(BUILD, &["1", "one"])?;
        ok(n1, "service create web --replicas 4 --init --image shop:1 --push")?;

        n1.script(BUILD, &["1", "two"])?;
        for (command, version) in [("service restart web", "one"), ("service update web --push", "two")] {
            ok(n1, "node drain n2")?;
            ok(n1, "node activate n2")?;
            ensure!(tasks_on_n2()? == 0);
            ok(n1, command)?;
            all_run(n1, 4, version)?;
            ensure!(tasks_on_n2()? == 2, "{command}");
        }
        tests::no_problems(n1, SOON)
    });
}

/// Each node has another engine or store. The client is a laptop.
fn mixed_cluster(lab: &Lab) -> Result<()> {
    for (node, engine) in lab.nodes().iter().zip([Engine::V28, Engine::V20, Engine::V28]) {
        node.install_docker(engine)?;
    }
    lab.host("n1")?
        .configure_docker(json!({"storage-driver": "overlayfs", "features": {"containerd-snapshotter": true}}))?;
    form_docker_cluster(lab, false)?;
    lab.client()?.start_docker()?;
    tests::ssh::allow_ssh(lab.client()?, &lab.nodes()[..1])
}

#[test]
#[ignore = "lane docker"]
fn the_real_sshd_carries_only_changed_layers_from_a_laptop_to_each_store() {
    tests::in_lab("images-layers", 3, |lab| {
        mixed_cluster(lab)?;
        let (laptop, n1, n3) = (lab.client()?, lab.host("n1")?, lab.host("n3")?);
        n3.netctl("cluster leave")?.ok()?;
        laptop.script(BUILD, &["100M", "one"])?;
        let memory = || anyhow::Ok(lab::resident(n1.netd_pid()?)? + lab::resident(n1.runner_pid()?)?);
        let before = memory()?;
        ok(laptop, &format!("--socket ssh://root@n1 {CREATE} --push"))?;
        ensure!(memory()? < before + (50 << 20));
        n3.join(n1, &n1.join_token()?)?.ok()?;
        all_run(n1, 3, "one")?;
        ensure!(tests::tasks_of(n1, "web")?.iter().all(|task| task.restarts == 0));

        laptop.script(BUILD, &["100M", "two"])?;
        let before: Vec<u64> = lab.nodes().iter().map(received_bytes).collect::<Result<_>>()?;
        ok(laptop, "--socket ssh://root@n1 service update web --push -d")?;
        for (node, before) in lab.nodes().iter().zip(before) {
            eventually("the second image", SOON, || {
                Ok(pushed_tags(node)?.iter().filter(|tag| tag.contains("shop")).count() == 2)
            })?;
            let bytes = received_bytes(node)? - before;
            println!("{} received {bytes} bytes of any kind", node.name());
            ensure!(bytes < 1_000_000);
        }
        all_run(n1, 3, "two")?;

        // Only engine 20 keeps the first version, on a confined worker.
        for node in [n1, n3] {
            in_archives(node, "rm *")?;
            node.docker("system prune -af")?.ok()?;
        }
        ok(n1, "service rollback web")?;
        all_run(n1, 3, "one")?;
        ok(n1, "image ls").map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_faulty_or_lost_image_stops_no_task_and_an_unused_one_goes() {
    tests::in_lab("images-faults", 1, |lab| {
        form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        let architecture = n1.docker("version --format {{.Server.Arch}}")?.stdout;
        for (fault, answer) in [
            ("cut", "broke off"),
            ("layer", "Docker cannot"),
            ("config", "another image"),
            ("none", "{\"ok\":{}}"),
        ] {
            ensure!(pushed_tags(n1)?.is_empty(), "before {fault}");
            let said = n1
                .run(&["python3", "-c", include_str!("forged.py"), fault, architecture.trim()])?
                .all();
            ensure!(said.contains(answer), "{fault}: {said}");
        }

        n1.script(BUILD, &["1", "one"])?;
        ok(n1, "service create web --init --build=/run/shop")?;
        n1.script(BUILD, &["1", "two"])?;
        let name = n1.netctl("image push shop:1 -q")?.ok()?.stdout;
        let delete_file = format!("rm $(basename {})", name.trim());
        in_archives(n1, &delete_file)?;
        n1.docker(&format!("rmi {}", name.trim()))?.ok()?;
        ok(n1, &format!("service update web -d --image {}", name.trim()))?;
        status_says(n1, "push it again")?;
        ensure!(
            tests::tasks_of(n1, "web")?
                .iter()
                .all(|task| task.state == TaskState::Running)
        );
        ok(n1, "image push shop:1")?;
        all_run(n1, 1, "two")?;

        // The label replaces the previous specification, so only the record of the deployment names the first image.
        for version in ["three", "four"] {
            n1.script(BUILD, &["1", version])?;
            n1.script(
                "echo 'services: {web: {image: shop:1, deploy: {replicas: 0}}}' | netctl stack deploy --push -c - blog",
                &[],
            )?;
        }
        ok(n1, "service update blog_web --label later=1")?;

        n1.kill_runner()?;
        // netd-run writes each new file under this name.
        in_archives(n1, "mkdir incomplete")?;
        in_archives(n1, &delete_file)?;
        let volumes = format!("--volume-dir={}", n1.folder().join("volumes").display());
        let runner = ["netd-run", "--keep-images=2s", "--log-dir=/run/logs", &volumes];
        let _runner = n1.spawn("runner", &runner)?;
        eventually("the unused image to go", SOON, || {
            Ok(!pushed_tags(n1)?.iter().any(|tag| tag.contains("forged")))
        })?;
        ensure!(pushed_tags(n1)?.len() == 4, "a rollback needs its image");

        status_says(n1, "cannot protect the image")?;
        in_archives(n1, "rmdir incomplete")?;
        tests::no_problems(n1, SOON)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_rollback_outlasts_a_prune_and_a_lost_one_is_a_problem_until_the_user_gives_it_up() {
    tests::in_lab("images-prune", 1, |lab| {
        form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        n1.script(BUILD, &["1", "one"])?;
        ok(n1, &format!("{CREATE} --push"))?;
        n1.script(BUILD, &["1", "two"])?;
        ok(n1, "service update web --push")?;

        let deploy = r#"echo "services: {app: {image: 'shop:1', init: true, hostname: $1}}" | netctl stack deploy --push -c - blog"#;
        for version in ["three", "four"] {
            n1.script(BUILD, &["1", version])?;
            n1.script(deploy, &["first"])?;
        }

        // Of an image's two tags, a prune may remove netd's.
        for (number, image) in pushed_tags(n1)?.iter().enumerate() {
            n1.docker(&format!("tag {image} version:{number}"))?.ok()?;
        }
        n1.docker("image prune -af")?.ok()?;
        ok(n1, "service rollback web")?;
        all_run(n1, 1, "one")?;

        for version in ["two", "one"] {
            n1.docker("system prune -af --volumes")?.ok()?;
            ok(n1, "service rollback web")?;
            all_run(n1, 1, version)?;
        }
        eventually("the image of the stack's rollback to return", SOON, || {
            Ok(pushed_tags(n1)?.len() == 4)
        })?;

        in_archives(n1, "rm *")?;
        n1.docker("system prune -af")?.ok()?;
        status_says(n1, "web cannot roll back")?;
        status_says(n1, "the stack of blog_app cannot roll back")?;

        let running = n1.docker("ps -q")?.ok()?.stdout;
        let rollback = n1.netctl("stack rollback blog")?;
        ensure!(
            !rollback.success() && rollback.all().contains("no living node lists"),
            "{rollback:?}"
        );
        ensure!(rollback.stderr.contains("has changed no service"), "{rollback:?}");
        ensure!(n1.docker("ps -q")?.ok()?.stdout == running);

        let remaining = pushed_tags(n1)?;
        ensure!(remaining.len() == 2, "running tasks keep their images: {remaining:?}");
        n1.docker(&format!("tag {} shop:1", remaining.first().context("no image")?))?
            .ok()?;
        n1.script(deploy, &["second"])?;
        ok(n1, "service restart web")?;
        tests::no_problems(n1, SOON)
    });
}

#[test]
#[ignore = "lane docker"]
fn an_image_for_several_platforms_is_pushed_for_that_of_the_nodes() {
    tests::in_lab("images-platform", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.install_docker(Engine::V28)?;
        n1.configure_docker(json!({"storage-driver": "overlayfs", "features": {"containerd-snapshotter": true}}))?;
        form_docker_cluster(lab, false)?;
        let own = n1.docker("version --format {{.Server.Arch}}")?.stdout.trim().to_owned();

        let load = r#"python3 -c "$1" "$2" "$3" "$4" | docker load"#;
        let archive = include_str!("two_platforms.py");
        n1.script(load, &[archive, "foreign:1", &own, "s390x"])?;
        let refused = n1.netctl("image push foreign:1")?;
        println!("{}", refused.all());
        ensure!(
            !refused.success() && !refused.stderr.contains("/var/tmp"),
            "{refused:?}"
        );
        ensure!(refused.stderr.contains(&format!("linux/{own}")), "{refused:?}");

        // For nodes of that platform, netctl would run this.
        n1.docker("save --platform=linux/s390x -o /run/foreign.tar foreign:1")?
            .ok()?;

        n1.script(load, &[archive, "native:1", &own, &own])?;
        let pushed: serde_json::Value = n1.netctl("image push native:1 -o json")?.json()?;
        ensure!(pushed["platform"] == format!("linux/{own}"), "{pushed}");
        Ok(())
    });
}

/// Makes the builder `apart`, which keeps its results to itself as a container builder does. `$1` is buildx.
///
/// The lab cannot pull BuildKit's image. So the builder has the driver `remote`, and its server is dockerd's BuildKit.
const SEPARATE_BUILDER: &str = r#"
ln -s "$1" "$DOCKER_CONFIG/cli-plugins/docker-buildx"
docker buildx create --name apart --driver remote unix:///run/buildkit.sock
"#;
const BUILDKIT_RELAY: &str = r#"
import socket, subprocess
server = socket.create_server("/run/buildkit.sock", family=socket.AF_UNIX)
print("ready", flush=True)
while True:
    with server.accept()[0] as client:
        subprocess.Popen(["docker", "buildx", "--builder=default", "dial-stdio"], stdin=client, stdout=client)
"#;

#[test]
#[ignore = "lane docker"]
fn the_real_buildx_deploys_the_new_image_from_a_separate_builder() {
    tests::in_lab("images-builder", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.install_docker(Engine::V28)?;
        n1.configure_docker(json!({"storage-driver": "overlayfs", "features": {"containerd-snapshotter": true}}))?;
        form_docker_cluster(lab, false)?;
        n1.script(BUILD, &["1", "one"])?;
        ok(n1, &format!("{CREATE} --push"))?;

        let mut relay = n1.spawn("relay", &["python3", "-c", BUILDKIT_RELAY])?;
        relay.line("ready", SOON)?;
        n1.script(SEPARATE_BUILDER, &[&Tool::Buildx.find()?])?;
        let with_builder = |line: &str| {
            n1.run(&[
                "sh",
                "-ec",
                &format!("cd /run/shop; export BUILDX_BUILDER=apart; {line}"),
            ])
        };

        // Docker alone leaves the old image under the tag.
        with_builder("echo two >version; docker build -t shop:1 .")?.ok()?;
        let tagged = n1.docker("run --rm --network none shop:1 cat /version")?.ok()?.stdout;
        ensure!(tagged == "one\n", "{tagged}");

        with_builder("netctl service update web --build")?.ok()?;
        all_run(n1, 1, "two")?;

        let project = json!({"services": {"web": {"build": {"platforms": ["linux/amd64", "linux/arm64"]}}}});
        let deploy = format!("echo '{project}' >compose.yaml; netctl stack deploy --spec compose --build");
        let refused = with_builder(&deploy)?;
        ensure!(refused.stderr.contains("would keep the image of web"), "{refused:?}");
        Ok(())
    });
}
