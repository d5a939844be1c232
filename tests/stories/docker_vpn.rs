//! A container with WireGuard and a kill switch.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};

#[test]
fn a_container_with_a_kill_switch_leaks_nothing() {
    tests::in_lab("vpn-container", 1, |lab| {
        tests::containers::form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        n1.import_image("vpn:1", &["bash", "ip", "wg", "wireguard-go"], &[])?;
        tests::vpn::kill_switch_holds(lab, "--image vpn:1 --device /dev/net/tun", "lab-tool")?;

        tests::start_resolver(lab)?;
        a_plain_container_keeps_its_queries_too(n1)
    });
}

/// netd steps in when Docker's resolver fails, but not with the host's resolvers.
fn a_plain_container_keeps_its_queries_too(n1: &Host) -> Result<()> {
    n1.start_docker_driver()?;
    n1.docker("network create -d netd --ipam-driver netd --ipam-opt network=app --ipv6 app")?
        .ok()?;
    n1.docker("run -d --name plain --network app --cap-add NET_ADMIN --dns 198.19.7.53 vpn:1 sleep 600")?
        .ok()?;
    eventually("its name", Duration::from_secs(60), || {
        Ok(tests::resolve(n1, "visitor", "plain A")?.len() == 1)
    })?;

    // Docker's resolver may stay silent for seconds, which is too long for the nslookup of busybox.
    let dig = "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' plain) dig @127.0.0.11 +time=20 $1";
    let before = n1.script(dig, &["before.example.org"])?.stdout;
    ensure!(before.contains("192.0.2.66"), "{before}");

    n1.docker("exec plain ip route del default")?.ok()?;
    let after = n1.script(dig, &["after.example.org"])?.stdout;
    ensure!(tests::rcode_in(&after) == "SERVFAIL", "{after}");
    Ok(())
}
