//! Each field of a container task, set through netctl and seen from inside; and the network of such tasks.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use serde_json::Value;
use tests::containers::{form_docker_cluster, in_task, wait_for_containers};
use tests::managers::fresh;
use tests::{address_kept, in_lab, known, start_resolver, vip_of};

/// Field, flags, a script for inside the task, and its output. The flags are for a shell.
#[rustfmt::skip]
const FIELDS: &[[&str; 4]] = &[
    ["image", "--image $REGISTRY/fields:1", "echo $OF_IMAGE", "fields"],
    ["registry_secret", "--with-registry-auth", "echo $OF_IMAGE", "fields"],
    ["entrypoint", "--entrypoint /bin/ash", "xargs -0 </proc/1/cmdline | grep -o /bin/ash", "/bin/ash"],
    ["env", "-e 'PLACE={{.Service}}@{{.Node}}'", "echo $PLACE", "all@n2"],
    ["env file", "--env-file /run/given/env", "echo $OF_FILE", "two words"],
    ["hostname", "--hostname 'box-{{.Slot}}'", "hostname", "box-1"],
    ["user", "--user app", "id -u; id -g", "1000 1000"],
    ["groups", "--group staff --group 77", "id -G", "1000 50 77"],
    ["workdir", "--workdir /home/app", "readlink /proc/1/cwd", "/home/app"],
    ["limits: CPU", "--limit-cpu 0.5", "cd /sys/fs/cgroup; cat cpu.max || cat cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us", "50000 100000"],
    ["limits: memory", "--limit-memory 64M", "cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes", "67108864"],
    ["limits: pids", "--limit-pids 99", "cd /sys/fs/cgroup; cat pids.max || cat pids/pids.max", "99"],
    ["mounts", "--mount type=bind,src=/run/given,dst=/given", "cat /given/host", "n2"],
    ["mounts: read-only", "--mount type=bind,src=/run/given,dst=/ro,readonly", "touch /ro/x 2>&1 | grep -o Read-only", "Read-only"],
    ["mounts: volume", "--mount type=volume,src=kept,dst=/kept", "grep ' /kept ' /proc/1/mountinfo | grep -o volumes/kept", "volumes/kept"],
    ["mounts: tmpfs", "--mount type=tmpfs,dst=/scratch,tmpfs-size=2M,tmpfs-mode=1770", "stat -c %a /scratch; grep /scratch /proc/mounts | grep -o 'size=[0-9k]*'", "1770 size=2048k"],
    ["read_only", "--read-only", "touch /tmp/x 2>&1 | grep -o Read-only", "Read-only"],
    ["cap_add", "--cap-add NET_ADMIN", "echo $((0x$(grep CapBnd /proc/1/status | cut -f2) >> 12 & 1))", "1"],
    ["cap_drop", "--cap-drop CHOWN", "echo $((0x$(grep CapBnd /proc/1/status | cut -f2) & 1))", "0"],
    ["no_new_privileges", "--no-new-privileges", "grep NoNewPrivs /proc/1/status", "NoNewPrivs: 1"],
    ["ulimits", "--ulimit nofile=500:600", "grep 'open files' /proc/1/limits", "Max open files 500 600 files"],
    ["sysctls", "--sysctl kernel.msgmax=4321", "sysctl -n kernel.msgmax", "4321"],
    ["sysctls: network", "--sysctl net.core.somaxconn=77", "sysctl -n net.core.somaxconn", "77"],
    ["sysctls: device", "--sysctl net.ipv4.conf.eth0.log_martians=1", "sysctl -n net.ipv4.conf.eth0.log_martians", "1"],
    ["init", "--init", "cat /proc/1/comm", "docker-init"],
    ["tty", "--tty", "readlink /proc/1/fd/1", "/dev/pts/0"],
    ["hosts", "--host old:192.0.2.9 --host old:2001:db8::9", "grep -w old /etc/hosts | sort", "192.0.2.9 old 2001:db8::9 old"],
    ["dns", "--dns $RESOLVER", "nslookup -type=a www.example.org | grep -o '192.0.2.*'", "192.0.2.77"],
    ["dns_search", "--dns-search corp.example", "grep ^search /etc/resolv.conf", "search corp.example"],
    ["dns_options", "--dns-option attempts:4", "grep ^options /etc/resolv.conf | grep -o attempts:.", "attempts:4"],
    ["secrets", "--secret source=key,uid=1000,gid=50,mode=0440", "cd /run/secrets; cat key; stat -c '%u:%g %a' key; stat -fc %T key", "sesame 1000:50 440 tmpfs"],
    ["configs", "--config source=site,target=/etc/site.conf", "cat /etc/site.conf", "colour=blue"],
    ["oom_score_adj", "--oom-score-adj 321", "cat /proc/1/oom_score_adj", "321"],
    ["mounts: executable", "--mount type=tmpfs,dst=/tools,tmpfs-exec", "cp /bin/echo /tools && /tools/echo runs", "runs"],
    ["health", "--health 'cmd:touch /given/checked,interval=1s'", "stat -c %U /given/checked", "app"],
];

