//! `netctl setup` on hosts with Docker and sshd that run netd already.
//!
//! These hosts have no systemd. The lane `host` tests the installation, netd's Docker socket and a reboot.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use model::{
    api::{ClusterView, DoctorReport, DoctorVerdict},
    intent::Role,
};
use serde_json::json;
use tests::{
    docker_api,
    encryption::{kernel_has_wireguard, provide_wireguard},
    in_lab, list_nodes,
    ssh::allow_ssh,
    start_resolver,
};

use crate::published_ports::refused;

const LIMIT: Duration = Duration::from_secs(60);
const FLOATING_ADDRESS: &str = "198.18.0.84";

/// Runs `netctl setup`, and checks its exit code and its words.
fn setup(host: &Host, arguments: &str, succeeds: bool, texts: &[&str]) -> Result<()> {
    let output = host.netctl(&format!("setup {arguments}"))?;
    let said = output.all();
    println!("$ netctl setup {arguments}\n{said}");
    ensure!(output.success() == succeeds && !said.contains("NETD1-"), "{said}");
    for text in texts {
        ensure!(said.contains(text), "no `{text}` in:\n{said}");
    }
    Ok(())
}

fn settings(manager: &Host) -> Result<BTreeMap<String, String>> {
    let view: ClusterView = manager.netctl("cluster inspect -o json")?.json()?;
    Ok(view.table.into_iter().map(|row| (row.key, row.value)).collect())
}

fn managers(manager: &Host) -> Result<usize> {
    let nodes = list_nodes(manager)?;
    Ok(nodes.iter().filter(|node| node.role == Role::Manager).count())
}

pub(crate) fn has_live_restore(host: &Host) -> Result<bool> {
    Ok(host.docker("info -f {{.LiveRestoreEnabled}}")?.ok()?.stdout.trim() == "true")
}

/// Returns the advice of the check `safety` as `NODE: COMMAND`. Fails if the doctor does.
fn advice(host: &Host) -> Result<Vec<String>> {
    let report: DoctorReport = host.netctl("doctor -o json")?.ok()?.json()?;
    let mut commands = Vec::new();
    for finding in report.findings {
        if finding.check == "safety" && finding.verdict == DoctorVerdict::Warning {
            let lines = finding.fix.lines().filter(|line| model::hint::is_command(line));
            commands.extend(lines.map(|line| format!("{}: {line}", finding.node)));
        }
    }
    Ok(commands)
}

/// Starts everything that the package would, and gives the first host ssh to the others.
fn start_hosts(lab: &Lab) -> Result<()> {
    start_resolver(lab)?;
    lab.start_docker()?;
    for node in lab.nodes() {
        node.use_default_encryption()?;
        node.start_netd()?;
        node.start_runner()?;
    }
    allow_ssh(lab.host("n1")?, lab.nodes())
}

#[test]
fn the_real_sshd_admits_setup_which_grows_a_cluster_and_keeps_later_choices() {
    in_lab("setup", 3, |lab| {
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        start_hosts(lab)?;

        if !kernel_has_wireguard(n1)? {
            println!("step: a host without WireGuard is refused");
            [n1, n2].into_iter().try_for_each(provide_wireguard)?;
            let refusal = ["cannot set up n3,", "--no-encryption", "encrypt = false"];
            setup(n1, "--yes n2 n3", false, &refusal)?;
            provide_wireguard(n3)?;
        }

        println!("step: nothing changes without a yes");
        setup(
            n1,
            "--dry-run n2 n3",
            true,
            &["promote n2 and n3", "doubles the CPU cost"],
        )?;
        setup(n1, "n2 n3", false, &["not confirmed", "try: netctl setup n2 n3 --yes"])?;
        setup(n1, "--yes n2 root@n3:1", false, &["cannot set up root@n3:1"])?;
        ensure!(!n1.netctl("node ls")?.success() && !has_live_restore(n1)? && !has_live_restore(n2)?);

        println!("step: one host, confirmed at a terminal");
        let at_terminal = "echo y | script -qec 'netctl setup --email me@example.com' /dev/null";
        let screen = n1.script(at_terminal, &[])?.stdout;
        println!("{screen}");
        ensure!(screen.contains("[y/N]") && screen.contains("(n1) is a manager, and ready"));
        let first_settings = settings(n1)?;
        for (key, value) in [
            ("worker-access", "read"),
            ("volumes", "stay"),
            ("site-update-order", "start-first"),
            ("nat64", "on"),
            ("encryption", "on"),
            ("acme-email", "me@example.com"),
        ] {
            ensure!(first_settings[key] == value, "{key} is {}", first_settings[key]);
        }

        println!("step: a host fails, and the cluster does not end with two managers");
        let all = format!("--email me@example.com --address {FLOATING_ADDRESS} n1 me@corp.example@n2 root@n3");
        let daemon_json = n3.path_from_outside("/etc/docker/daemon.json");
        let intact = fs::read(&daemon_json)?;
        fs::write(&daemon_json, "{")?;
        let failure = [
            "root@n3: cannot set up Docker",
            "no node was promoted",
            "repeat the command",
        ];
        setup(n1, &format!("--yes {all}"), false, &failure)?;
        ensure!(list_nodes(n1)?.len() == 2 && managers(n1)? == 1);

        fs::write(&daemon_json, intact)?;
        let ready = ["(n2) is a manager, and ready", "(n3) is a manager, and ready"];
        setup(n1, &format!("--yes {all}"), true, &ready)?;
        ensure!(n1.netctl("address ls -q")?.ok()?.stdout.trim() == FLOATING_ADDRESS);
        for node in lab.nodes() {
            ensure!(has_live_restore(node)?, "{} lacks live-restore", node.name());
            node.start_docker_driver()?;
            node.start_docker_api()?;
        }
        ensure!(advice(n1)?.is_empty() && settings(n1)? == first_settings);

        println!("step: the operator chooses otherwise, and repeats the command");
        n1.netctl("cluster update volumes=move acme-email=ops@example.com")?
            .ok()?;
        n1.netctl("node demote n2 n3")?.ok()?;
        n2.configure_docker(json!({"live-restore": false}))?;
        n2.reload_docker()?;
        eventually("live-restore to end", LIMIT, || Ok(!has_live_restore(n2)?))?;
        let chosen = settings(n1)?;

        let nothing = ["Plan for the cluster:\n  nothing to do\n", "keeps its acme-email"];
        setup(n1, &all, true, &nothing)?;
        ensure!(settings(n1)? == chosen && managers(n1)? == 1 && !has_live_restore(n2)?);
        let advice = advice(n1)?;
        let expected = [
            "n1: netctl node promote n2 n3",
            "n2: netd-run setup-docker --live-restore",
        ];
        ensure!(advice == expected, "{advice:#?}");
        Ok(())
    });
}

