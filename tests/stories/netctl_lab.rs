//! `netctl lab` and `netctl support-bundle`. The user's machine is a host of the tests' own lab, so nothing outlives a test.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use tests::{encryption::kernel_has_wireguard, in_lab};

/// Everything on the machine that a lab could leave changed.
fn footprint(machine: &Host) -> anyhow::Result<String> {
    let script =
        "ip -o link; cat /proc/mounts /etc/hosts /proc/sys/kernel/hostname; pidof netd netd-run netctl python3 || true";
    Ok(machine.script(script, &[])?.stdout)
}

fn refused(machine: &Host, line: &str, words: &str) -> anyhow::Result<()> {
    let output = machine.sh(line)?;
    ensure!(
        !output.success() && output.stderr.contains(words),
        "{line}: {}",
        output.all()
    );
    Ok(())
}

fn await_footprint(machine: &Host, before: &str) -> anyhow::Result<()> {
    eventually("the machine to be as before", Duration::from_secs(30), || {
        Ok(footprint(machine)? == before)
    })?;
    Ok(())
}

#[test]
fn the_manual_works_beside_another_lab() {
    in_lab("manual", 1, |lab| {
        let machine = lab.host("n1")?;
        let before = footprint(machine)?;
        // No other program is in the PATH, and the caller's settings are not the lab's.
        let alone =
            "PATH=/nowhere NETD_DATAPATH__MODE=none $(command -v netctl) lab up --name other --nodes 2 --managers 2";
        let said = machine.script(alone, &[])?.stderr;
        let has_opted_out = said.contains("lacks WireGuard, so the lab's cluster has encryption=off");
        ensure!(has_opted_out != kernel_has_wireguard(machine)?, "{said}");
        refused(machine, "netctl lab up --name other", "is up already")?;
        refused(
            machine,
            "netctl lab exec --name other n3 -- true",
            "no running host \"n3\"",
        )?;
        refused(machine, "netctl lab down --name ../other", "invalid value")?;
        ensure!(
            machine
                .run(&["netctl", "lab", "--name=other", "exec", "N2", "sh", "-c", "exit 7"])?
                .code
                == 7
        );
        machine.script(
            "NETCTL_LAB=other netctl lab exec n2 -- sh -c 'kill -9 $(pidof netd)'",
            &[],
        )?;

        let manual = include_str!("../../docs/guides/lab.md").lines();
        let commands: Vec<&str> = manual.filter_map(|line| line.strip_prefix("    ")).collect();
        ensure!(commands.len() >= 8, "{commands:?}");
        for command in commands {
            machine.script(command, &[])?;
        }

        ensure!(machine.netctl("lab ls -q")?.ok()?.stdout == "client\nn1\nn2\n");
        eventually("the killed manager to return", Duration::from_secs(30), || {
            let nodes = machine.netctl("--socket /run/netctl-lab/other/n2/netd/netd.sock cluster members -q")?;
            Ok(nodes.stdout.lines().count() == 2)
        })?;
        machine.netctl("lab down --name other")?.ok()?;
        ensure!(machine.sh("ls /run/netctl-lab")?.stdout.is_empty());
        await_footprint(machine, &before)
    });
}

#[test]
#[ignore = "lane operations"]
fn a_start_that_fails_or_is_killed_leaves_no_process() {
    in_lab("halfway", 1, |lab| {
        let machine = lab.host("n1")?;
        let before = footprint(machine)?;
        let without_netd = "n=$(command -v netctl); unshare -m sh -c \"mount --bind /dev/null $(command -v netd) && PATH=/nowhere $n lab up\"";
        let output = machine.run(&["sh", "-c", without_netd])?;
        ensure!(
            output.code == 1 && output.stderr.contains("cannot start netd"),
            "{}",
            output.all()
        );
        refused(machine, "netctl lab down", "there is no lab")?;

        let mut up = machine.spawn("up", &["netctl", "lab", "up", "--nodes", "9"])?;
        eventually("the first daemon", Duration::from_secs(30), || {
            Ok(machine.sh("pidof netd")?.success())
        })?;
        up.kill();
        await_footprint(machine, &before)?;
        machine.netctl("lab up --nodes 1")?.ok()?;
        ensure!(machine.netctl("lab ls -q")?.ok()?.stdout == "client\nn1\n");
        Ok(())
    });
}

#[test]
fn a_support_bundle_has_no_secret() {
    const PLANT: &str = r#"set -e
        printf planted-secret | netctl secret create key -
        printf planted-config | netctl config create file -
        netctl service create shop --replicas 1 -d --secret key --config file -e PASSWORD=planted-old --label auth=planted-label \
            --health 'cmd:sh -c "echo planted-check; cat /run/secrets/key; false",interval=100ms' \
            -- sh -c 'echo planted-argument; cat /run/secrets/key; sleep 60'
        netctl service create crash -d --secret key -e PASSWORD=planted-old -- sh -c 'cat /run/secrets/key; exit 3'
        netctl service update shop -d --env-add PASSWORD=planted-new
        netctl cluster token manager -q >> /run/netd.log
        echo '# planted-comment' >> /run/netd.toml"#;
    in_lab("bundle", 1, |lab| {
        let machine = lab.host("n1")?;
        machine.netctl("lab up --nodes 1")?.ok()?;
        let on_node = |script: &str| {
            machine
                .run(&["netctl", "lab", "exec", "n1", "--", "sh", "-c", script])?
                .ok()
        };
        on_node(PLANT)?;
        eventually("both services to fail", Duration::from_secs(30), || {
            let events = on_node("netctl events --since 10m --no-follow")?.stdout;
            ensure!(
                events.contains("planted-secret") && events.contains("status 3"),
                "{events}"
            );
            Ok(true)
        })?;
        let check = |file: &str, wanted: &[&str]| {
            let text = on_node(&format!(
                "cd /run && netctl support-bundle {file} && stat -c %A {file} && tar xOf {file}"
            ))?
            .stdout;
            let leaks = |line: &&str| {
                ["planted", "NETD1-", "PRIVATE KEY"]
                    .iter()
                    .any(|secret| line.contains(secret))
            };
            let leaked: Vec<&str> = text.lines().filter(leaks).collect();
            ensure!(leaked.is_empty(), "{leaked:#?}");
            for part in wanted
                .iter()
                .chain(&["-rw-------", "198.18.0.1/24", "[datapath]", "INFO"])
            {
                ensure!(text.contains(part), "{file} lacks {part}:\n{text}");
            }
            Ok(())
        };
        check("up.tgz", &["\"PASSWORD\": \"[hidden]\"", "shop.1"])?;
        ensure!(
            on_node("netctl support-bundle /run/up.tgz").is_err(),
            "it overwrote a file"
        );
        on_node("kill $(pidof netd); while pidof netd; do sleep 0.1; done")?;
        check("down.tgz", &["status.json: error"])
    });
}
