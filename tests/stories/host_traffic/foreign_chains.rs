//! The rules that netd adds to another program's chain admit its tasks, and not the host's own device `nvlan0`.

use anyhow::{Result, ensure};
use lab::{Lab, OUTSIDE_V4, eventually};

use super::peer::{self, LIMIT};

pub(super) fn stay_closed_for_the_uplink(lab: &Lab) -> Result<()> {
    let n2 = lab.host("n2")?;
    let chain = "add chain inet other forward { type filter hook forward priority 0; policy drop; }";
    n2.script(r#"nft add table inet other; nft "$1""#, &[chain])?;
    let mut rules = String::new();
    eventually("netd's accepting rules", LIMIT, || {
        rules = n2.sh("nft list table inet other")?.ok()?.stdout;
        Ok(rules.contains("netd: "))
    })?;
    ensure!(!rules.contains("nv*") && !rules.contains("nvl"), "{rules}");
    peer::call(n2, Some("web"), &format!("tcp any {OUTSIDE_V4} 7000 1")).map(drop)
}
