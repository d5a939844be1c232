//! Recovery from a lost majority through one survivor, and from losing all managers through a backup.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use model::intent::Role;
use tests::managers::{SETTLED, all_reached, form, leader, quorum, voters};
use tests::{address_kept, create_web, in_cluster, in_lab, list_nodes, running, status};

/// Breaks what a recovery needs, one thing at a time. The manager could not start again with any of these faults.
fn failed_preparations_stop_nothing(survivor: &Host) -> anyhow::Result<()> {
    for file in ["identity/log.key", "raft/log-0000000000000001", "node.json"] {
        let path = survivor.folder().join("state").join(file);
        let aside = survivor.folder().join("aside");
        std::fs::rename(&path, &aside)?;
        std::fs::write(&path, "damaged")?;
        let refused = survivor.netctl("cluster init --force-new")?;
        std::fs::rename(&aside, &path)?;

        ensure!(refused.code == 1, "{file}: {refused:?}");
        ensure!(voters(survivor)?.len() == 3, "{file}: {refused:?}");
    }
    Ok(())
}

fn a_log_on_a_mount_point_stops_nothing(survivor: &Host) -> anyhow::Result<()> {
    let state = survivor.folder().join("state").display().to_string();
    // A manager that starts again writes `log-dir` anew.
    survivor.script("cd $1; mount --bind raft raft; mv log-dir log-dir.aside", &[&state])?;

    let refused = survivor.netctl("cluster init --force-new")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("is a mount point"),
        "{refused:?}"
    );
    ensure!(
        !survivor.folder().join("state/log-dir").exists(),
        "the manager has restarted"
    );

    survivor.script("cd $1; umount --lazy raft; mv log-dir.aside log-dir", &[&state])?;
    Ok(())
}

/// A directory that is a mount point only under another path passes the rehearsal, and fails once the member has
/// stopped. Follows the error's hint, up to the repetition of the command.
fn a_failed_exchange_of_logs_resumes_the_manager(survivor: &Host) -> anyhow::Result<()> {
    let dir = survivor.folder().join("state/raft").display().to_string();
    survivor.script(
        "cd $1; mkdir view; mount --bind state view; mount --make-private view; mount --bind view/raft view/raft",
        &[&survivor.folder().display().to_string()],
    )?;

    let failed = survivor.netctl("cluster init --force-new")?;
    let hint = format!("stop netd, move the files in {dir} into a new subdirectory, set cluster.log_dir");
    ensure!(failed.code == 1 && failed.stderr.contains(&hint), "{failed:?}");
    ensure!(voters(survivor)?.len() == 3, "the old log is in use");

    survivor.stop_netd()?;
    survivor
        .run(&[
            "sh",
            "-c",
            &format!("cd {dir} && files=$(ls) && mkdir inner && mv $files inner"),
        ])?
        .ok()?;
    survivor.configure(&format!("[cluster]\nlog_dir = \"{dir}/inner\""))?;
    survivor.start_netd()?;
    Ok(())
}

/// Fails the last step of a recovery, the start of the member on its new log, and follows the error's first hint.
fn a_restart_completes_a_recovery_that_could_not_resume(survivor: &Host) -> anyhow::Result<()> {
    let tasks = survivor.processes("lab-tool serve --port 80")?;
    ensure!(!tasks.is_empty(), "no task runs on the survivor");

    // Only a starting manager writes this file.
    let blocked = survivor.folder().join("state/log-dir");
    std::fs::remove_file(&blocked)?;
    std::fs::create_dir(&blocked)?;

    let failed = survivor.netctl("cluster init --force-new")?;
    let first_hint = failed.stderr.lines().find_map(|line| line.strip_prefix("try: "));
    ensure!(
        failed.code == 1 && first_hint == Some("systemctl restart netd"),
        "{failed:?}"
    );
    ensure!(failed.stderr.contains(&blocked.display().to_string()), "{failed:?}");
    ensure!(failed.stderr.contains("the recovery is saved"), "{failed:?}");
    ensure!(survivor.wait_for_netd(SETTLED)?.code == 1);

    std::fs::remove_dir(&blocked)?;
    survivor.start_netd()?;
    all_reached(survivor, 1)?;
    survivor.netctl("network create recovered")?.ok()?;
    let tasks_after = survivor.processes("lab-tool serve --port 80")?;
    ensure!(
        tasks.iter().all(|task| tasks_after.contains(task)),
        "{tasks:?}, {tasks_after:?}"
    );
    Ok(())
}

