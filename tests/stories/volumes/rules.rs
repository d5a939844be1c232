//! Steps of the story `placement` that show the rules "stay" and "no empty start".

use anyhow::{Result, ensure};
use lab::{Host, Lab};
use tests::containers::in_task;

use super::scene::{create, folder, pause_all_but_n2, prints_on, refuses, runs_on, says, status_passes};

pub(super) fn steps(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.netctl("service rm moves")?.ok()?;
    global_writer_stops_first(n1)?;
    gone_files_are_awaited(n1, n2)?;
    renamed_volume_holds_the_update(n1, n2)?;
    files_of_a_sidecar_end_no_hold(n1, n2)?;
    held_task_follows_its_service_to_another_network(n1)?;
    copied_files_come_before_other_volumes(lab)?;
    running_twin_holds_the_update(n1)?;
    successor_outwaits_a_creation_by_hand(n1)?;
    demotion_leaves_the_replica(n1)
}

fn global_writer_stops_first(n1: &Host) -> Result<()> {
    // A second writer would not get the lock, and fail the update.
    n1.netctl(
        "service create each --network app --mode global --constraint node.hostname==n3 --update-order start-first \
         --update-monitor 300ms --mount type=volume,source=each,target=/mnt -- flock -nF /mnt/lock sleep 86400",
    )?
    .ok()?;
    n1.netctl("service update each --env-add A=1")?.ok().map(drop)
}

fn gone_files_are_awaited(n1: &Host, n2: &Host) -> Result<()> {
    create(n1, "db", "--constraint node.hostname==n2 --update-monitor 100ms")?;
    runs_on(n1, "db", "n2")?;
    n2.power_cut()?;
    std::fs::remove_dir_all(folder(n2, "db"))?;
    n2.power_on()?;
    says(n1, "status", "the files in db on n2 are gone")?;

    // Neither a move nor a choice makes an empty directory pass for the files.
    std::fs::create_dir(folder(n2, "db"))?;
    std::fs::create_dir_all(folder(n1, "db"))?;
    n1.netctl("service update db --detach --constraint-rm node.hostname==n2")?
        .ok()?;
    for line in ["volume move db n3", "node drain n2 --move-volumes"] {
        refuses(n1, line, "the files of db in db on n2 are gone")?;
    }
    // A drain pauses its node before it checks anything.
    n1.netctl("node activate n2")?.ok()?;
    refuses(n1, "volume use db n1", "n1 has no files in db")?;
    n1.netctl("service update db --detach --constraint-add node.hostname==n2")?
        .ok()?;

    n2.script(
        "mkdir $1.new; echo backup >$1.new/rows; mv -T $1.new $1",
        &[&folder(n2, "db")],
    )?;
    prints_on(n1, "db", "n2", "cat /mnt/rows", "backup")
}

