//! Tests of the shipped systemd unit files.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::{fs, path::Path, process::Command};

fn unit(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../dist/systemd");
    fs::read_to_string(folder.join(name)).unwrap()
}

#[test]
fn a_stopped_netd_run_or_a_killed_task_stops_no_other_task() {
    let text = unit("netd-run.service");
    for line in [
        "KillMode=process",
        "OOMPolicy=continue",
        "Delegate=yes",
        "TasksMax=infinity",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is missing");
    }
    let bound = |l: &str| {
        ["Requires=", "BindsTo=", "PartOf="]
            .iter()
            .any(|key| l.starts_with(key))
    };
    assert!(!text.lines().any(bound), "a restart of netd would restart it");
}

#[test]
fn systemd_finds_no_fault_with_them() {
    let folder = std::env::temp_dir().join(format!("netd-units-{}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    let files = [
        "netd.service",
        "netd-run.service",
        "netd-docker-api.service",
        "netd-docker-api.socket",
        "netd-docker-driver.service",
        "netd-tasks.service",
        "netd-shutdown.service",
    ]
    .map(|name| {
        // The programs need not be installed here.
        let text = unit(name);
        let lines = text.lines().map(|l| match l.strip_prefix("ExecStart=") {
            Some(_) => "ExecStart=/bin/true",
            None => l,
        });
        let file = folder.join(name);
        fs::write(&file, lines.collect::<Vec<_>>().join("\n")).unwrap();
        file
    });
    let checked = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .args(files)
        .output();
    fs::remove_dir_all(&folder).unwrap();
    match checked {
        Ok(out) => {
            let said = String::from_utf8_lossy(&out.stderr);
            // systemd knows that key from version 254 on.
            let is_fault = |line: &str| line.contains("netd") && !line.contains("DelegateSubgroup");
            assert!(out.status.success() && !said.lines().any(is_fault), "{said}");
        }
        Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::NotFound, "{e}"),
    }
}