#[test]
fn a_survivor_goes_on_alone() {
    in_lab("survivor", 4, |lab| {
        form(lab, 3)?;
        let (n1, n2, n3, n4) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?, lab.host("n4")?);
        n1.netctl("network create app --subnet 10.77.0.0/16")?.ok()?;
        create_web(lab, "app", 2)?;
        n1.netctl("service publish 80")?.ok()?;
        for host in [n1, n2, n3] {
            let refused = host.netctl("cluster init --force-new")?;
            ensure!(
                refused.code == 1 && refused.stderr.contains("majority"),
                "a quorum answers: {}",
                refused.stderr
            );
        }
        let known = status(n1)?.revision;

        n2.kill_netd()?;
        n3.kill_netd()?;
        // Writes fail with a recovery hint. Reads work, marked as possibly stale.
        let refused = n1.netctl("service scale web=3")?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("1 of 3") && refused.stderr.contains("--force-new"),
            "{}",
            refused.stderr
        );
        let shown = n1.netctl("network ls")?.ok()?;
        ensure!(
            shown.stdout.contains("app") && shown.stderr.contains("may be old"),
            "{shown:?}"
        );
        ensure!(quorum(n1)?.problem.is_some(), "members say so too");
        ensure!(
            status(n1)?.problems.iter().any(|p| p.contains("1 of 3")),
            "and status: {:?}",
            status(n1)?.problems
        );
        address_kept(lab.client()?, None, &format!("--to {} -n 20", n4.at(80)))?;

        let own = || n1.processes("lab-tool serve --port 80");
        let before = own()?;
        ensure!(!before.is_empty(), "no task runs on n1");
        failed_preparations_stop_nothing(n1)?;
        a_log_on_a_mount_point_stops_nothing(n1)?;
        a_failed_exchange_of_logs_resumes_the_manager(n1)?;
        let said = n1.netctl("cluster init --force-new")?.ok()?;
        ensure!(
            said.stdout.contains("n2 (@2)") && said.stdout.contains("n3 (@3)"),
            "{}",
            said.stdout
        );
        all_reached(n1, 1)?;
        ensure!(own()? == before, "its tasks ran on: {before:?}, {:?}", own()?);
        let now = status(n1)?;
        ensure!(now.revision > known, "later than all that was known: {}", now.revision);
        ensure!(now.networks.iter().any(|n| n.name.as_str() == "app"), "nothing is lost");
        address_kept(lab.client()?, None, &format!("--to {} -n 20", n4.at(80)))?;
        n1.netctl("service scale web=3 --detach")?.ok()?;

        // The abandoned managers return together and become workers, not a second cluster.
        n2.start_netd()?;
        n3.start_netd()?;
        n1.sees_ready(4, SETTLED)?;
        for host in [n2, n3] {
            eventually(&format!("{} to be a worker", host.name()), SETTLED, || {
                let nodes = list_nodes(host)?;
                let managers = nodes.iter().filter(|n| n.role == Role::Manager).count();
                Ok(managers == 1 && host.netctl("cluster token manager")?.stderr.contains("is a worker"))
            })?;
        }
        running(n1, 3)?;
        n1.netctl("node promote n2 n3")?.ok()?;
        ensure!(voters(n1)?.len() == 3, "three again");
        ensure!(leader(lab, n4)?.name() == "n1", "n1 leads");
        n2.netctl("service scale web=4")?.ok()?;

        n2.kill_netd()?;
        n3.kill_netd()?;
        a_restart_completes_a_recovery_that_could_not_resume(n1)
    });
}

