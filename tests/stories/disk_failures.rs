//! The disk of a manager's log: full, and failing.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{DaemonOptions, Host, Options, eventually, until};
use model::intent::RolloutState;
use tests::encryption::{kernel_has_wireguard, provide_wireguard};
use tests::managers::{SETTLED, http, http_within};
use tests::{in_lab, in_lab_with, inspect_service, status, tasks_of};

#[test]
fn a_full_disk_is_told_and_recovers_and_a_failing_one_ends_the_daemon() {
    in_lab("disks", 1, |lab| {
        let n1 = lab.host("n1")?;
        let raft = n1.folder().join("state/raft").display().to_string();
        std::fs::create_dir_all(&raft)?;
        // Room for one segment of the log, not for two.
        n1.sh(&format!("mount -t tmpfs -o size=24m none {raft}"))?.ok()?;
        n1.start_netd()?;
        n1.init_cluster()?;
        eventually("a warning before any write fails", SETTLED, || {
            let screen = n1.netctl("status")?.ok()?.stdout;
            Ok(screen.contains(&format!("warning: n1: the disk of {raft} is full")))
        })?;
        n1.netctl("network create kept")?.ok()?;
        n1.start_runner()?;
        n1.netctl("network create small --subnet 10.81.0.0/29")?.ok()?;
        n1.attach("single", "small", None)?;
        // The switch waits for wireguard-go, unless the kernel has WireGuard.
        n1.netctl("cluster update encryption=on --detach")?.ok()?;
        // A task is healthy once the file $GATE exists. So the update waits at its first task until the disk is full.
        let gate = n1.folder().join("gate");
        let health = r#"cmd:sh -c "test -e $GATE",interval=300ms,start=10m"#;
        n1.script(
            r#"netctl service create web --replicas 2 --env GATE=/ --health "$1" -- sleep 1000"#,
            &[health],
        )?;
        n1.netctl(&format!(
            "service update web --detach --env-add GATE={}",
            gate.display()
        ))?
        .ok()?;
        eventually("the update to start its first task", SETTLED, || {
            let generation = inspect_service(n1, "web")?.service.generation;
            let tasks = tasks_of(n1, "web")?;
            Ok(tasks
                .iter()
                .any(|task| task.generation == generation && task.pid.is_some()))
        })?;
        let change = || -> anyhow::Result<(RolloutState, String)> {
            let web = inspect_service(n1, "web")?;
            let rollout = web.service.rollout.context("no change is under way")?;
            Ok((rollout.state, web.stuck.unwrap_or_default()))
        };

        // 1. A full disk: writes are refused with the reason, and reads still work.
        let at = n1.socket();
        let full = fill(&at)?;
        ensure!(full.contains("disk") && full.contains("full"), "{full}");
        let (seen, _) = until("status to say so", SETTLED, || {
            let seen = status(n1)?;
            let told = |p: &String| p.contains("disk of the managers' log is full");
            ensure!(seen.problems.iter().any(told), "{:?}", seen.problems);
            Ok(Some(seen))
        })?;
        ensure!(seen.networks.iter().any(|n| n.name.as_str() == "kept"), "reads go on");
        let members = n1.netctl("cluster members")?.ok()?;
        ensure!(members.stderr.contains("full"), "{}", members.stderr);
        // The first task becomes healthy, but the next step cannot be written. The stalled update must report why.
        std::fs::write(&gate, "")?;
        eventually("the update to be held up, and said to be", SETTLED * 2, || {
            let (state, why) = change()?;
            ensure!(state == RolloutState::Updating, "{state:?}");
            Ok(why.contains("the update is held up") && why.contains("full"))
        })?;
        let listed = n1.netctl("service ls")?.ok()?.stdout;
        ensure!(listed.contains("the update is held up"), "{listed}");
        background_steps_fail_visibly(n1)?;
        // Writes resume once there is room, without a restart.
        n1.sh(&format!("mount -o remount,size=200m {raft}"))?.ok()?;
        eventually("changes to be taken again", SETTLED, || {
            Ok(n1.netctl("network create after --detach")?.success())
        })?;
        eventually("status to be clean", SETTLED, || {
            Ok(!status(n1)?.problems.iter().any(|p| p.contains("full")))
        })?;
        eventually("the update to go on to its end", SETTLED * 2, || {
            Ok(change()? == (RolloutState::Completed, String::new()))
        })?;

        // 2. A sync fails: nothing is acknowledged, and the daemon ends at once.
        let pid = n1.netd_pid()?;
        let mut strace = Command::new("strace")
            .args(["-f", "-q", "-p", &pid.to_string(), "-e", "trace=fdatasync"])
            .args(["-e", "inject=fdatasync:error=EIO", "-o", "/dev/null"])
            .stdin(Stdio::null())
            .spawn()
            .context("strace")?;
        traced(pid)?;
        let answer = http(&at, "PUT", "/v1/services/lost", None, "{}");
        ensure!(!matches!(&answer, Ok((200, _))), "acknowledged: {answer:?}");
        let took = eventually("the daemon to end", Duration::from_secs(10), || {
            Ok(!PathBuf::from(format!("/proc/{pid}/exe")).exists())
        })?;
        eprintln!("a sync failed: netd ended after {took:.2?}");
        let _ = strace.wait();
        ensure!(n1.netd_log()?.contains("the log cannot be written"), "it says why");
        n1.kill_netd()?;
        n1.start_netd()?;
        let seen = status(n1)?;
        ensure!(
            seen.networks.iter().any(|n| n.name.as_str() == "after"),
            "what was acknowledged is there"
        );
        Ok(())
    });
}

