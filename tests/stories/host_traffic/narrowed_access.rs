//! A rule in DOCKER-USER or an allow list leaves no way around it. That also holds on a kernel without nf_tables.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{create_app_network, create_web, in_lab, iptables_programs, tally};

const SOON: Duration = Duration::from_secs(30);

/// Docker's chains, with a rule that admits only the client `$2` to the port 8080. `$1` is the program.
const ADMIT_ONE_CLIENT: &str = "
$1 -w -N DOCKER-USER; $1 -w -A FORWARD -j DOCKER-USER; $1 -w -P FORWARD DROP
$1 -w -A DOCKER-USER -i eth0 -p tcp --dport 8080 ! -s $2 -j DROP";

const ECHO_SERVER: &str = "
import socket, threading
def echo(connection):
    while data := connection.recv(9): connection.send(data)
server = socket.create_server(('', 20000))
print('ready', flush=True)
while True: threading.Thread(target=echo, args=server.accept()[:1]).start()";

/// Connects to the addresses in `argv[2:]`. Once the file `argv[1]` exists, prints how many connections still answer.
const HOLD: &str = "
import os, select, socket, sys, time
held = [socket.create_connection((address, port), 20) for address in sys.argv[2:] for port in (7000, 20000)]
for each in held: each.send(b'1'); each.recv(9)
print('ready', flush=True)
while not os.path.exists(sys.argv[1]): time.sleep(0.1)
for each in held: each.send(b'2')
time.sleep(2)
print('answering:', len(select.select(held, [], [], 0)[0]), flush=True)
time.sleep(600)";

#[test]
fn narrowed_access_holds_for_ipv6_and_for_open_connections() {
    in_lab("narrowed", 1, |lab| {
        let n1 = lab.host("n1")?;
        let [iptables, _] = iptables_programs(n1)?;
        n1.script(ADMIT_ONE_CLIENT, &[iptables, &lab.switch().v4().to_string()])?;
        lab.form_cluster()?;
        create_app_network(n1)?;
        a_narrower_list_cuts_connections(lab).context("--allow-from")?;
        ipv6_is_no_way_around_an_ipv4_rule(lab).context("DOCKER-USER")
    });
}

fn a_narrower_list_cuts_connections(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let ports = "--publish 7000:20000 --publish 20000-21999";
    n1.netctl(&format!("service create echo --network app --replicas 0 {ports}"))?
        .ok()?;
    let task = n1.attach("echo", "app", Some("echo"))?;
    n1.serve_in_netns(&task.netns, "echo", &["python3", "-S", "-c", ECHO_SERVER])?;

    let signal = n1.folder().join("narrowed").display().to_string();
    let hold = |client: &Host| {
        let addresses = [n1.v4().to_string(), n1.v6().to_string()];
        let mut holder = None;
        eventually("the connections to open", 2 * SOON, || {
            let mut process = client.spawn(
                "hold",
                &["python3", "-S", "-c", HOLD, &signal, &addresses[0], &addresses[1]],
            )?;
            process.line("ready", SOON)?;
            holder = Some(process);
            Ok(true)
        })?;
        holder.context("no client runs")
    };
    let mut admitted = hold(lab.switch())?;
    let mut excluded = hold(lab.client()?)?;

    let list = format!("{},{}", lab.switch().v4(), lab.switch().v6());
    n1.netctl(&format!("service update echo --allow-from {list}"))?.ok()?;
    std::fs::write(&signal, "")?;
    for (client, count) in [(&mut admitted, "4"), (&mut excluded, "0")] {
        let line = client.line("answering:", SOON)?;
        ensure!(line.trim().ends_with(count), "{line}, instead of {count}");
    }
    Ok(())
}

fn ipv6_is_no_way_around_an_ipv4_rule(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    create_web(lab, "app", 1)?;
    n1.netctl("service publish web 8080:80")?.ok()?;

    // Whether the chosen client and a stranger get answers, each over IPv4 and IPv6.
    let expect = |when: &str, expected: [bool; 4]| {
        eventually(when, SOON, || {
            let mut found = Vec::new();
            for client in [lab.switch(), lab.client()?] {
                for to in [n1.at(8080), n1.at_v6(8080)] {
                    found.push(tally(client, None, &format!("--to {to} -n 1 --timeout-ms 700"))?.ok() == 1);
                }
            }
            ensure!(found == expected, "{found:?}");
            Ok(true)
        })
    };
    let is_reported = || Ok::<_, anyhow::Error>(n1.netctl("status")?.all().contains("web is closed to IPv6 clients"));

    expect("a rule for IPv4 alone", [true, false, false, false])?;
    ensure!(is_reported()?, "the status is silent");
    n1.netctl("service update web --allow-from 0.0.0.0/0,::/0")?.ok()?;
    expect("a list that names IPv6", [true, true, false, true])?;
    n1.netctl("service update web --allow-from all")?.ok()?;

    let [_, ip6tables] = iptables_programs(n1)?;
    n1.script(ADMIT_ONE_CLIENT, &[ip6tables, &lab.switch().v6().to_string()])?;
    expect("a rule for each family", [true, true, false, false])?;
    ensure!(!is_reported()?, "the status still names the service");
    Ok(())
}
