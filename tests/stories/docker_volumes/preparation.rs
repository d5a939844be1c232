//! Fails each step of a move before and after the copy. `moves` interrupts the copy itself.
//! Then deploys a stack whose volume is on a node that takes no tasks.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output};
use tests::{containers::form_docker_cluster, managers::SETTLED};

use crate::volumes::scene::{create, prints_on, says};

const READ: &str = "cat /mnt/rows";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    form_docker_cluster(lab, false)?;

    let registry = lab.client()?.start_registry()?;
    let image = format!("{registry}/db:1");
    n1.docker_login(&registry)?;
    n1.import_image(&image, &[], &["ENV STORE=db"])?;
    create_on_n1(n1, "db", &format!("--image {image} --with-registry-auth"))?;

    let other_files = "--mount-rm /mnt --mount-add type=volume,source=other,target=/mnt";
    let early_port = format!("service update db {other_files} --publish-add 5999:80 --dry-run");
    fails_with(n1, &early_port, "change the mounts first")?;

    let before = tests::tasks_of(n1, "db")?[0].pid;
    for line in ["volume move db n2", "node drain n1 --move-volumes"] {
        fails_with(n1, line, "db could not run on n2")?;
    }
    n1.netctl("node activate n1")?.ok()?;
    a_stalled_pull_is_cancelled_or_fails(lab.client()?, n1).context("a silent registry")?;
    ensure!(tests::tasks_of(n1, "db")?[0].pid == before, "the task was stopped");

    n1.docker(&format!("push {image}"))?.ok()?;
    begin_stalled_move(lab.client()?, n1)?;
    lab.client()?.sh("nft delete table stall")?.ok()?;
    prints_on(n1, "db", "n2", READ, "row").context("a slow pull")?;

    the_first_hint_undoes_a_move(n1, n2).context("a task that fails on the target")?;
    a_deployment_stops_nothing_without_its_node(lab, &image).context("a node without netd-run")?;
    a_dry_run_follows_a_change_of_mounts(lab, &image).context("a volume for a running service")
}

fn a_deployment_stops_nothing_without_its_node(lab: &Lab, image: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.netctl("cluster update volumes=move")?.ok()?;
    n1.netctl("node pause n1")?.ok()?;
    n1.netctl(&write_stack(lab, image, "old", "move")?)?.ok()?;
    prints_on(n1, "shop_old", "n2", "echo row | tee /mnt/rows", "row")?;
    says(n1, "volume ls", "shop_old")?;

    let rename = write_stack(lab, image, "new", "move")?;
    let handover = "data in shop_rows on n2 would pass from shop_old to shop_new";
    says(n1, &format!("{rename} --dry-run"), handover)?;

    n1.netctl("node pause n2")?.ok()?;
    fails_with(n1, &format!("{rename} --timeout 100ms"), "n2, which takes no new tasks")?;

    // Under `move`, the successor takes any open node.
    n1.netctl("node activate n1")?.ok()?;
    let left_behind = "data in shop_rows on n2 would be left behind: shop_new would run on n1";
    says(n1, &format!("{rename} --dry-run"), left_behind)?;
    n1.netctl("node activate n2")?.ok()?;

    n2.kill_runner()?;
    says(n1, &format!("{rename} --dry-run"), "shop_new would wait for n2")?;
    let stay = write_stack(lab, image, "old", "stay")?;
    fails_with(n1, &format!("{stay} --dry-run"), "stay is not turned on")?;

    let mut deployment = n1.spawn("rename", &["sh", "-c", &format!("netctl {rename}")])?;
    deployment.line("waiting, since", SETTLED)?;
    tests::inspect_service(n1, "shop_old")?;
    n2.start_runner()?;
    deployment.wait(SETTLED * 4)?.ok()?;
    prints_on(n1, "shop_new", "n2", READ, "row")
}

