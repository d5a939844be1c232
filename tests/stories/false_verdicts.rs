//! Ten minutes each of hardships that must lead to no verdict.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::Lab;
use tests::{in_cluster, tasks};

use crate::half_alive::{all_is_well, publish_web};

const WATCHED: Duration = Duration::from_secs(600);

/// Repeats `step` with the number of its round.
fn nobody_is_convicted(lab: &Lab, mut step: impl FnMut(usize) -> Result<()>) -> Result<()> {
    let (began, mut rounds) = (Instant::now(), 0);
    while began.elapsed() < WATCHED {
        step(rounds)?;
        rounds += 1;
    }
    for node in lab.nodes() {
        let log = std::fs::read_to_string(node.folder().join("netd.log"))?;
        let verdicts = Vec::from_iter(log.lines().filter(|line| line.contains("a verdict against")));
        ensure!(verdicts.is_empty(), "{}: {verdicts:#?}", node.name());
    }
    println!("no verdict in {rounds} rounds");
    let all = tasks(lab.host("n1")?)?;
    ensure!(all.iter().all(|task| task.desired && task.restarts == 0), "{all:?}");
    all_is_well(lab)
}

fn change_something(lab: &Lab, round: usize) -> Result<()> {
    lab.host("n1")?.netctl(&format!("node label n1 round={round}"))?.ok()?;
    std::thread::sleep(Duration::from_secs(3));
    Ok(())
}

#[test]
#[ignore = "lane ipvs"]
fn under_overload() {
    in_cluster("overload", 3, |lab| {
        publish_web(lab)?;
        for hog in 0..16 * std::thread::available_parallelism()?.get() {
            let node = &lab.nodes()[hog % 3];
            node.keep(node.spawn("hog", &["sh", "-c", "while :; do :; done"])?)?;
        }
        nobody_is_convicted(lab, |round| change_something(lab, round))
    });
}

#[test]
#[ignore = "lane ipvs"]
fn at_150_ms_with_one_percent_loss() {
    in_cluster("lossy", 3, |lab| {
        publish_web(lab)?;
        lab.switch().script(
            "for port in n1 n2 n3; do tc qdisc add dev $port root netem delay 150ms loss 1%; done",
            &[],
        )?;
        nobody_is_convicted(lab, |round| change_something(lab, round))
    });
}

#[test]
#[ignore = "lane ipvs"]
fn while_netd_restarts() {
    in_cluster("restarts", 3, |lab| {
        publish_web(lab)?;
        nobody_is_convicted(lab, |round| {
            let (node, is_upgrade) = (&lab.nodes()[round % 3], round % 4 == 1);
            if round % 2 == 0 {
                node.kill_netd()?;
            } else {
                node.stop_netd()?;
            }
            if is_upgrade {
                node.stop_runner()?;
            }
            std::thread::sleep(Duration::from_secs([0, 2, 5, 9, 14][round % 5]));
            node.start_netd()?;
            if is_upgrade {
                node.start_runner()?;
            }
            all_is_well(lab)
        })
    });
}
