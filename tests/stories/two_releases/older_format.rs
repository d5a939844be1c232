//! A cluster still has the format of 0.4 when its upgrade from 0.6 begins. Both releases treat its requests alike.

use anyhow::ensure;
use lab::{Host, eventually};
use tests::in_lab;
use tests::managers::{SETTLED, http, leader};

use super::{FEATURE_OF_0_5, UNENCRYPTED, finish, form_with, upgrade};
use crate::egress::is_refused;

const NEED_FORMAT_0_5: [&str; 4] = [
    FEATURE_OF_0_5,
    "service create vpn --network app --gateway",
    "address add 203.0.113.7 --moved-by move-ip --detach",
    "cluster update nat64=on",
];

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn the_features_of_0_5_wait_for_the_end_of_the_upgrade() {
    in_lab("old-format", 2, |lab| {
        form_with(lab, &["n1", "n2"], 2, "--set format=0.4")?;
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        n1.netctl("service create move-ip --mode replicated-job --replicas 0 --detach -- true")?
            .ok()?;

        upgrade(n2)?;
        for (leading, follower) in [("n1", n2), ("n2", n1)] {
            eventually(&format!("{leading} to lead"), SETTLED, || {
                n2.netctl(&format!("cluster transfer {leading}"))?;
                Ok(leader(lab, n2)?.name() == leading)
            })?;
            for line in NEED_FORMAT_0_5 {
                is_refused(follower, line, "cluster upgrade --finish")?;
            }
            accepts_newer_field_with_its_default(follower)?;
        }

        upgrade(n1)?;
        finish(n1, UNENCRYPTED)?;
        for line in NEED_FORMAT_0_5 {
            n2.netctl(line)?.ok()?;
        }
        Ok(())
    });
}

/// Such a field is not stored, so it needs no format.
fn accepts_newer_field_with_its_default(node: &Host) -> anyhow::Result<()> {
    let path = format!("/v1/services/by-{}", node.name());
    let (status, answer) = http(&node.socket(), "PUT", &path, None, r#"{"stay_all":false}"#)?;
    ensure!(status == 200, "through {}: {answer}", node.name());
    Ok(())
}
