//! A /24 that release 0.2 has filled: 15 services, and all 15 blocks on its node.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use tests::{in_lab, managers::http, vip_of};

use super::steps::{answers, refused, serve};
use crate::stored_formats::fixture::{finish_upgrade, tar};

fn archive() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("stories/addresses/full-24-of-0.2.tar.gz")
}

#[test]
fn a_full_24_of_release_0_2_takes_a_16th_service() {
    in_lab("addresses-upgrade", 1, |lab| {
        let n1 = lab.host("n1")?;
        tar("-xzf", &archive(), n1.folder())?;
        let log = n1.folder().join("state/raft");
        fs::write(n1.folder().join("state/log-dir"), log.as_os_str().as_encoded_bytes())?;
        let own = n1.make_netns("own")?;
        n1.start_netd()?;
        n1.start_runner()?;
        finish_upgrade(n1)?;
        // The log has refused this name once, and must do so again when it is read.
        serve(n1, "s16", "--replicas 1")?;
        answers(n1, &own, &[&vip_of(n1, "s16")?.v4.to_string()], "s16.1")?;
        for n in 1..=15 {
            ensure!(vip_of(n1, &format!("s{n}"))?.v4.octets() == [10, 77, 0, n]);
        }
        ensure!(n1.netctl("endpoint inspect own")?.ok()?.stdout.contains("10.77.0.16"));
        Ok(())
    });
}

/// `NETD_WRITE_FULL_24` must name a folder with the programs of release 0.2.
#[test]
#[ignore = "writes the archive"]
fn write() {
    let programs = std::env::var_os("NETD_WRITE_FULL_24").expect("NETD_WRITE_FULL_24");
    in_lab("addresses-write", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.use_programs(Some(Path::new(&programs)))?;
        n1.start_netd()?;
        n1.netctl("cluster init --advertise-addr eth0 --set cert-expiry=87600h")?
            .ok()?;
        n1.netctl("network create app --subnet 10.77.0.0/24")?.ok()?;
        n1.attach("own", "app", None)?;
        for n in 1..=15 {
            n1.netctl(&format!("service create s{n} --network app --detach"))?
                .ok()?;
        }
        refused(n1, "service create s16 --network app", "no free VIP")?;
        // Reservations expire after two minutes, and leave their blocks idle.
        while http(&n1.socket(), "POST", "/v1/networks/app/reservations", None, "")?.0 == 200 {}
        n1.stop_netd()?;
        tar("-czf", &archive(), n1.folder()).context("packing the state")
    });
}
