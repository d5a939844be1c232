//! Containers with bad input, and with an engine, a registry or a disk that fails.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Engine, Host, REGISTRY_PASSWORD, REGISTRY_USER, eventually, until};
use model::api::{TaskState, TaskView};
use tests::containers::{container_ids, form_docker_cluster, wait_for_containers};
use tests::{all_answered, in_lab, inspect_service, known, no_problems, status, tasks_of};

use crate::cut_off::{create_writer, writer, writes};

const SOON: Duration = Duration::from_secs(60);
/// Prints 1, 2, 3 and so on, to stdout and stderr in turn.
const COUNT: &str = "i=0; while :; do echo $NETD_TASK $PATH line $((i+=1)); echo line $((i+=1)) >&2; sleep 0.05; done";

fn shell(host: &Host, line: &str) -> anyhow::Result<String> {
    Ok(host.script(line, &[])?.stdout)
}

fn netctl(host: &Host, line: &str) -> anyhow::Result<String> {
    shell(host, &format!("netctl {line}"))
}

fn refused(host: &Host, flags: &str, why: &str) -> anyhow::Result<()> {
    let output = host.netctl(&format!("service create bad -d {flags}"))?;
    ensure!(output.code == 2 && output.stderr.contains(why), "{output:?}");
    ensure!(inspect_service(host, "bad").is_err(), "{flags} left a service");
    Ok(())
}

fn task_where(host: &Host, service: &str, fits: impl Fn(&TaskView) -> bool) -> anyhow::Result<TaskView> {
    let found = until(&format!("a task of {service}"), SOON, || {
        let tasks = tasks_of(host, service)?;
        let found = tasks.iter().find(|task| fits(task)).cloned();
        found.with_context(|| format!("{tasks:?}")).map(Some)
    });
    Ok(found?.0)
}

fn task_says(host: &Host, service: &str, text: &str) -> anyhow::Result<()> {
    task_where(host, service, |task| task.message.contains(text))
        .map(drop)
        .with_context(|| format!("expected {text:?}"))
}

fn running_pid(host: &Host, service: &str) -> anyhow::Result<u32> {
    task_where(host, service, |task| task.state == TaskState::Running)?
        .pid
        .context("no pid")
}

fn status_says(host: &Host, text: &str) -> anyhow::Result<()> {
    eventually(
        text,
        SOON,
        || Ok(format!("{:?}", status(host)?.problems).contains(text)),
    )
    .map(drop)
}

/// Waits for further lines of [`COUNT`], and checks that each number is there once.
fn count_goes_on(host: &Host) -> anyhow::Result<()> {
    let numbers = || -> anyhow::Result<Vec<usize>> {
        let log = netctl(host, "service logs count")?;
        Ok(log
            .lines()
            .filter_map(|line| line.split_once("line ")?.1.parse().ok())
            .collect())
    };
    let before = numbers()?.len();
    eventually("an unbroken count", SOON, || {
        let mut all = numbers()?;
        all.sort_unstable();
        ensure!(all.iter().copied().eq(1..=all.len()), "{all:?}");
        Ok(all.len() > before + 10)
    })
    .map(drop)
}