/// Like [`FIELDS`], with scripts for the task's host. They run after the task has stopped.
#[rustfmt::skip]
const FIELDS_ON_HOST: &[[&str; 4]] = &[
    ["container_labels", "--container-label tier=front", "docker events --since 1 --until 0s -f event=start --format '{{index .Actor.Attributes \"tier\"}}'", "front"],
    ["stop_signal", "--stop-signal SIGUSR1", "cat /run/given/signal", "USR1"],
    ["stop grace", "--stop-grace 2s", "cat /run/given/survived", "0.5s"],
];

/// Like [`FIELDS`], with templates for `docker inspect`.
#[rustfmt::skip]
const FIELDS_IN_DOCKER: &[[&str; 4]] = &[
    ["log_driver", "--log-driver local", "{{.HostConfig.LogConfig.Type}}", "local"],
    ["log_options", "--log-opt max-size=3m", "{{.HostConfig.LogConfig.Config}}", "map[max-size:3m]"],
    ["open_stdin", "--open-stdin", "{{.Config.OpenStdin}}", "true"],
    ["security_options", "--security-opt label=disable", "{{index .HostConfig.SecurityOpt 0}}", "label=disable"],
];

fn rows() -> impl Iterator<Item = &'static [&'static str; 4]> {
    FIELDS.iter().chain(FIELDS_ON_HOST).chain(FIELDS_IN_DOCKER)
}

/// Survives its stop signal, and records for how long.
const COMMAND: &str =
    "trap 'cd /given; echo USR1 >signal; sleep 0.5; echo 0.5s >survived; sleep 7; echo 7s >survived' USR1
    echo started; httpd -f -p 8080 & wait";

const PREPARE_HOST: &str =
    "mkdir -m 777 /run/given; hostname >/run/given/host; echo 'OF_FILE=two words' >/run/given/env";
const SOON: Duration = Duration::from_secs(30);

