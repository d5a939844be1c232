//! The published ports answer on an address that a job moves, on each of its holders.
//!
//! This cluster is small enough for the guest that has IPVS. `moved_address` has the failures and their times.

use tests::{in_cluster, in_lab};

use crate::{
    egress::is_refused,
    moved_address::{ROUTED, TRANSLATED, cloud::Cloud, create_web, is_served, shows},
};

#[test]
fn ports_answer_on_each_holder() {
    in_lab("moved-ports", 2, |lab| {
        Cloud::new(lab, 1)?;
        let manager = lab.host("n1")?;
        create_web(manager, "n2")?;

        for holder in ["n1", "n2"] {
            for (addresses, flag) in [(ROUTED, ""), (TRANSLATED, "--translated")] {
                for address in addresses {
                    let add = format!("address add {address} --moved-by move-ip --constraint node.hostname=={holder}");
                    shows(manager, &format!("{add} {flag}"), &format!("is held by {holder}"))?;
                    is_served(lab, address)?;
                }
            }
        }
        Ok(())
    });
}

#[test]
fn an_address_is_refused_if_no_holder_has_its_family() {
    in_cluster("moved-family", 2, |lab| {
        let n1 = lab.host("n1")?;
        n1.netctl("service create move-ip --mode replicated-job --replicas 0 -- true")?
            .ok()?;
        n1.sh("ip -6 address flush dev eth0 scope global")?.ok()?;

        let add = "address add 2001:db8:9::7 --moved-by move-ip --detach";
        for flags in ["", "--translated"] {
            let line = format!("{add} --constraint node.hostname==n1 {flags}");
            is_refused(n1, &line, "has an IPv6 address")?;
        }
        // n2 has IPv6.
        n1.netctl(add)?.ok().map(drop)
    });
}