#[test]
fn bad_input_is_refused_and_ends_are_explained() {
    in_lab("bad-images", 2, |lab| {
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;

        // A service waits for Docker and its setup, and leaves the node that never gets them.
        refused(n1, "--image lab:1", "Docker is not installed")?;
        n1.start_docker()?;
        netctl(
            n1,
            "service create web -d --no-resolve-image --image lab:1 --constraint node.hostname==n1 --init -- sleep 999",
        )?;
        task_says(n1, "web", "netd-run setup-docker")?;
        let findings = n1.netctl("doctor")?.all();
        ensure!(findings.contains("Docker lacks netd's runtime"), "{findings}");
        if Engine::of_environment()? == Engine::V28 {
            let astray = n1.sh("netd-run setup-docker --bin-dir /run/astray")?;
            ensure!(!astray.success() && astray.all().contains("PATH lacks"), "{astray:?}");
        }
        shell(n1, "netd-run setup-docker")?;
        known(lab, "web", 1)?;
        netctl(
            n1,
            "service create two -d --replicas 2 --image lab:1 --init -- sleep 999",
        )?;
        known(lab, "two", 2)?;
        no_problems(lab.host("n2")?, SOON)?;
        for list in ["service ls", "service ps two"] {
            ensure!(netctl(n1, list)?.contains("lab:1"), "{list} shows no image");
        }

        refused(n1, "--image lab:1", "has no command")?;
        refused(n1, "--image lab:1 -- nginx", "has no command nginx")?;
        refused(n1, "--image lab:1 --user ap -- true", "has no user ap")?;
        refused(n1, "--image lab:1 --user app:wheel -- true", "has no group wheel")?;
        refused(
            n1,
            "--image lab:1 --mount type=bind,src=/absent,dst=/a -- true",
            "/absent",
        )?;
        refused(n1, &format!("--image {}/absent", n1.at(5000)), "cannot find the image")?;

        shell(n1, "mkdir -p /run/d/sub && mount -t tmpfs tmpfs /run/d/sub")?;
        let ends = [
            (
                "writer",
                "--mount type=bind,src=/run/d,dst=/d,readonly -- touch /d/sub/x",
                "exit status 1",
            ),
            ("three", "-- sh -c 'printf last-words; exit 3'", "exit status 3"),
            (
                "greedy",
                // Docker 20 does not report a kill whose event arrives after that of the container's end.
                "--limit-memory 16M -- sh -c 'sleep 1; (a=a; while :; do a=$a$a; done); sleep 2; exit 137'",
                "out of memory",
            ),
            ("unchecked", "--no-resolve-image -- nginx", "executable file not found"),
            (
                "stuck",
                "--init --health 'cmd:sleep 99,interval=100ms,timeout=500ms,retries=1' -- sleep 999",
                "was killed",
            ),
        ];
        for (name, flags, why) in ends {
            netctl(
                n1,
                &format!("service create {name} -d --image lab:1 --restart-condition none {flags}"),
            )?;
            task_says(n1, name, why)?;
        }
        ensure!(netctl(n1, "service logs three")?.contains("last-words"));

        shell(n1, "docker rm -f $(docker ps -qf label=netd.task=web.1)")?;
        task_where(n1, "web", |task| task.restarts == 1 && task.state == TaskState::Running)?;
        eventually("only the running containers", SOON, || {
            Ok(container_ids(&lab.nodes()[..1])?.len() == 3)
        })
        .map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn health_and_output_outlast_each_daemon() {
    in_lab("outages", 1, |lab| {
        form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        shell(n1, "netd-run setup-docker --live-restore")?;
        let check = "HEALTHCHECK --interval=500ms --retries=1 --start-period=5m CMD test -e /gate/open";
        n1.import_image("web:1", &[], &[check, r#"CMD ["lab-tool", "serve"]"#])?;
        shell(n1, "mkdir /run/gate")?;
        netctl(
            n1,
            "service create web -d --replicas 2 -p 80 --init --image web:1 --mount type=bind,src=/run/gate,dst=/gate",
        )?;
        netctl(
            n1,
            &format!("service create count -d --init --image lab:1 -- sh -c '{COUNT}'"),
        )?;
        task_says(n1, "web", "not healthy yet")?;
        ensure!(inspect_service(n1, "web")?.ready == 0, "ready before its check");
        shell(n1, "touch /run/gate/open")?;
        known(lab, "web", 2)?;
        let counter = running_pid(n1, "count")?;
        wait_for_containers(lab, 3)?;
        let containers = container_ids(lab.nodes())?;

        n1.kill_containerd()?;
        count_goes_on(n1)?;
        n1.start_containerd()?;
        n1.kill_runner()?;
        n1.start_runner()?;
        count_goes_on(n1)?;
        n1.kill_dockerd()?;
        n1.kill_runner()?;
        n1.start_runner()?;
        status_says(n1, "Docker does not answer")?;
        n1.start_docker()?;
        count_goes_on(n1)?;
        no_problems(n1, SOON)?;
        ensure!(container_ids(lab.nodes())? == containers, "{:?}", tasks_of(n1, "web"));

        // Without dockerd a dead container leaves the balancer, and an unwanted one stops.
        n1.kill_dockerd()?;
        shell(n1, &format!("kill -KILL {}", running_pid(n1, "web")?))?;
        known(lab, "web", 1)?;
        netctl(n1, "service rm count")?;
        eventually("count to stop", SOON, || {
            Ok(!n1.run(&["test", "-e", &format!("/proc/{counter}")])?.success())
        })?;
        all_answered(lab.client()?, None, &format!("--to {} -n 50", n1.at(80)))?;
        n1.start_docker()?;
        task_says(n1, "web", "exit status")?;
        known(lab, "web", 2)?;
        wait_for_containers(lab, 2)?;

        // A success during netd-run's absence stays a success, and adopted containers keep their check.
        let wait = "sh -c 'while test -e /gate/open; do sleep 0.1; done'";
        let flags = "--restart-condition on-failure --mount type=bind,src=/run/gate,dst=/gate";
        netctl(n1, &format!("service create once -d --image lab:1 {flags} -- {wait}"))?;
        running_pid(n1, "once")?;
        n1.kill_runner()?;
        shell(
            n1,
            "rm /run/gate/open; docker wait $(docker ps -aqf label=netd.service=once)",
        )?;
        n1.start_runner()?;
        task_where(n1, "once", |task| {
            task.state == TaskState::Complete && task.restarts == 0
        })?;
        task_says(n1, "web", "unhealthy: exit status 1")
    });
}

#[test]
#[ignore = "lane docker"]
fn kills_amid_starts_and_stops_leak_nothing() {
    in_lab("amid", 1, |lab| {
        form_docker_cluster(lab, true)?;
        let n1 = lab.host("n1")?;
        n1.docker("create --name foreign lab:1 true")?.ok()?;
        netctl(
            n1,
            "service create web --replicas 0 --image lab:1 --stop-signal KILL -- sleep 777",
        )?;
        // Docker's first event of a kind comes while its calls for the other tasks are in flight.
        for (replicas, event, victim) in [
            (4, "create", "dockerd"),
            (0, "die", "dockerd"),
            (4, "start", "dockerd"),
            (0, "destroy", "dockerd"),
            (4, "create", "netd-run"),
            (0, "die", "netd-run"),
        ] {
            let now = shell(n1, "date +%s.%N")?;
            let argv = [
                "docker",
                "events",
                "--since",
                now.trim(),
                "-f",
                "label=netd.service=web",
            ];
            let mut events = n1.spawn(&format!("events-{event}-{victim}"), &argv)?;
            netctl(n1, &format!("service scale -d web={replicas}"))?;
            events.line(&format!("container {event}"), SOON)?;
            match victim {
                "dockerd" => n1.kill_dockerd().and_then(|()| n1.start_docker())?,
                _ => n1.kill_runner().and_then(|()| n1.start_runner())?,
            }
            eventually(
                &format!("{replicas} tasks after the kill of {victim} at {event}"),
                SOON,
                || {
                    let ready = inspect_service(n1, "web")?.ready as usize;
                    let found = [
                        ready,
                        n1.run(&["pgrep", "-xf", "sleep 777"])?.stdout.lines().count(),
                        container_ids(lab.nodes())?.len() - 1,
                    ];
                    ensure!(found == [replicas; 3], "ready, processes, containers: {found:?}");
                    Ok(true)
                },
            )?;
        }
        n1.docker("inspect foreign")?.ok()?;
        eventually("no files", SOON, || {
            Ok(shell(n1, "ls /run/netd-run/containers")?.is_empty())
        })
        .map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_silent_registry_and_full_disks_are_named_and_outlasted() {
    in_lab("stalls", 1, |lab| {
        form_docker_cluster(lab, false)?;
        let (n1, server) = (lab.host("n1")?, lab.client()?);
        let registry = server.start_registry()?;
        let image = format!("{registry}/web:1");
        n1.docker_login(&registry)?;
        n1.import_image(&image, &[], &[r#"CMD ["sleep", "999"]"#])?;
        shell(n1, &format!("docker push {image} && docker rmi {image}"))?;
        let helper = r##"cd /usr/local/bin; printf "#!/bin/sh\necho '%s'" "$1" > docker-credential-lab
            chmod +x docker-credential-lab; echo '{"credsStore": "lab"}' > $DOCKER_CONFIG/config.json"##;
        n1.script(
            helper,
            &[&format!(
                r#"{{"Username": "{REGISTRY_USER}", "Secret": "{REGISTRY_PASSWORD}"}}"#
            )],
        )?;
        refused(
            n1,
            &format!("--with-registry-auth --image {registry}/web:2"),
            "manifest unknown",
        )?;

        let pid = shell(server, "pgrep -x docker-registry")?;
        shell(server, &format!("kill -STOP {pid}"))?;
        let create = format!("service create web -d --no-resolve-image --with-registry-auth --image {image}");
        netctl(n1, &create)?;
        task_says(n1, "web", "pulling")?;
        netctl(n1, "service scale -d web=0")?;
        eventually("the pull to be cancelled", Duration::from_secs(8), || {
            Ok(netctl(n1, "endpoint ls -q")?.is_empty())
        })?;

        n1.stop_runner()?;
        shell(n1, "mkdir /run/logs && mount -t tmpfs -o size=1m tmpfs /run/logs")?;
        let _runner = n1.spawn(
            "impatient",
            &["netd-run", "--log-dir", "/run/logs", "--pull-timeout", "5s"],
        )?;
        netctl(n1, "service scale -d web=1")?;
        task_says(n1, "web", "no progress for 5 s")?;
        shell(server, &format!("kill -CONT {pid}"))?;
        running_pid(n1, "web")?;

        shell(
            n1,
            "mount -o remount,size=$(df --output=used /run/docker-data | tail -1 | tr -d ' ')k /run/docker-data",
        )?;
        netctl(n1, &format!("service create count -d --image lab:1 -- sh -c '{COUNT}'"))?;
        task_says(n1, "count", "no space left on device")?;
        shell(n1, "mount -o remount,size=2g /run/docker-data")?;
        running_pid(n1, "count")?;
        wait_for_containers(lab, 2)?;

        shell(n1, "! cat /dev/zero > /run/logs/filler")?;
        status_says(n1, "No space left on device")?;
        shell(n1, "rm /run/logs/filler")?;
        count_goes_on(n1)?;
        no_problems(n1, SOON)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_container_whose_start_docker_forgot_is_ended() {
    in_lab("forgot", 1, |lab| {
        form_docker_cluster(lab, true)?;
        let n1 = lab.host("n1")?;
        n1.kill_runner()?;
        let name = "netd-web.1-00000000";
        n1.docker(&format!(
            "create --name {name} -l netd.runner=/run/netd-run --network none lab:1 sleep 778"
        ))?
        .ok()?;
        // dockerd comes back with its record from before the start.
        let record = "/run/docker-data/containers/*/config.v2.json";
        shell(n1, &format!("cp {record} /run/record && docker start {name}"))?;
        n1.kill_dockerd()?;
        shell(n1, &format!("cp /run/record {record}"))?;
        n1.start_docker()?;
        let runs = || n1.run(&["pgrep", "-xf", "sleep 778"]).map(|found| found.success());
        ensure!(runs()?);
        n1.start_runner()?;
        eventually("no process and no container", SOON, || {
            Ok(!runs()? && container_ids(lab.nodes())?.is_empty())
        })
        .map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_cut_off_container_stops_while_netd_and_dockerd_hang() {
    in_lab("cut-off-docker", 2, |lab| {
        form_docker_cluster(lab, false)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.import_image("writer", &[], &[])?;
        n2.import_image("writer", &[], &[])?;
        let bind = format!("type=bind,source={0},target={0}", lab.folder().join("rows").display());
        create_writer(lab, &format!("--stop-when-cut-off 4s --image writer --mount {bind}"))?;
        n1.netctl("cluster update node-grace=1h daemon-grace=1h")?.ok()?;
        writer(lab, 1)?;
        ensure!(writes(n2)?);

        shell(n2, "kill -STOP $(cat /run/docker.pid)")?;
        n2.pause_netd()?;
        eventually("the container to end", Duration::from_secs(7), || Ok(!writes(n2)?))?;
        shell(n2, "kill -CONT $(cat /run/docker.pid)")?;
        n2.resume_netd()?;
        writer(lab, 2)?;
        task_says(n1, "db", "cut off")
    });
}
