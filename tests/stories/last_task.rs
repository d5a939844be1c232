//! A task that must stop first serves until it is stopped, unless another task can take its clients.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Lab, Process, eventually, traffic::Transfer};
use model::{EndpointState, reasons::TaskReason};
use tests::{SERVICE, create_app_network, in_cluster, inspect_service, load::releases, start_fetch, tasks};

const SOON: Duration = Duration::from_secs(60);

/// Creates the service on n2, so that clients of n1 depend on what n1 knows about its tasks.
fn create(lab: &Lab, flags: &str, before_start: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;

    let line = format!(
        "netctl service create {SERVICE} --network app --publish 80 --constraint node.hostname==n2 --env RELEASE=one \
         --update-monitor 0s {flags} -- sh -c"
    );
    let script = format!("{before_start} exec {} serve --port 80 --task $RELEASE", n1.tool());
    let words: Vec<&str> = line.split_whitespace().chain([script.as_str()]).collect();
    n1.run(&words)?.ok().map(drop)
}

/// Starts downloads that outlast any drain.
fn start_streams(lab: &Lab, count: u32) -> Result<Vec<Process>> {
    let address = lab.host("n1")?.at(80);
    (0..count)
        .map(|index| start_fetch(lab.client()?, &format!("stream-{index}"), &address, 100_000_000, 50_000))
        .collect()
}

/// Starts an update, and waits until `count` tasks have begun to drain.
fn begin_update(n1: &Host, count: usize) -> Result<()> {
    n1.netctl(&format!("service update {SERVICE} --env RELEASE=two --detach"))?
        .ok()?;
    eventually("the drain to begin", SOON, || {
        let tasks = tasks(n1)?;
        let draining = tasks.iter().filter(|task| task.reason == Some(TaskReason::Draining));
        Ok(draining.count() == count)
    })
    .map(drop)
}

fn wait_for_release(lab: &Lab, release: &str) -> Result<()> {
    let address = lab.host("n1")?.at(80);
    eventually(&format!("release {release} to answer"), SOON, || {
        Ok(releases(lab.client()?, &address)? == [release])
    })
    .map(drop)
}

fn count_draining_backends(n1: &Host) -> Result<usize> {
    let backends = inspect_service(n1, SERVICE)?.backends;
    let draining = backends
        .iter()
        .filter(|backend| backend.state == EndpointState::Draining);
    Ok(draining.count())
}

#[test]
fn the_only_task_serves_through_its_drain_and_after_a_signal_that_it_ignores() {
    in_cluster("last-only", 2, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        create(lab, "--drain-timeout 10s --stop-grace 15s", "trap '' TERM;")?;
        let mut streams = start_streams(lab, 1)?;

        begin_update(n1, 1)?;
        tests::all_answered(client, None, &format!("--to {} -n 20", n1.at(80)))?;

        // This download is under way at the end of the drain timeout, and must get time to finish.
        let mut late = start_fetch(client, "late", &n1.at(80), 1_100_000, 100_000)?;
        eventually("the task to turn clients away", SOON, || {
            Ok(count_draining_backends(n1)? == 1)
        })?;
        wait_for_release(lab, "one")?;
        let download: Transfer = late.report(SOON)?;
        ensure!(download.lost() == 0, "{download:?}");

        wait_for_release(lab, "two")?;
        let stream: Transfer = streams[0].report(SOON)?;
        ensure!(
            stream.took_ms > 25_000,
            "it had the drain and the grace period: {stream:?}"
        );
        Ok(())
    });
}

#[test]
fn a_task_with_a_ready_sibling_gets_no_new_connection() {
    in_cluster("last-sibling", 2, |lab| {
        let n1 = lab.host("n1")?;
        create(
            lab,
            "--replicas 2 --lb rr --drain-timeout 1h",
            "RELEASE=$RELEASE-$NETD_SLOT;",
        )?;
        let _streams = start_streams(lab, 4)?;

        begin_update(n1, 1)?;
        wait_for_release(lab, "one-2")?;
        ensure!(count_draining_backends(n1)? == 1);

        // The sibling goes away, so the draining task is needed again.
        n1.netctl(&format!("service scale {SERVICE}=1 --detach"))?.ok()?;
        wait_for_release(lab, "one-1")
    });
}

#[test]
fn of_tasks_that_stop_together_one_serves_on() {
    in_cluster("last-all", 2, |lab| {
        let n1 = lab.host("n1")?;
        create(
            lab,
            "--replicas 2 --lb rr --drain-timeout 1h --update-parallelism 0",
            "",
        )?;
        let streams = start_streams(lab, 4)?;

        begin_update(n1, 2)?;
        wait_for_release(lab, "one")?;
        tests::all_answered(lab.client()?, None, &format!("--to {} -n 20", n1.at(80)))?;

        drop(streams);
        wait_for_release(lab, "two")
    });
}
