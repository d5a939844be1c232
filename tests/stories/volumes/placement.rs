//! A node with data fails and returns.

use anyhow::{Result, bail, ensure};
use lab::{Host, Lab};
use tests::containers::in_task;

use super::scene::{create, folder, refuses, runs_on, says, status_passes};

pub(super) fn story(lab: &Lab) -> Result<()> {
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    tests::create_app_network(n1)?;
    n1.netctl("cluster update node-grace=1s")?.ok()?;
    for name in ["stays", "moves"] {
        n2.script("mkdir -p $1; echo row >$1/rows", &[&folder(n2, name)])?;
    }
    create(n1, "stays", "--detach")?;
    says(n1, "service ps stays", "only the confined worker n2 says")?;
    n1.netctl("volume use stays n2")?.ok()?;
    lab.trust_workers()?;
    create(
        n1,
        "moves",
        "--volumes move --constraint node.role==worker --update-order start-first --update-monitor 100ms",
    )?;
    runs_on(n1, "stays", "n2")?;
    runs_on(n1, "moves", "n2")?;
    n1.netctl("service update moves --env-add A=1")?.ok()?;
    ensure!(
        !std::fs::exists(folder(n3, "moves"))?,
        "the additional task had an empty volume"
    );

    n2.power_cut()?;
    runs_on(n1, "moves", "n3")?;
    says(
        n1,
        "service ps stays",
        "waits for n2, which has its volume stays and is down",
    )?;
    says(n1, "volume ls", "unreachable")?;
    dead_node_is_one_problem(n1)?;
    hint_admits_a_new_volume(n1)?;
    n2.power_on()?;
    runs_on(n1, "stays", "n2")?;
    for line in ["status", "service ps moves"] {
        says(n1, line, "note: moves.1 has left its volume moves behind on n2")?;
    }
    status_passes(n1)?;
    n1.netctl("cluster update volumes=move")?.ok()?;
    n1.netctl("service update moves --volumes default --detach")?.ok()?;
    says(n1, "status", "problems moves: moves.1 has left its volume")?;
    ensure!(!n1.netctl("status")?.success());
    n1.netctl("service update moves --volumes move --detach")?.ok()?;
    n1.netctl("cluster update volumes=stay")?.ok()?;

    n1.netctl("volume use moves n2")?.ok()?;
    ensure!(in_task(n1, "moves.1", "cat /mnt/rows")? == "row");
    refuses(n1, "volume rm moves", "which copy")?;
    refuses(n1, "volume rm moves --node n2", "has its data in the volume")?;
    n1.netctl("volume rm moves --node n3")?.ok()?;
    n1.netctl("service rm stays")?.ok()?;
    create(n1, "stays", "")?;
    ensure!(in_task(n1, "stays.1", "cat /mnt/rows")? == "row");

    n1.netctl("service scale stays=0")?.ok()?;
    refuses(n1, "volume rm stays --node n2", "has its data in the volume")?;
    std::fs::remove_dir_all(folder(n2, "stays"))?;
    refuses(n1, "service scale stays=1", "on n2 has been deleted")?;
    n1.netctl("volume rm stays --node n2 --forget")?.ok()?;
    n1.netctl("service scale stays=1")?.ok()?;
    n1.netctl("status")?.ok()?;

    super::rules::steps(lab)
}

/// The waiting service stands beneath n2, and the command that gives its data up takes `-o wide`.
fn dead_node_is_one_problem(n1: &Host) -> Result<()> {
    says(n1, "status", "problems n2 is down hint: start n2")?;
    says(
        n1,
        "status",
        "- stays.1 waits for n2, which has its volume stays and is down",
    )?;
    let screen = n1.netctl("status")?;
    ensure!(screen.code == 5 && !screen.stdout.contains("volume rm"), "{screen:?}");
    says(n1, "status -o wide", "netctl volume rm stays --node n2 --forget")
}

/// Follows the hint of the refusal while n2 is dead. The caller then sees that n2 still gets its replica back.
fn hint_admits_a_new_volume(n1: &Host) -> Result<()> {
    let hotfix = "service create hotfix --network app --stop-grace-period 1s \
                  --mount type=volume,source=hotfix,target=/mnt -- sleep 86400";
    let refusal = n1.netctl(hotfix)?;
    ensure!(
        !refusal.success() && refusal.stderr.contains("n2 may have the volume hotfix"),
        "{refusal:?}"
    );

    let commands = Vec::from_iter(
        refusal
            .stderr
            .split('`')
            .filter_map(|text| text.strip_prefix("netctl ")),
    );
    let [before, after] = commands[..] else {
        bail!("the hint lacks its two commands: {refusal:?}");
    };
    for line in [before, hotfix, after, "service rm hotfix"] {
        n1.netctl(line)?.ok()?;
    }
    Ok(())
}