#[test]
fn each_field_is_seen_from_inside() {
    in_lab("fields", 3, |lab| {
        form_docker_cluster(lab, false)?;
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        every_field_has_a_row(n1)?;
        create_plain(lab)?;
        create_with_all_fields(lab)?;
        n3.ask_for_operate()?;

        let mut wrong = Vec::new();
        let (set, unset) = (read_fields(n3, "all.1")?, read_fields(n3, "plain.1")?);
        for ((row, seen), default) in FIELDS.iter().zip(set).zip(unset) {
            wrong.extend(compare(row, &seen));
            ensure!(default != row[3], "{}: a task without the flag shows the same", row[0]);
        }
        eventually("the task's output", SOON, || {
            Ok(n3.netctl("service logs all")?.ok()?.stdout.contains("started"))
        })?;
        for row in FIELDS_IN_DOCKER {
            let script = format!("docker inspect -f '{}' $(docker ps -qf name=all.1.)", row[2]);
            wrong.extend(compare(row, n2.run(&["sh", "-c", &script])?.all().trim()));
        }
        n1.netctl("service rm all")?.ok()?;
        wait_for_containers(lab, 3)?;
        for row in FIELDS_ON_HOST {
            wrong.extend(compare(row, n2.run(&["sh", "-c", row[2]])?.all().trim()));
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        traffic_flows(lab)
    });
}

fn every_field_has_a_row(host: &Host) -> anyhow::Result<()> {
    let description: Value = serde_json::from_str(&fresh(host, "/v1/openapi.json")?)?;
    let fields = description["components"]["schemas"]["RunSpec"]["properties"].as_object();
    for field in fields.context("the API describes no RunSpec")?.keys() {
        // `--no-healthcheck` contradicts `--health`, so `create_plain` has it. docker_api_tasks.rs has `--host-network`.
        let covered = matches!(field.as_str(), "no_healthcheck" | "host_network") || rows().any(|row| row[0] == field);
        ensure!(covered, "the table has no row for {field}");
    }
    Ok(())
}

/// A task on each node, from an image whose own health check always fails.
fn create_plain(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.nodes() {
        node.import_image(
            "sick:1",
            &[],
            &["HEALTHCHECK --interval=1s CMD false", r#"CMD ["lab-tool", "serve"]"#],
        )?;
    }
    let flags = "--network app --replicas 3 -p 80 -p 80/udp --image sick:1 --no-healthcheck";
    lab.host("n1")?.netctl(&format!("service create plain {flags}"))?.ok()?;
    known(lab, "plain", 3)?;
    print_row("no_healthcheck", "--no-healthcheck", "ready despite the image's check");
    Ok(())
}

fn create_with_all_fields(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    start_resolver(lab)?;
    client.serve(
        "names",
        &["lab-tool", "names", "--listen", &client.at(53), "--v4", "192.0.2.77"],
    )?;
    for node in lab.nodes() {
        node.script(PREPARE_HOST, &[])?;
    }
    let registry = client.start_registry()?;
    n1.import_image(&format!("{registry}/fields:1"), &[], &["ENV OF_IMAGE=fields"])?;
    n1.docker_login(&registry)?;
    let flags: Vec<&str> = rows().map(|row| row[1]).collect();
    let script = format!(
        "REGISTRY=$1 RESOLVER=$2
        docker push $REGISTRY/fields:1
        echo sesame | netctl secret create key -
        echo colour=blue | netctl config create site -
        netctl service create all --network app --constraint node.hostname==n2 {} -- -c \"$3\"",
        flags.join(" ")
    );
    n1.script(&script, &[&registry, &client.v4().to_string(), COMMAND])?;
    known(lab, "all", 1)
}

/// Runs the scripts of [`FIELDS`] in one `netctl exec`.
fn read_fields(host: &Host, task: &str) -> anyhow::Result<Vec<String>> {
    let scripts: Vec<String> = FIELDS.iter().map(|row| format!("echo = $({})", row[2])).collect();
    let output = in_task(host, task, &scripts.join("\n"))?;
    ensure!(output.lines().count() == FIELDS.len(), "{task} printed {output}");
    Ok(output
        .lines()
        .map(|line| line.trim_start_matches(['=', ' ']).to_owned())
        .collect())
}

/// Prints the row, and returns a complaint if `seen` is wrong.
fn compare([field, flags, _, expected]: &[&str; 4], seen: &str) -> Option<String> {
    print_row(field, flags, seen);
    (seen != *expected).then(|| format!("{field}: expected {expected:?}, saw {seen:?}"))
}

fn print_row(field: &str, flags: &str, seen: &str) {
    println!("{field:18} {flags:62} {seen}");
}

/// TCP and UDP over IPv4 and IPv6: into the published port, between tasks, and out of the cluster.
fn traffic_flows(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let outside = lab.client()?;
    outside.serve("outside", &["lab-tool", "serve"])?;
    let vip = vip_of(n1, "plain")?;
    let targets = [
        ("plain".to_owned(), 3),
        (vip.v4.to_string(), 3),
        (format!("[{}]", vip.v6.context("the service has no IPv6 address")?), 3),
        (outside.v4().to_string(), 1),
        (format!("[{}]", outside.v6()), 1),
    ];
    for protocol in ["", "--udp"] {
        for to in [n1.at(80), n1.at_v6(80)] {
            let seen = address_kept(outside, None, &format!("--to {to} -n 60 {protocol}"))?;
            ensure!(seen.answered.len() == 3, "{to} {protocol}: {seen}");
        }
        for (to, servers) in &targets {
            let report = in_task(
                n1,
                "plain.2",
                &format!("lab-tool tally --to '{to}:80' -n 60 {protocol}"),
            )?;
            let seen: lab::traffic::Tally = serde_json::from_str(&report)?;
            ensure!(
                seen.ok() == 60 && seen.answered.len() == *servers,
                "{to} {protocol}: {seen}"
            );
        }
    }
    Ok(())
}
