//! A container with WireGuard and a kill switch, and one that a label makes a gateway.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Output, eventually};
use tests::{containers::in_task, docker_api::docker};

const WAIT: Duration = Duration::from_secs(60);
/// The address at which each gateway answers for the site behind it.
const SITE: &str = "192.168.9.1";
const STACK: &str = r#"
version: "3.8"
services:
  router:
    image: vpn:1
    init: true
    cap_add: [NET_ADMIN]
    command: [sleep, "600"]
    networks: [app]
    deploy:
      labels: {LABEL}
networks:
  app: {external: true}
"#;

#[test]
fn a_container_with_a_kill_switch_leaks_nothing() {
    tests::in_lab("vpn-container", 1, |lab| {
        tests::containers::form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        n1.import_image("vpn:1", &["bash", "ip", "wg", "wireguard-go"], &[])?;
        tests::vpn::kill_switch_holds(lab, "--image vpn:1 --device /dev/net/tun", "lab-tool")?;

        tests::start_resolver(lab)?;
        a_plain_container_keeps_its_queries_too(n1)?;

        n1.start_docker_api()?;
        the_docker_command_marks_a_gateway(n1)?;
        a_stack_file_marks_a_gateway(n1)
    });
}

/// netd steps in when Docker's resolver fails, but not with the host's resolvers.
fn a_plain_container_keeps_its_queries_too(n1: &Host) -> Result<()> {
    n1.start_docker_driver()?;
    n1.docker("network create -d netd --ipam-driver netd --ipam-opt network=app --ipv6 app")?
        .ok()?;
    n1.docker("run -d --name plain --network app --cap-add NET_ADMIN --dns 198.19.7.53 vpn:1 sleep 600")?
        .ok()?;
    eventually("its name", WAIT, || {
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

fn the_docker_command_marks_a_gateway(n1: &Host) -> Result<()> {
    let create = |value: &str| {
        let flags = "-d --no-resolve-image --init --name router --network app --cap-add NET_ADMIN";
        docker(
            n1,
            &format!("service create {flags} --label netd.gateway={value} vpn:1 sleep 600"),
        )
    };
    is_refused(&create("maybe")?)?;
    create("true")?.ok()?;
    route_via(n1, "router")?;

    is_refused(&docker(n1, "service update -d --label-add netd.gateway=maybe router")?)?;
    for (flags, is_gateway) in [
        ("--label-add team=net", true),
        ("--label-rm netd.gateway", false),
        ("--label-add netd.gateway=False", false),
        ("--label-add netd.gateway=true", true),
        ("--rollback", false),
    ] {
        docker(n1, &format!("service update -d {flags} router"))?.ok()?;
        expect_gateway(n1, "router", is_gateway).context(flags)?;
    }
    Ok(())
}

fn a_stack_file_marks_a_gateway(n1: &Host) -> Result<()> {
    let file = n1.folder().join("stack.yml");
    let docker = tests::docker_api::command(tests::docker_api::client()?)?;
    let deploy = |program: &str, label: &str| {
        std::fs::write(&file, STACK.replace("LABEL", label))?;
        n1.sh(&format!(
            "{program} stack deploy --detach --resolve-image never -c {} site",
            file.display()
        ))
    };
    deploy("netctl", "netd.gateway: 'true'")?.ok()?;
    route_via(n1, "site_router")?;

    for program in ["netctl", &docker] {
        is_refused(&deploy(program, "netd.gateway: maybe")?)?;
        for (label, is_gateway) in [("", false), ("netd.gateway: 'true'", true)] {
            deploy(program, label)?.ok()?;
            expect_gateway(n1, "site_router", is_gateway).with_context(|| format!("{program}: {label}"))?;
        }
    }
    Ok(())
}

fn is_refused(output: &Output) -> Result<()> {
    let reason = r#"label netd.gateway: "maybe" is not true or false"#;
    ensure!(!output.success() && output.all().contains(reason), "{output:?}");
    Ok(())
}

/// Gives the gateway's container the site's address, and routes that via its VIP.
///
/// A new container would lack the address, so later answers also show that a changed label restarts nothing.
fn route_via(n1: &Host, service: &str) -> Result<()> {
    eventually("the container", WAIT, || in_task(n1, service, "true").map(|_| true))?;
    let script = format!("ip address add {SITE}/32 dev lo && cat /proc/sys/net/ipv4/ip_forward");
    ensure!(in_task(n1, service, &script)? == "1", "{service} does not forward");

    let vips = tests::inspect_service(n1, service)?.service.vips;
    let vip = vips.values().next().context("no VIP")?.v4;
    n1.sh_in(Some("visitor"), &format!("ip route replace {SITE} via {vip}"))?
        .ok()?;
    expect_gateway(n1, service, true)
}

fn expect_gateway(n1: &Host, service: &str, is_gateway: bool) -> Result<()> {
    ensure!(tests::inspect_service(n1, service)?.service.spec.gateway == is_gateway);
    eventually("packets to follow the label", WAIT, || {
        let ping = n1.sh_in(Some("visitor"), &format!("ping -c 1 -W 0.2 {SITE}"))?;
        Ok(ping.success() == is_gateway)
    })
    .map(drop)
}