fn renamed_volume_holds_the_update(n1: &Host, n2: &Host) -> Result<()> {
    let mount = "service update db --detach --mount-rm /mnt --mount-add type=volume,target=/mnt,source";
    // Only the policy `move` lets an update start empty.
    n1.netctl(&format!("{mount}=second --volumes move"))?.ok()?;
    prints_on(n1, "db", "n2", "ls /mnt", "")?;
    says(n1, "status", "had at /mnt are left behind in db on n2")?;
    status_passes(n1)?;

    in_task(n1, "db.1", "echo row >/mnt/rows")?;
    n1.netctl("service update db --volumes default")?.ok()?;
    std::fs::create_dir_all(folder(n2, "third/no/file"))?;
    n1.netctl(&format!("{mount}=third"))?.ok()?;
    says(n1, "service ps db", "would start without the files in second on n2")?;
    for line in ["volume move second n3", "node drain n2 --move-volumes"] {
        refuses(n1, line, "an update takes second from db")?;
    }
    n1.netctl("node activate n2")?.ok()?;
    ensure!(in_task(n1, "db.1", "cat /mnt/rows")? == "row");

    n2.power_cut()?;
    n2.power_on()?;
    prints_on(n1, "db", "n2", "cat /mnt/rows", "row")?;

    // The files of a twin would end the hold.
    create(n1, "third", "--constraint node.hostname==n2 --detach")?;
    says(
        n1,
        "service ps third",
        "waits for db.1, whose update is to run the same program",
    )?;
    n1.netctl("service rm third")?.ok()?;

    let release = "volume release db /mnt --node n2";
    says(n1, release, &format!("left behind: netctl {release} --source db"))?;
    says(n1, &format!("{release} --source db"), "/mnt: db on n2; none is deleted")?;
    says(n1, "service ps db", &format!("{release} --source second"))?;
    ensure!(in_task(n1, "db.1", "cat /mnt/rows")? == "row");

    says(
        n1,
        &format!("{release} --source second"),
        "/mnt: second on n2; none is deleted",
    )?;
    prints_on(n1, "db", "n2", "ls /mnt", "no")?;
    ensure!(std::fs::exists(folder(n2, "second/rows"))?);
    Ok(())
}

fn files_of_a_sidecar_end_no_hold(n1: &Host, n2: &Host) -> Result<()> {
    in_task(n1, "db.1", "echo row >/mnt/rows")?;
    n1.netctl(
        "service create sidecar --network app --stop-grace-period 1s --constraint node.hostname==n2 \
         --mount type=volume,source=fourth,target=/mnt -- sleep 99999",
    )?
    .ok()?;
    in_task(n1, "sidecar.1", "echo line >/mnt/log")?;
    n1.netctl("service rm sidecar")?.ok()?;

    n1.netctl("service update db --detach --mount-rm /mnt --mount-add type=volume,target=/mnt,source=fourth")?
        .ok()?;
    says(
        n1,
        "service ps db",
        "in a directory of sidecar, maybe without the files in third on n2",
    )?;
    n2.power_cut()?;
    n2.power_on()?;
    prints_on(n1, "db", "n2", "cat /mnt/rows", "row")?;

    // Only the held task still has that volume.
    says(
        n1,
        "node drain n2 --detach",
        "warning: db will keep running on n2, which has its volume third; to let the drain stop it",
    )?;
    refuses(n1, "volume rm third --node n2", "db has its data in the volume third")?;
    n1.netctl("node activate n2")?.ok()?;
    prints_on(n1, "db", "n2", "cat /mnt/rows", "row")
}

/// The update of `db` is held.
fn held_task_follows_its_service_to_another_network(n1: &Host) -> Result<()> {
    n1.netctl("network create back --subnet 10.91.0.0/16")?.ok()?;
    n1.netctl("service update db --detach --network back")?.ok()?;
    let rows_and_subnet = "echo $(cat /mnt/rows) $(ip -o -4 address | grep -c ' 10[.]91[.]')";
    prints_on(n1, "db", "n2", rows_and_subnet, "row 1")?;
    says(n1, "service ps db", "in a directory of sidecar")?;

    // The restart by which the task returns to its network is no failure of that update.
    let mount = "--mount-rm /mnt --mount-add type=volume,target=/mnt,source";
    n1.netctl(&format!(
        "service update db --update-monitor 3s --network app {mount}=third"
    ))?
    .ok()?;
    prints_on(n1, "db", "n2", rows_and_subnet, "row 0")?;

    n1.netctl(&format!("service update db --detach {mount}=fourth"))?.ok()?;
    says(n1, "service ps db", "in a directory of sidecar")?;
    n1.netctl("volume release db /mnt --node n2 --source third")?.ok()?;
    prints_on(n1, "db", "n2", "ls /mnt", "log")
}