#[test]
fn a_backup_brings_a_cluster_back() {
    in_cluster("backup", 4, |lab| {
        let (n1, n2, n4) = (lab.host("n1")?, lab.host("n2")?, lab.host("n4")?);
        n4.netctl("cluster leave")?.ok()?;
        n1.netctl("network create app --subnet 10.77.0.0/16")?.ok()?;
        create_web(lab, "app", 2)?;
        n1.netctl("service publish 80")?.ok()?;
        let (file, key) = (n1.folder().join("cluster.netd"), n1.folder().join("backup.key"));
        let (file, key) = (file.display().to_string(), key.display().to_string());
        std::fs::write(&key, [7; 32])?;
        let refused = n1.netctl(&format!("cluster backup {file}"))?;
        ensure!(
            refused.code == 2 && refused.stderr.contains("--key-file"),
            "{}",
            refused.stderr
        );
        n1.netctl(&format!("cluster backup {file} --key-file {key}"))?.ok()?;
        let again = n1.netctl(&format!("cluster backup {file} --key-file {key}"))?;
        ensure!(again.code == 2, "a backup is never overwritten");
        let octets = std::fs::read(&file)?;
        ensure!(!octets.windows(3).any(|w| w == b"web"), "nothing of it can be read");

        // Restore is refused on this node, with a wrong key, from a damaged file, and while the cluster lives.
        let refused = n1.netctl(&format!("cluster restore {file} --key-file {key}"))?;
        ensure!(refused.stderr.contains("in cluster"), "{}", refused.stderr);
        for host in [n1, n4] {
            let refused = host.netctl(&format!("cluster restore {file} --key-file {file}"))?;
            ensure!(refused.stderr.contains("not the passphrase"), "{}", refused.stderr);
        }
        let mut bad = octets.clone();
        bad[octets.len() / 2] ^= 1;
        std::fs::write(n4.folder().join("bad"), bad)?;
        let refused = n4.netctl(&format!(
            "cluster restore {}/bad --key-file {key}",
            n4.folder().display()
        ))?;
        ensure!(refused.stderr.contains("damaged"), "{}", refused.stderr);
        let refused = n4.netctl(&format!("cluster restore {file} --key-file {key}"))?;
        ensure!(refused.stderr.contains("lives"), "{}", refused.stderr);
        ensure!(status(n4)?.me.is_none(), "nothing is half-made");

        // Writes after the backup are lost, and no node may still show them.
        n1.netctl("network create late")?.ok()?;
        n1.kill_netd()?;
        std::fs::remove_dir_all(n1.folder().join("state"))?;
        n1.start_netd()?;

        // A restore that fails at its last step, the start of the member, can be repeated.
        let hold_port = "import socket, time; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 7946)); print('bound', flush=True); time.sleep(600)";
        let mut holder = n1.spawn("holder", &["python3", "-c", hold_port])?;
        holder.line("bound", SETTLED)?;
        let failed = n1.netctl(&format!(
            "cluster restore {file} --key-file {key} --advertise-addr {}",
            n1.v4()
        ))?;
        ensure!(failed.stderr.contains("7946") && status(n1)?.me.is_none(), "{failed:?}");
        holder.kill();

        let said = n1
            .netctl(&format!(
                "cluster restore {file} --key-file {key} --advertise-addr {}",
                n1.v4()
            ))?
            .ok()?;
        ensure!(said.stdout.contains("only manager"), "{}", said.stdout);
        let now = status(n1)?;
        let names: Vec<&str> = now.networks.iter().map(|n| n.name.as_str()).collect();
        ensure!(names.contains(&"app") && !names.contains(&"late"), "{names:?}");
        // The others come back by themselves, and follow.
        eventually("n2 to follow", SETTLED, || {
            let seen = status(n2)?;
            Ok(seen.revision >= now.revision
                && seen.converged == Some(true)
                && !seen.networks.iter().any(|n| n.name.as_str() == "late"))
        })?;
        n1.netctl("service scale web=3")?.ok()?;
        eventually("three tasks", Duration::from_secs(40), || running(n1, 3).map(|()| true))?;
        address_kept(lab.client()?, None, &format!("--to {} -n 20", n2.at(80)))?;
        Ok(())
    });
}

#[test]
fn a_passphrase_with_a_byte_order_mark_opens_old_and_new_backups() {
    in_cluster("passphrase", 1, |lab| {
        let n1 = lab.host("n1")?;
        let path = |name: &str| n1.folder().join(name).display().to_string();
        std::fs::write(path("marked"), "\u{feff}correct horse")?;
        std::fs::write(path("plain"), "correct horse\n")?;
        std::fs::write(path("wrong"), "\u{feff}another horse")?;

        // A key file is taken byte for byte, as release 0.5 took a passphrase.
        for (backup, flag) in [("old", "--key-file"), ("new", "--passphrase-file")] {
            n1.netctl(&format!("cluster backup {} {flag} {}", path(backup), path("marked")))?
                .ok()?;
        }

        for (backup, passphrase, opens) in [
            ("old", "marked", true),
            ("old", "wrong", false),
            ("new", "marked", true),
            ("new", "plain", true),
        ] {
            let (file, secret) = (path(backup), path(passphrase));
            let answer = n1.netctl(&format!("cluster restore {file} --dry-run --passphrase-file {secret}"))?;
            let is_as_expected = if opens {
                answer.success()
            } else {
                answer.stderr.contains("not the passphrase")
            };
            ensure!(is_as_expected, "{backup} with {passphrase}: {}", answer.all());
        }

        // netd opens a backup before it looks at the node, so these refusals show that the secret was right.
        for backup in ["old", "new"] {
            let (file, secret) = (path(backup), path("marked"));
            let refused = n1.netctl(&format!("cluster restore {file} --passphrase-file {secret}"))?;
            ensure!(refused.stderr.contains("in cluster"), "{backup}: {}", refused.stderr);
        }
        Ok(())
    });
}