/// Runs `steps` on a manager with the endpoint `box`, after its state directory has filled. They get a way to make room.
fn with_full_state(steps: impl FnOnce(&Host, &dyn Fn() -> anyhow::Result<()>) -> anyhow::Result<()>) {
    in_lab("full-state", 1, |lab| {
        let n1 = lab.host("n1")?;
        let state = n1.folder().join("state").display().to_string();
        n1.script("mkdir -p $1; mount -t tmpfs -o size=24m,mode=700 none $1", &[&state])?;
        n1.start_netd()?;
        n1.init_cluster()?;
        n1.netctl("network create app")?.ok()?;
        ensure!(call_endpoint(n1, "PUT", r#"{"network":"app"}"#)? == 200);
        n1.script("! cat /dev/zero >$1/filler", &[&state])?;
        steps(n1, &|| n1.script("rm $1/filler", &[&state]).map(drop))
    });
}

fn call_endpoint(host: &Host, method: &str, body: &str) -> anyhow::Result<u16> {
    Ok(http_within(SETTLED, &host.socket(), method, "/v1/endpoints/box", None, body)?.0)
}

#[test]
fn netd_starts_with_a_full_state_directory_and_saves_its_view_later() {
    with_full_state(|n1, make_room| {
        n1.kill_netd()?;
        n1.start_netd()?;
        n1.netctl("network create meanwhile")?.ok()?;
        let is_told = || Ok(n1.netctl("status")?.all().contains("cannot save the cluster's changes"));
        eventually("the failed write in the status", SETTLED, is_told)?;
        make_room()?;
        eventually("the status to recover", SETTLED, || Ok(!is_told()?))?;
        eventually("the view to be saved", SETTLED, || {
            n1.script(
                "grep -q meanwhile $1/state/intent*.json",
                &[&n1.folder().to_string_lossy()],
            )
            .map(|_| true)
        })
        .map(drop)
    });
}

#[test]
fn a_full_state_directory_allows_a_drain_and_is_not_taken_for_damage() {
    with_full_state(|n1, _| {
        n1.netctl("endpoint drain box")?.ok()?;
        ensure!(n1.netctl("endpoint ls")?.ok()?.stdout.contains("draining"));
        n1.netctl("cluster ca rotate --detach")?.ok()?;
        eventually("the advice to make room", SETTLED, || {
            Ok(n1.netd_log()?.contains("credentials.json: the disk is full"))
        })
        .map(drop)
    });
}

#[test]
fn a_detach_that_a_full_state_directory_refused_can_be_repeated() {
    with_full_state(|n1, make_room| {
        ensure!(call_endpoint(n1, "DELETE", "")? == 500);
        make_room()?;
        ensure!(call_endpoint(n1, "DELETE", "")? == 200);
        let left = tests::attached(n1)?;
        ensure!(left == (Vec::new(), 0), "namespaces and veths: {left:?}");
        Ok(())
    });
}

/// Creates and removes large services until the disk is full, and returns netd's error.
fn fill(at: &Path) -> anyhow::Result<String> {
    let body = format!("{{\"env\":{{\"A\":\"{}\"}}}}", "x".repeat(700_000));
    for _ in 0..60 {
        for (method, body) in [("PUT", body.as_str()), ("DELETE", "")] {
            let (code, said) = http_within(Duration::from_secs(20), at, method, "/v1/services/large", None, body)?;
            if code != 200 {
                return Ok(said);
            }
        }
    }
    anyhow::bail!("the disk never got full")
}

/// Waits until every thread of a process is traced.
fn traced(pid: u32) -> anyhow::Result<()> {
    eventually("strace to be attached", SETTLED, || {
        let mut all = true;
        for task in std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
            let text = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
            all &= text.lines().any(|l| l.starts_with("TracerPid:") && !l.ends_with("\t0"));
        }
        Ok(all)
    })?;
    Ok(())
}

#[test]
fn the_log_has_a_folder_of_its_own() {
    // Without configured addresses, this story can write the [cluster] section itself.
    let options = Options {
        nodes: 1,
        daemon: DaemonOptions {
            no_addresses: true,
            ..DaemonOptions::default()
        },
        ..Options::default()
    };
    in_lab_with("log-dir", options, |lab| {
        let n1 = lab.host("n1")?;
        let (fast, other) = (n1.folder().join("fast"), n1.folder().join("other"));
        let set = |dir: &Path| n1.configure(&format!("[cluster]\nlog_dir = \"{}\"", dir.display()));
        let kept = || -> anyhow::Result<()> {
            let seen = status(n1)?;
            ensure!(seen.networks.iter().any(|n| n.name.as_str() == "kept"), "{seen:?}");
            Ok(())
        };
        set(&fast)?;
        n1.start_netd()?;
        n1.init_cluster()?;
        n1.netctl("network create kept")?.ok()?;
        ensure!(
            holds_log(&fast) && !holds_log(&n1.folder().join("state/raft")),
            "the log is not where it was to be"
        );
        n1.kill_netd()?;
        n1.start_netd()?;
        kept()?;

        // The configured directory has no log. netd must name the old location and not start a new log.
        n1.stop_netd()?;
        set(&other)?;
        let why = match n1.start_netd() {
            Ok(_) => anyhow::bail!("netd began without its log"),
            Err(e) => format!("{e:#}"),
        };
        for part in [
            &fast.display().to_string(),
            &other.display().to_string(),
            "log_dir",
            "move the folder",
        ] {
            ensure!(why.contains(part), "{part} is not in: {why}");
        }
        ensure!(!other.exists(), "nothing was made there");
        // Follow the error's advice.
        std::fs::rename(&fast, &other)?;
        n1.start_netd()?;
        kept()?;
        n1.netctl("network create more")?.ok()?;
        Ok(())
    });
}

fn holds_log(dir: &Path) -> bool {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .into_iter()
        .any(|f| f.file_name().to_string_lossy().starts_with("log-"))
}

fn background_steps_fail_visibly(n1: &Host) -> anyhow::Result<()> {
    let shows = |text: &str| {
        eventually(text, SETTLED * 2, || {
            let problems = status(n1)?.problems;
            ensure!(
                problems.iter().any(|p| p.contains(text) && p.contains("full")),
                "{problems:?}"
            );
            Ok(true)
        })
    };
    n1.netctl("endpoint rm single")?.ok()?;
    if !kernel_has_wireguard(n1)? {
        provide_wireguard(n1)?;
        shows("the switch of encryption waits: the leader cannot advance encryption")?;
    }
    shows("cannot return unused addresses").map(drop)
}
