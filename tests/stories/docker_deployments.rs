//! Containers as people deploy them: from a private registry, on hosts that reboot, and as docs/guides/two-tiers.md shows.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Engine, Host, Lab, REGISTRY_PASSWORD, eventually};
use tests::containers::{form_docker_cluster, in_task, wait_for_containers};
use tests::load::{Load, releases};
use tests::{SERVICE, all_answered, homes, in_lab, known, no_problems, tasks_of};

const TWO_TIERS: &str = include_str!("../../docs/guides/two-tiers.md");
const SOON: Duration = Duration::from_secs(60);

/// Pushes an image that answers with `release`, keeps no copy, and returns its digest.
fn push(host: &Host, image: &str, release: &str) -> anyhow::Result<String> {
    host.import_image(
        image,
        &[],
        &[&format!(r#"CMD ["lab-tool", "serve", "--task", "{release}"]"#)],
    )?;
    let pushed = host.docker(&format!("push {image}"))?.ok()?.stdout;
    host.docker(&format!("rmi {image}"))?.ok()?;
    let digest = pushed.split_whitespace().find(|word| word.starts_with("sha256:"));
    Ok(digest.context("docker push printed no digest")?.to_owned())
}

fn all_nodes_run(lab: &Lab, digest: &str, release: &str) -> anyhow::Result<()> {
    known(lab, SERVICE, 3)?;
    wait_for_containers(lab, 3)?;
    for node in lab.nodes() {
        let script = "docker inspect -f {{.RepoDigests}} $(docker inspect -f {{.Image}} $(docker ps -q))";
        let digests = node.script(script, &[])?.stdout;
        ensure!(digests.contains(digest), "{} runs {digests}, not {digest}", node.name());
    }
    let answering = releases(lab.client()?, &lab.host("n1")?.at(80))?;
    ensure!(answering == [release], "{answering:?} answer");
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn all_nodes_pull_the_same_digest_although_the_tag_moves() {
    in_lab("digest", 3, |lab| {
        form_docker_cluster(lab, false)?;
        let (n1, registry) = (lab.host("n1")?, lab.client()?.start_registry()?);
        let image = format!("{registry}/web:stable");
        n1.docker_login(&registry)?;
        let first = push(n1, &image, "one")?;

        let create = format!("service create web --network app -p 80 --init --image {image}");
        let refused = n1.netctl(&create)?;
        ensure!(
            refused.code == 2 && refused.stderr.contains("--with-registry-auth"),
            "{refused:?}"
        );
        n1.netctl(&format!("{create} --with-registry-auth"))?.ok()?;
        let shown = n1.netctl("service inspect web -o json")?.ok()?.stdout;
        ensure!(shown.contains(&first) && !shown.contains(REGISTRY_PASSWORD), "{shown}");

        let second = push(n1, &image, "two")?;
        n1.docker(&format!("logout {registry}"))?.ok()?;
        n1.netctl("service scale web=3")?.ok()?;
        all_nodes_run(lab, &first, "one")?;

        n1.netctl(&format!("service update web --update-parallelism 0 --image {image}"))?
            .ok()?;
        all_nodes_run(lab, &second, "two")
    });
}

fn reboot(host: &Host, order: [&str; 3]) -> anyhow::Result<()> {
    tests::containers::crash(host)?;
    host.heal()?;
    for daemon in order {
        match daemon {
            "dockerd" => host.start_docker()?,
            "netd" => host.start_netd().map(drop)?,
            _ => host.start_runner()?,
        }
        // Gives it the time to find the others missing.
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn a_host_boots_in_any_order() {
    in_lab("boot", 3, |lab| {
        form_docker_cluster(lab, true)?;
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        n1.netctl("service create web --network app --global -p 80 --image lab:1 -- lab-tool serve")?
            .ok()?;
        let orders = [
            ["dockerd", "netd", "netd-run"],
            ["dockerd", "netd-run", "netd"],
            ["netd", "dockerd", "netd-run"],
            ["netd", "netd-run", "dockerd"],
            ["netd-run", "dockerd", "netd"],
            ["netd-run", "netd", "dockerd"],
        ];
        for (order, node) in orders.into_iter().zip(lab.nodes().iter().cycle()) {
            reboot(node, order)?;
            let took = eventually(&format!("three tasks to answer after {order:?}"), SOON, || {
                let words = format!("--to {} -n 40 --rate 200 --timeout-ms 300", node.at(80));
                Ok(all_answered(client, None, &words)?.answered.len() == 3)
            })?;
            println!("{order:?}: the task answers after {took:.1?}");
            wait_for_containers(lab, 3)?;
            no_problems(node, SOON)?;
            let log = node.netd_log()?;
            ensure!(!log.contains("endpoint rm"), "{log}");
        }
        shuts_down_without_loss(lab)
    });
}

/// The steps of systemd, in the order of netd-shutdown.service.
fn shuts_down_without_loss(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    let folder = n2.folder().join("runs");
    std::fs::create_dir(&folder)?;
    let create = r#"
        name=$1 folder=$2; shift 2
        netctl service create $name --network app --constraint node.hostname==n2 --restart-condition none \
            --stop-signal SIGQUIT --stop-grace 20s --mount type=bind,source=$folder,target=$folder --init "$@" -- sh -c \
            "trap 'sleep 1; echo stopped >>$folder/$name; exit' QUIT; echo started >>$folder/$name; while :; do sleep 0.2; done""#;
    let path = folder.display().to_string();
    n1.script(create, &["process", &path])?;
    n1.script(create, &["container", &path, "--image", "lab:1"])?;
    let both_say = |lines: &str| {
        let says = |name| std::fs::read_to_string(folder.join(name)).is_ok_and(|text| text == lines);
        eventually(lines, SOON, || Ok(says("process") && says("container")))
    };
    both_say("started\n")?;

    let load = Load::start(lab.client()?, "shutdown", &n1.at(80), 3)?;
    n2.sh("netd-run stop-tasks")?.ok()?;
    n2.stop_dockerd()?;
    n2.stop_netd()?;
    n2.power_cut()?;
    load.unharmed("shutdown")?;
    reboot(n2, ["netd", "netd-run", "dockerd"])?;
    both_say("started\nstopped\nstarted\n")?;
    known(lab, SERVICE, 3)
}

#[test]
#[ignore = "lane docker"]
fn a_web_tier_keeps_its_data_in_a_database_cluster() {
    in_lab("tiers", 3, |lab| {
        form_docker_cluster(lab, true)?;
        let (n1, n3, client) = (lab.host("n1")?, lab.host("n3")?, lab.client()?);
        for node in lab.nodes() {
            node.import_image("shop:1", &["etcd", "etcdctl"], &[])?;
        }
        for block in TWO_TIERS
            .split("```sh\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
        {
            n1.script(block, &[])?;
        }
        known(lab, "db", 3)?;
        known(lab, SERVICE, 3)?;
        ensure!(homes(n1)?.len() == 3, "the web tier is not on all nodes");
        n3.ask_for_operate()?;
        let members = in_task(n3, "db.1", "etcdctl member list")?;
        ensure!(members.matches(", started, ").count() == 3, "{members}");

        let note = |node: &Host, flags: &str| -> anyhow::Result<String> {
            let line = format!("curl -sSf -m 3 {flags} http://{}/cgi-bin/note", node.at(80));
            Ok(client.sh(&line)?.ok()?.stdout.trim().to_owned())
        };
        ensure!(note(n1, "-d milk")? == "OK", "the write failed");
        for node in lab.nodes() {
            ensure!(note(node, "")? == "milk", "{} reads another note", node.name());
        }

        let lost = tasks_of(n1, "db")?.into_iter().find(|task| task.hostname == "n3");
        let lost = lost.context("n3 has no member")?.id.to_string();
        n3.power_cut()?;
        eventually("a write without n3", SOON, || Ok(note(n1, "-d bread")? == "OK"))?;
        reboot(n3, ["netd", "dockerd", "netd-run"])?;
        eventually("the member on n3 to catch up", SOON, || {
            Ok(in_task(n1, &lost, "etcdctl get note --consistency s --print-value-only")? == "bread")
        })?;
        known(lab, "db", 3)
    });
}

#[test]
#[ignore = "lane docker"]
fn an_image_that_was_built_here_needs_no_registry() {
    in_lab("built-here", 1, |lab| {
        form_docker_cluster(lab, false)?;
        let (n1, server) = (lab.host("n1")?, lab.client()?);
        let registry = server.start_registry()?;
        let image = format!("{registry}/web:1");
        n1.docker_login(&registry)?;
        push(n1, &image, "pushed")?;
        n1.import_image(&image, &["ip"], &["ENV BUILT=here"])?;
        let create =
            format!("service create web --with-registry-auth --restart-delay 1ms --image {image} -- sleep 900");
        n1.netctl(&create)?.ok()?;
        let runs_own = || {
            Ok(n1
                .script("docker exec $(docker ps -q) env", &[])?
                .stdout
                .contains("BUILT=here"))
        };
        eventually("the image that was built here", SOON, runs_own)?;

        let restart = || n1.script("docker kill $(docker ps -q)", &[]);

        // On containerd's store, BuildKit labels a base image as if it had pulled it. The older client needs no buildx.
        let build = r#"printf 'FROM %s\nWORKDIR /child\n' $2 | DOCKER_BUILDKIT=1 $1/docker build -q -t child -"#;
        n1.script(build, &[&Engine::V20.programs()?.to_string_lossy(), &image])?;
        restart()?;
        eventually("the same image after a build on top of it", SOON, runs_own)?;

        server.cut()?;
        restart()?;
        let took = eventually("a restart without the registry", Duration::from_secs(10), runs_own)?;
        println!("the task runs again after {took:.1?}");

        // Once pushed, the tag is followed.
        server.heal()?;
        n1.docker(&format!("push {image}"))?.ok()?;
        n1.docker(&format!("tag {image} kept"))?.ok()?;
        push(n1, &image, "newer")?;
        n1.docker(&format!("tag kept {image}"))?.ok()?;
        restart()?;
        eventually("the registry's image", SOON, || runs_own().map(|own| !own)).map(drop)
    });
}
