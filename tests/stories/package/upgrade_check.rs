//! No way of installing skips a release, or upgrades a running node whose cluster has not finished its last upgrade.

use std::fs;
use std::process::Command;

use anyhow::ensure;

use super::INSTALL;
use super::debian::{on_debian, sh};

const CHECKS: &str = include_str!("../../../dist/check-upgrade.sh");
const FINISH: &str = "netctl cluster upgrade --finish";
const SKIP: &str = "would skip a release";

/// Returns a script that puts a netd of `version` into `prefix`, and a netctl that reports `format`, or fails without one.
pub(super) fn pretend(prefix: &str, version: &str, format: &str) -> String {
    format!(
        r#"printf '#!/bin/sh\necho netd {version}\n' | install -D /dev/stdin {prefix}/bin/netd
        printf '#!/bin/sh\n[ "$*" = "cluster upgrade --quiet" ] && echo {format} | grep .\n' |
            install /dev/stdin {prefix}/bin/netctl"#
    )
}

#[test]
fn the_check_names_the_missing_step() {
    assert!(!CHECKS.contains('%'), "rpm would expand it");
    let folder = format!("{}/upgrade-check-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    for (installed, format, next, refusal) in [
        ("", "", "0.7.0", None),
        ("0.6.2", "0.6", "0.7.0", None),
        ("0.6.2", "", "0.7.0", None),
        ("0.6.2", "0.5", "0.7.0", Some(FINISH)),
        ("0.6.2", "0.3", "0.7.1", Some(FINISH)),
        ("0.5.0", "0.5", "0.7.0", Some(SKIP)),
        ("0.1.0", "", "0.7.0", Some(SKIP)),
        // A node on hold may get a corrected netd, and a downgrade is the operator's matter.
        ("0.7.0", "0.5", "0.7.1", None),
        ("0.8.0", "0.7", "0.7.0", None),
        ("0.9.0", "0.9", "0.10.0", None),
        ("0.10.0", "0.9", "0.11.0", Some(FINISH)),
        ("0.9.0", "0.9", "1.0.0", Some(SKIP)),
    ] {
        let prepare = pretend("\"$1\"", installed, format);
        let script = format!("{prepare}\n{CHECKS}\ncheck_upgrade '{installed}' {next} \"$1\"");
        let done = Command::new("sh")
            .args(["-euc", &script, "sh", &folder])
            .output()
            .unwrap();

        let said = String::from_utf8_lossy(&done.stderr);
        let case = format!("from {installed} in the format {format} to {next}: {said}");
        assert_eq!(done.status.success(), refusal.is_none(), "{case}");
        assert!(refusal.map_or(said.is_empty(), |words| said.contains(words)), "{case}");
    }
    fs::remove_dir_all(folder).unwrap();
}

#[test]
#[ignore = "lane operations"]
fn the_packages_refuse_before_they_replace_anything() {
    on_debian("refusals", 1, |lab| {
        let n1 = lab.host("n1")?;
        sh(n1, "dpkg -i /packages/older.deb")?;
        for install in [INSTALL, "rpm -U --nodeps /packages/netd-*.rpm"] {
            for (version, format, refusal) in [("0.5.0", "0.5", SKIP), ("0.6.0", "0.5", FINISH)] {
                sh(n1, &pretend("/usr", version, format))?;
                let said = sh(n1, &format!("if {install} 2>&1; then exit 1; fi; netd --version"))?;
                ensure!(said.contains(refusal) && said.ends_with(version), "{install}: {said}");
            }
        }

        sh(n1, &pretend("/usr", "0.6.0", "0.6"))?;
        sh(n1, INSTALL).map(drop)
    });
}