#[test]
fn a_file_that_declines_encryption_and_live_restore_is_respected() {
    in_lab("setup-declined", 1, |lab| {
        let n1 = lab.host("n1")?;
        start_resolver(lab)?;
        n1.configure_docker(json!({"live-restore": false}))?;
        n1.start_docker()?;
        // The lab's file has `encrypt = false`.
        n1.start_netd()?;
        n1.start_runner()?;

        let config = n1.folder().join("netd.toml").display().to_string();
        let said = n1.script("NETD_CONFIG=$1 netctl setup --yes", &[&config])?.all();
        ensure!(said.contains("live-restore stays off"), "{said}");
        ensure!(settings(n1)?["encryption"] == "off" && !has_live_restore(n1)?);

        let commands = advice(n1)?;
        let expected = [
            "n1: netd-run setup-docker --live-restore",
            "n1: systemctl enable --now netd-docker-driver netd-docker-api",
        ];
        ensure!(commands == expected, "{commands:#?}");
        n1.sh("netd-run setup-docker --live-restore")?.ok()?;
        n1.start_docker_api()?;
        ensure!(advice(n1)?.is_empty());
        Ok(())
    });
}

/// A file that both specifications accept. `PRIVATE` and `PUBLIC` stand for ports.
const STACK: &str = "
version: '3.8'
services:
  db:
    image: listener:1
    entrypoint: httpd -f -p 0.0.0.0:80
    ports: ['127.0.0.1:PRIVATE:80', 'PUBLIC:80']
";

fn wait_for_answer(from: &Host, to: &str) -> Result<()> {
    eventually(to, LIMIT, || {
        Ok(from.sh(&format!("curl -gsm 5 http://{to}/"))?.success())
    })
    .map(drop)
}

#[test]
#[ignore = "lane docker"]
fn the_real_compose_and_stack_files_keep_loopback_ports_from_both_families() {
    in_lab("setup-ports", 2, |lab| {
        let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        start_hosts(lab)?;
        setup(n1, "--yes --no-encryption n2", true, &["(n2) is a worker, and ready"])?;
        for node in lab.nodes() {
            node.import_image("listener:1", &[], &[])?;
        }
        n1.start_docker_driver()?;
        n1.start_docker_api()?;

        let deploy_line = |name: &str, private: u16, public: u16| -> Result<String> {
            let file = lab.folder().join(format!("{name}.yml"));
            let text = STACK.replace("PRIVATE", &private.to_string());
            fs::write(&file, text.replace("PUBLIC", &public.to_string()))?;
            Ok(format!(
                "stack deploy --resolve-image never -c {} {name}",
                file.display()
            ))
        };
        for (spec, flags, private, public) in [("swarm", "", 5001, 8001), ("compose", "--spec compose", 5002, 8002)] {
            // Compose needs a working directory that exists on the host.
            let line = deploy_line(spec, private, public)?;
            n1.script(&format!("cd /; netctl {line} {flags}"), &[])?;
            for node in [n1, n2] {
                wait_for_answer(node, &format!("127.0.0.1:{private}"))?;
                wait_for_answer(client, &node.at_v6(public))?;
                refused(client, &node.at(private))?;
                refused(client, &node.at_v6(private))?;
            }
        }

        // This is what the plan and the manual warn of. The request has no trace of the address.
        let said = docker_api::docker(n1, &deploy_line("docker", 5003, 8003)?)?.ok()?.all();
        ensure!(said.contains("ignoring IP-address"), "{said}");
        wait_for_answer(client, &n1.at(5003))
    });
}
