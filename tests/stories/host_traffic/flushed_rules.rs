//! The host's rules after an administrator has flushed them.

use std::time::Duration;

use anyhow::ensure;
use lab::eventually;
use tests::{all_answered, create_web, in_cluster};

#[test]
fn a_locked_manager_restores_flushed_rules() {
    in_cluster("locked-flush", 1, |lab| {
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        n1.netctl("network create app")?.ok()?;
        create_web(lab, "app", 1)?;
        n1.netctl("service publish 80")?.ok()?;
        n1.netctl("cluster update autolock=true")?.ok()?;
        n1.kill_netd()?;
        n1.start_netd()?;
        ensure!(n1.netctl("status")?.stderr.contains("locked"), "not locked");

        // A kernel without nf_tables has netd's rules in iptables-legacy.
        let count_rules = || {
            let listing = n1.script("nft list table inet netd || iptables-legacy-save", &[])?;
            anyhow::Ok(listing.stdout.matches("netd:").count())
        };
        let before = count_rules()?;
        ensure!(before > 0, "n1 has no rules");
        n1.script("nft flush table inet netd || iptables-legacy -t nat -F", &[])?;

        eventually("the rules to be back", Duration::from_secs(60), || {
            Ok(count_rules()? == before)
        })?;
        all_answered(client, None, &format!("--to {} -n 20", n1.at(80))).map(drop)
    });
}