fn copied_files_come_before_other_volumes(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    pause_all_but_n2(lab)?;
    create(n1, "books", "")?;
    runs_on(n1, "books", "n2")?;
    n1.netctl("node activate n1 n3")?.ok()?;
    in_task(n1, "books.1", "echo row >/mnt/rows")?;

    let mount = "service update books --detach --mount-rm /mnt --mount-add type=volume,target=/mnt,source";
    std::fs::create_dir_all(folder(lab.host("n3")?, "hollow/no/file"))?;
    n1.netctl(&format!("{mount}=hollow"))?.ok()?;
    says(n1, "service ps books", "would start without the files in books on n2")?;
    prints_on(n1, "books", "n2", "cat /mnt/rows", "row")?;

    n1.netctl(
        "service create copied --network app --stop-grace-period 1s --constraint node.hostname==n3 \
         --mount type=volume,source=copied,target=/mnt -- sleep 99999",
    )?
    .ok()?;
    in_task(n1, "copied.1", "echo line >/mnt/log")?;
    runs_on(n1, "copied", "n3")?;
    n1.netctl(&format!("{mount}=copied"))?.ok()?;
    n1.netctl("service scale books=0")?.ok()?;
    n1.netctl("volume release books /mnt --node n2 --source books")?.ok()?;
    n2.script("cp -a $1 $2", &[&folder(n2, "books"), &folder(n2, "copied")])?;
    n1.netctl("service scale books=1")?.ok()?;
    prints_on(n1, "books", "n2", "cat /mnt/rows", "row")?;
    n1.netctl("service rm books copied")?.ok().map(drop)
}

fn running_twin_holds_the_update(n1: &Host) -> Result<()> {
    for name in ["live", "trial"] {
        create(n1, name, "--constraint node.hostname==n3")?;
        runs_on(n1, name, "n3")?;
        in_task(n1, &format!("{name}.1"), &format!("echo {name} >/mnt/rows"))?;
    }

    n1.netctl("service update live --detach --mount-rm /mnt --mount-add type=volume,target=/mnt,source=trial")?
        .ok()?;
    says(
        n1,
        "service ps live",
        "if the other is obsolete, run `netctl service rm trial`",
    )?;
    ensure!(in_task(n1, "live.1", "cat /mnt/rows")? == "live");

    n1.netctl("service rm trial")?.ok()?;
    prints_on(n1, "live", "n3", "cat /mnt/rows", "trial")?;
    n1.netctl("service rm live")?.ok().map(drop)
}

fn successor_outwaits_a_creation_by_hand(n1: &Host) -> Result<()> {
    let flags = "--label com.docker.stack.namespace=shop --constraint node.hostname==n3";
    let wait = "would start without the files in old on n3";
    create(n1, "old", flags)?;
    in_task(n1, "old.1", "echo row >/mnt/rows")?;
    runs_on(n1, "old", "n3")?;
    n1.netctl("service rm old")?.ok()?;
    create(n1, "new", &format!("{flags} --detach"))?;
    says(n1, "service ps new", wait)?;

    create(n1, "old", flags)?;
    ensure!(tests::managers::fresh(n1, "/v1/services/old")?.contains(model::handover::ANNOTATION));
    prints_on(n1, "old", "n3", "cat /mnt/rows", "row")?;
    says(
        n1,
        "service ps new",
        &format!("{wait}; to keep old: netctl service rm new;"),
    )?;
    n1.netctl("service rm new old")?.ok().map(drop)
}

fn demotion_leaves_the_replica(n1: &Host) -> Result<()> {
    n1.netctl("node promote n2")?.ok()?;
    n1.netctl("node pause n1")?.ok()?;
    create(n1, "board", "--volumes move --constraint node.role==manager")?;
    runs_on(n1, "board", "n2")?;
    in_task(n1, "board.1", "echo row >/mnt/rows")?;

    n1.netctl("node activate n1")?.ok()?;
    n1.netctl("node demote n2")?.ok()?;
    status_passes(n1)?;
    prints_on(n1, "board", "n2", "cat /mnt/rows", "row")
}
