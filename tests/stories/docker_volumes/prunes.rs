//! A volume that Docker has created for a container, and that netd has begun to keep later, survives a prune.

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host, Lab, eventually};
use tests::{
    containers::crash,
    docker_api::{docker, form_cluster},
    managers::SETTLED,
};

use crate::volumes::scene::prints_on;

/// Each service with what a netd-run that died has done to its volume. Docker's names are in `$volume` and `$helper`.
const INTERRUPTIONS: [(&str, &str); 5] = [
    ("untouched", ":"),
    ("prepared", "docker volume create -o size=0 $helper"),
    ("parked", "park"),
    ("deleted", "park; docker rm -v $container"),
    ("created", "park; docker rm -v $container; docker volume create $volume"),
];
const INTERRUPT: &str = r#"container=$(docker ps -aqf label=netd.service=$1)
    volume=$(docker inspect -f '{{range .Mounts}}{{.Name}}{{end}}' $container); helper=netd-parked-$volume
    cd /run/docker-data/volumes
    docker rm -f netd-keep-volumes
    park() { docker volume create -o size=0 $helper; mv $volume/_data $helper/netd-parked; }
    eval "$2""#;

pub(super) fn story(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    n1.install_docker(Engine::V28)?;
    form_cluster(lab)?;
    n1.import_image("store", &[], &["VOLUME /data"])?;

    keep_running_stores(n1, &["db"])?;
    drain_and_prune(n1, &["db"]).context("a drain")?;
    refuse_prune_of_older_volume(n1).context("a volume that the user has created")?;

    let names = INTERRUPTIONS.map(|(name, _)| name);
    keep_running_stores(n1, &names)?;
    crash(n1)?;
    n1.start_docker()?;
    for (name, steps) in INTERRUPTIONS {
        n1.script(INTERRUPT, &[name, steps]).context(name)?;
    }
    n1.docker("volume prune -f")?.ok()?;
    n1.power_on()?;
    n1.start_docker_api()?;
    check_rows(n1, &names).context("a reboot")?;
    drain_and_prune(n1, &names).context("a drain after the reboot")
}

/// Docker 28 spares a named volume unless the prune has `--all`, so that volume needs no holder.
fn refuse_prune_of_older_volume(host: &Host) -> Result<()> {
    host.script(
        "docker volume create old; docker create --name guest -v old:/old store true",
        &[],
    )?;
    host.netctl("service create old --image store --mount src=old,dst=/data --stop-grace 0s -- sleep 86400")?
        .ok()?;
    prints_on(host, "old", "n1", "echo old | tee /data/rows", "old")?;

    host.kill_runner()?;
    host.script("docker rm -f $(docker ps -aqf volume=old)", &[])?;
    let refused = docker(host, "volume prune -af")?;
    ensure!(refused.stderr.contains("the volume old has"), "{refused:?}");
    host.start_runner()?;
    check_rows(host, &["old"])?;
    host.netctl("service rm old")?.ok().map(drop)
}

/// Starts stores with volumes of Docker's own making, gives each a row, and then turns the policy on.
fn keep_running_stores(host: &Host, names: &[&str]) -> Result<()> {
    host.netctl("cluster update volumes=move")?.ok()?;
    // The ended containers of Docker's services stay as a history, which must not be all that protects a volume.
    for name in names {
        let flags = "--detach --no-resolve-image --stop-signal KILL";
        docker(host, &format!("service create --name {name} {flags} store sleep 86400"))?.ok()?;
    }
    for name in names {
        prints_on(host, name, "n1", &format!("echo {name} | tee /data/rows"), name)?;
    }
    host.netctl("cluster update volumes=stay")?.ok().map(drop)
}

fn drain_and_prune(host: &Host, names: &[&str]) -> Result<()> {
    host.netctl("node drain --detach n1")?.ok()?;
    // A prune is harmless at any moment.
    eventually("the stores to stop, and their marks to go", SETTLED * 2, || {
        host.docker("volume prune -f")?.ok()?;
        let find = "docker ps -q; find /run/docker-data/volumes -maxdepth 2 -name 'netd-*'";
        let left = host.script(find, &[])?.stdout;
        ensure!(left.is_empty(), "{left}");
        Ok(true)
    })?;

    host.docker("system prune -f --volumes")?.ok()?;
    docker(host, "volume prune -af")?.ok()?;
    host.netctl("node activate n1")?.ok()?;
    check_rows(host, names)
}

fn check_rows(host: &Host, names: &[&str]) -> Result<()> {
    names
        .iter()
        .try_for_each(|name| prints_on(host, name, "n1", "cat /data/rows", name))
}
