//! Imitates the calls that are peculiar to Podman, Nomad, nerdctl and CNI's own library.

use std::{thread::sleep, time::Duration};

use anyhow::{Context, ensure};
use lab::{Host, Lab};
use serde_json::{Value, json};
use tests::{address_kept, by_ipvs, create_app_network, in_cluster, no_problems, resolve};

use super::plugin::{Container, LIMIT, has_endpoints};

/// Binds the port `argv[1]` over TCP and UDP, and leaves the sockets to the program `argv[2]`.
const KEEP_PORT: &str = r#"
import socket, subprocess, sys
address = ("0.0.0.0", int(sys.argv[1]))
tcp, udp = socket.create_server(address), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(address)
keeper = subprocess.Popen([sys.argv[2], "infinity"], pass_fds=[tcp.fileno(), udp.fileno()])
tcp.close(), udp.close()
print("ready", flush=True)
keeper.wait()
"#;

#[test]
fn each_runtime_gets_the_answers_that_it_relies_on() {
    in_cluster("cni-runtimes", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        let outcomes = [
            names_its_version(n1).context("no arguments"),
            null_keeps_nothing(n1).context("GC"),
            lists_both_ends(n1).context("the result"),
            takes_its_own_mac(n1).context("Podman's reload"),
            names_long_ids(n1).context("nerdctl's names"),
            maps_kept_ports(lab).context("nerdctl's ports"),
            waits_for_netd(n1).context("a restart"),
        ];
        let failures = Vec::from_iter(outcomes.into_iter().filter_map(Result::err).map(|e| format!("{e:#}")));
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        no_problems(n1, LIMIT)
    });
}

fn names_its_version(n1: &Host) -> anyhow::Result<()> {
    for line in ["netd-cni", "env CNI_COMMAND= netd-cni"] {
        let said = n1.sh(line)?.ok()?;
        ensure!(
            said.stdout.is_empty() && said.stderr.starts_with("CNI netd-cni plugin v"),
            "{said:?}"
        );
    }
    Ok(())
}

fn null_keeps_nothing(n1: &Host) -> anyhow::Result<()> {
    let stale = Container::new(n1, "stale")?;
    for key in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
        stale.call("ADD")?;
        stale.key(key, Value::Null).call("GC")?;
        stale.fails("CHECK", 3, "no endpoint")?;
    }
    has_endpoints(n1, 0)
}

fn own_interface(result: &Value) -> anyhow::Result<&Value> {
    let index = result["ips"][0]["interface"].as_u64().context("no interface")?;
    Ok(&result["interfaces"][index as usize])
}

fn address(result: &Value, index: usize) -> anyhow::Result<&str> {
    let with_length = result["ips"][index]["address"].as_str();
    with_length
        .and_then(|text| text.split('/').next())
        .context("no address")
}

fn lists_both_ends(n1: &Host) -> anyhow::Result<()> {
    let result: Value = Container::new(n1, "ends")?.call("ADD")?.json()?;
    let own = own_interface(&result)?;
    let mut expected = Vec::new();
    if !by_ipvs() {
        let inside: Value = n1.sh("ip -j -n ends link show eth0")?.json()?;
        let links: Vec<Value> = n1.sh("ip -j link")?.json()?;
        let peer = links.iter().find(|link| link["ifindex"] == inside[0]["link_index"]);
        let peer = peer.context("the host has no end of the veth")?;
        expected.push(json!({"name": peer["ifname"], "mac": peer["address"]}));
    }
    expected.push(own.clone());
    ensure!(
        own["name"] == "eth0" && result["interfaces"] == json!(expected),
        "{result}"
    );
    Ok(())
}

fn takes_its_own_mac(n1: &Host) -> anyhow::Result<()> {
    let seal = Container::new(n1, "seal")?;
    let first: Value = seal.call("ADD")?.json()?;
    let mac = own_interface(&first)?["mac"].as_str().context("no MAC")?;
    let (v4, v6) = (address(&first, 0)?, address(&first, 1)?);
    for again in [
        seal.env(&format!("CNI_ARGS=MAC={mac};IP={v4},{v6},{v4}")),
        seal.key("runtimeConfig", json!({"mac": mac.to_uppercase()})),
    ] {
        seal.call("DEL")?;
        let result: Value = again.call("ADD")?.json()?;
        ensure!(result == first, "{first} has become {result}");
    }
    seal.env(&format!("CNI_ARGS=MAC={mac};IP=10.77.9.9"))
        .fails("ADD", 7, "cannot choose the MAC")?;
    Container::new(n1, "twin")?
        .env(&format!("CNI_ARGS=MAC={mac}"))
        .fails("ADD", 100, "cni-seal-")
}

fn names_long_ids(n1: &Host) -> anyhow::Result<()> {
    let nerd = Container::new(n1, "nerd")?
        .env(&format!("CNI_CONTAINERID=default-{}", "0123456789abcdef".repeat(4)))
        .env("CNI_ARGS=IgnoreUnknown=1;NERDCTL_CNI_DHCP_HOSTNAME=cache.example.org");
    let result: Value = nerd.call("ADD")?.json()?;
    for name in ["cache", "0123456789ab"] {
        let found = resolve(n1, "nerd", name)?;
        ensure!(found.contains(address(&result, 0)?), "{name} is {found:?}");
    }
    Ok(())
}

fn maps_kept_ports(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.script(r#"cp "$(command -v sleep)" /run/nerdctl"#, &[])?;
    for (port, program) in [("8080", "sleep"), ("8081", "/run/nerdctl")] {
        n1.serve(&format!("keeper-{port}"), &["python3", "-c", KEEP_PORT, port, program])?;
    }
    let ports = [("0.0.0.0", 8080), ("0.0.0.0", 8081)];
    Container::new(n1, "mapped")?.mapping(&ports).call("ADD")?;
    n1.serve_in_netns("mapped", "mapped", &["lab-tool", "serve"])?;
    for to in [n1.at(8080), n1.at(8081) + " --udp"] {
        address_kept(lab.client()?, None, &format!("--to {to} -n 2"))?;
    }
    Container::new(n1, "late")?
        .mapping(&ports)
        .fails("ADD", 100, "cni-mapped-")
}

fn waits_for_netd(n1: &Host) -> anyhow::Result<()> {
    let job = Container::new(n1, "job")?;
    let job = job.key("prevResult", job.call("ADD")?.json()?);
    let other = job
        .key("name", json!("other"))
        .key("cni.dev/valid-attachments", json!([]));
    n1.stop_netd()?;
    let create = n1.spawn("create", &["sh", "-c", r#"echo '{"name": "app"}' | netd-cni create"#])?;
    let calls = [job.start("CHECK")?, other.start("GC")?, create];
    // Lets the first attempt of each call fail.
    sleep(Duration::from_millis(300));
    n1.start_netd()?;
    calls
        .into_iter()
        .try_for_each(|mut call| call.wait(LIMIT)?.ok().map(drop))
}