/// `shop_app` runs on n1, and is to take over the volume that `shop_new` has on n2.
fn a_dry_run_follows_a_change_of_mounts(lab: &Lab, image: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    let path = lab.folder().join("app.yml");
    let write_app = |keys: &str| {
        let app = format!("{{image: '{image}', entrypoint: [sleep, '86400'], stop_grace_period: 100ms, {keys}}}");
        std::fs::write(&path, format!("services: {{app: {app}}}\nvolumes: {{rows: {{}}}}\n"))
    };
    let deploy = format!("stack deploy --with-registry-auth -c {} shop", path.display());
    let dry_run = format!("{deploy} --prune --dry-run");
    let only_on_n1 = "deploy: {placement: {constraints: [node.hostname==n1]}}";
    write_app(only_on_n1)?;
    n1.netctl(&deploy)?.ok()?;

    write_app(&format!("volumes: ['rows:/mnt'], {only_on_n1}"))?;
    says(n1, &dry_run, "on n2 would be left behind: shop_app would run on n1")?;

    write_app("volumes: ['rows:/mnt'], deploy: {labels: {netd.volumes: stay}}")?;
    says(n1, &dry_run, "shop_rows on n2 would pass from shop_new to shop_app")
}

/// Writes a stack file with one service, and returns the arguments that deploy it.
fn write_stack(lab: &Lab, image: &str, service: &str, policy: &str) -> Result<String> {
    let text = format!(
        "
services:
  {service}:
    image: {image}
    entrypoint: [sleep, '86400']
    stop_grace_period: 100ms
    volumes: ['rows:/mnt']
    deploy: {{labels: {{netd.volumes: {policy}}}}}
volumes: {{rows: {{}}}}
"
    );
    let path = lab.folder().join(format!("{service}-{policy}.yml"));
    std::fs::write(&path, text)?;
    Ok(format!(
        "stack deploy --with-registry-auth --prune -c {} shop",
        path.display()
    ))
}

fn create_on_n1(n1: &Host, name: &str, flags: &str) -> Result<()> {
    n1.netctl("node pause n2")?.ok()?;
    create(n1, name, flags)?;
    prints_on(n1, name, "n1", "echo row | tee /mnt/rows", "row")?;
    n1.netctl("node activate n2")?.ok().map(drop)
}

fn fails_with(n1: &Host, line: &str, words: &str) -> Result<Output> {
    let arguments = Vec::from_iter(["netctl"].into_iter().chain(line.split(' ')));
    let output = n1.spawn("netctl", &arguments)?.wait(SETTLED * 4)?;
    println!("$ netctl {line}\n{}", output.all());
    ensure!(!output.success() && output.all().contains(words), "{line}: {output:?}");
    Ok(output)
}

/// Makes the registry silent, and begins a move that waits for it.
fn begin_stalled_move(registry: &Host, n1: &Host) -> Result<()> {
    let stall =
        "echo 'table stall { chain input { type filter hook input priority 0; tcp dport 5000 drop; }; }' | nft -f -";
    registry.script(stall, &[])?;
    let begun = n1.netctl("volume move db n2 --detach -o json")?.ok()?;
    ensure!(begun.stdout.contains("fetching images"), "{begun:?}");
    Ok(())
}

fn a_stalled_pull_is_cancelled_or_fails(registry: &Host, n1: &Host) -> Result<()> {
    begin_stalled_move(registry, n1)?;
    says(n1, "volume move db --cancel", "db stays on n1")?;

    begin_stalled_move(registry, n1)?;
    registry.sh("nft delete table stall")?.ok()?;
    says(n1, "status", "the volume db has not moved")
}

/// The service has a pushed image, which the target has pruned. Its health check needs a file that only n1 has.
fn the_first_hint_undoes_a_move(n1: &Host, n2: &Host) -> Result<()> {
    n1.import_image("picky:1", &[], &["ENV STORE=picky"])?;
    n1.script(
        "mkdir /run/site; echo '#!/bin/sh' >/run/site/check; chmod +x /run/site/check",
        &[],
    )?;
    n2.script("mkdir /run/site", &[])?;
    let flags = "--image picky:1 --push --mount type=bind,source=/run/site,target=/site,readonly \
                 --health-cmd /site/check --health-interval 1s";
    create_on_n1(n1, "picky", flags)?;
    n2.docker("system prune -af")?.ok()?;

    let failed = fails_with(n1, "node drain n1 --move-volumes --timeout 10s", "picky is not ready")?.all();
    ensure!(!failed.contains("volume rm"), "{failed}");
    let first_hint = failed
        .lines()
        .find(|line| line.starts_with("hint:") || line.starts_with("try:"));
    let (_, commands) = first_hint.and_then(|hint| hint.rsplit_once(": ")).context("no hint")?;
    n1.script(commands, &[])?;
    prints_on(n1, "picky", "n1", READ, "row")
}
