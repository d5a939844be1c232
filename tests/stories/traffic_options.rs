//! A service's traffic options, which behave the same on both data paths.

use std::{cell::Cell, time::Duration};

use anyhow::{Context, ensure};
use lab::{Host, Lab};
use model::api::NetworkView;
use tests::{SERVICE, address_kept, all_answered, by_ipvs, create_app_network, create_web, in_cluster, tally, vip_of};

/// Networks that nobody here is in.
const STRANGERS: &str = "--allow-from 203.0.113.0/24 --allow-from 2001:db8::/32";

fn update(host: &Host, words: &str) -> anyhow::Result<()> {
    host.netctl(&format!("service update {SERVICE} {words}"))?.ok()?;
    Ok(())
}

/// A client that is not let in: its packets are dropped, and nothing of the node answers in the task's place.
fn kept_out(client: &Host, to: &str, words: &str) -> anyhow::Result<()> {
    let seen = tally(client, None, &format!("--to {to} -n 3 --timeout-ms 500 {words}"))?;
    ensure!(
        seen.ok() == 0 && !seen.failed.contains_key("refused"),
        "{}, to {to} {words}: {seen}",
        client.name()
    );
    Ok(())
}

/// Allow lists do not apply to the node itself or to tasks on the network.
fn those_inside(n1: &Host) -> anyhow::Result<()> {
    for to in [n1.at(80), n1.at_v6(80), "127.0.0.1:80".to_owned()] {
        all_answered(n1, None, &format!("--to {to} -n 10"))?;
    }
    for to in [n1.at(80), n1.at_v6(80)] {
        all_answered(n1, Some("t1"), &format!("--to {to} -n 10"))?;
    }
    Ok(())
}

fn who_may_come(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    update(n1, STRANGERS)?;
    for node in lab.nodes() {
        for to in [node.at(80), node.at_v6(80)] {
            for words in ["", "--udp"] {
                kept_out(client, &to, words)?;
            }
        }
    }
    those_inside(n1)?;
    // The client's own address, and its whole IPv6 network, in which n2 is too.
    update(n1, &format!("--allow-from {} --allow-from fd18::/64", client.v4()))?;
    for node in [n1, lab.host("n3")?] {
        for to in [node.at(80), node.at_v6(80)] {
            for words in ["", "--udp"] {
                address_kept(client, None, &format!("--to {to} -n 10 {words}"))?;
            }
        }
    }
    kept_out(n2, &n1.at(80), "")?;
    kept_out(n2, &n1.at(80), "--udp")?;
    all_answered(n2, None, &format!("--to {} -n 10", n1.at_v6(80)))?;
    those_inside(n1)
}

/// With masquerading, tasks see the address that the client connected to. Allow lists still match the client's.
fn whom_tasks_see(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    let second: [std::net::IpAddr; 2] = ["198.18.0.212".parse()?, "fd18::212".parse()?];
    n2.sh(&format!("ip addr add {}/24 dev eth0", second[0]))?.ok()?;
    n2.sh(&format!("ip addr add {}/64 dev eth0 nodad preferred_lft 0", second[1]))?
        .ok()?;
    update(n1, "--source-ip masquerade")?;
    let masked = |node: &Host, to: String, words: &str, own: std::net::IpAddr| -> anyhow::Result<()> {
        let seen = all_answered(client, None, &format!("--to {to} -n 20 {words}"))?;
        ensure!(
            seen.seen_as.keys().eq([&own]),
            "through {} {words}: {seen}, seen as {:?}",
            node.name(),
            seen.seen_as
        );
        Ok(())
    };
    for node in lab.nodes() {
        masked(node, node.at(80), "", node.v4().into())?;
        masked(node, node.at_v6(80), "", node.v6().into())?;
    }
    for address in second {
        masked(n2, std::net::SocketAddr::new(address, 80).to_string(), "", address)?;
    }
    // Tracked flows keep their old translation, so use a node that has seen no UDP yet.
    masked(n2, n2.at(80), "--udp", n2.v4().into())?;
    masked(n2, n2.at_v6(80), "--udp", n2.v6().into())?;
    kept_out(n2, &n1.at(80), "")?;
    those_inside(n1)?;

    update(n1, "--source-ip preserve --allow-from all")?;
    for node in lab.nodes() {
        address_kept(client, None, &format!("--to {} -n 20", node.at(80)))?;
    }
    all_answered(n2, None, &format!("--to {} -n 10", n1.at(80)))?;
    Ok(())
}

/// The places that `netctl network inspect` names exist, and their flows have the configured timeout.
fn how_long(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    update(n1, "--idle-timeout tcp=15m,tcp-fin=40s,udp=30s")?;
    let told: NetworkView = n1.netctl("network inspect app -o json")?.json()?;
    let location = told.here.context("network inspect does not tell where its rules are")?;
    let kept = location.kept.context("nor how long flows are remembered")?;
    ensure!((kept.tcp_s, kept.tcp_fin_s, kept.udp_s) == (900, 40, 30), "{kept:?}");
    // Another service on the network without a setting keeps the default timeout.
    n1.netctl("service create quiet --network app")?.ok()?;
    let told: NetworkView = n1.netctl("network inspect app -o json")?.json()?;
    let kept = told.here.and_then(|p| p.kept).context("nothing")?;
    ensure!((kept.tcp_s, kept.tcp_fin_s, kept.udp_s) == (7440, 120, 300), "{kept:?}");
    n1.netctl("service rm quiet")?.ok()?;

    if !by_ipvs() {
        ensure!(
            location.namespace.is_none() && location.devices.contains_key("nx0"),
            "{location:?}"
        );
        return Ok(());
    }
    let namespace = location.namespace.context("nor in which namespace")?;
    all_answered(client, None, &format!("--to {} -n 10 --udp", n1.at(80)))?;
    let flows = n1
        .sh(&format!("nsenter --net={namespace} cat /proc/net/ip_vs_conn"))?
        .ok()?
        .stdout;
    // Pro FromIP FPrt ToIP TPrt DestIP DPrt State Expires (net/netfilter/ipvs/ip_vs_conn.c). Earlier UDP flows still
    // have the longer timeout.
    let expires = flows.lines().map(str::split_whitespace).filter_map(|mut words| {
        let protocol = words.next()?;
        let seconds = words.nth(7)?.parse::<u32>().ok()?;
        (protocol == "UDP").then_some(seconds)
    });
    let fresh = expires.filter(|s| (20..=30).contains(s)).count();
    ensure!(fresh >= 8, "{fresh} of 10 flows end in 30 s: {flows}");

    // Run the suggested commands, if their programs are installed.
    let rules = location
        .look
        .iter()
        .find(|line| !line.contains("ipvsadm"))
        .context("no command")?;
    let shown = n1.sh(rules)?.ok()?.stdout;
    ensure!(shown.to_lowercase().contains("netd"), "{rules}: {shown}");
    let counted = tests::counter(n1, "ipvs_flows")?;
    ensure!(counted > 0, "n1 has balanced, and counts {counted}");
    Ok(())
}

/// SCTP: listener detection, publishing, balancing with the client's address, allow lists and draining.
fn by_sctp(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let serve = format!("-- {} serve --port 3868 --sctp", n1.tool());
    n1.netctl(&format!("service create aaa --network app --replicas 2 {serve}"))?
        .ok()?;
    tests::known(lab, "aaa", 2)?;
    let vip = vip_of(n1, "aaa")?.v4;
    let at_vip = format!("--to {vip}:3868 -n 10 --sctp --timeout-ms 3000");
    all_answered(n1, Some("t1"), &at_vip).context("an unpublished port")?;
    // Its tasks listen on this port, so the command needs no service name.
    let said = n1.netctl("service publish 3868/sctp")?.ok()?.all();
    ensure!(said.contains(":3868/sctp on 3 nodes -> aaa (2/2 healthy)"), "{said}");
    for node in lab.nodes() {
        for to in [node.at(3868), node.at_v6(3868)] {
            let seen = address_kept(client, None, &format!("--to {to} -n 20 --sctp --timeout-ms 3000"))?;
            ensure!(seen.answered.len() == 2, "by both tasks: {seen}");
        }
    }
    all_answered(n1, Some("t1"), &at_vip)?;
    // The same port number is not published for TCP.
    let seen = tally(client, None, &format!("--to {} -n 3", n1.at(3868)))?;
    ensure!(seen.ok() == 0, "{seen}");
    n1.netctl(&format!("service update aaa {STRANGERS}"))?.ok()?;
    kept_out(client, &n1.at(3868), "--sctp")?;
    // Another port changes the checksum.
    n1.netctl("service update aaa --allow-from all --publish-add 3869:3868/sctp")?
        .ok()?;
    for node in lab.nodes() {
        address_kept(
            client,
            None,
            &format!("--to {} -n 10 --sctp --timeout-ms 3000", node.at(3869)),
        )?;
    }
    n1.netctl("service rm aaa")?.ok()?;
    Ok(())
}

/// A client outside whose every flow has a new port.
struct Client<'l> {
    host: &'l Host,
    next_port: Cell<u16>,
}

impl Client<'_> {
    /// Opens `count` flows. Returns how many the tasks web.1 and web.2 answered.
    fn shares(&self, to: &str, count: u16) -> anyhow::Result<[u64; 2]> {
        let first = self.next_port.replace(self.next_port.get() + count);
        self.shares_from(to, first, count)
    }

    fn shares_from(&self, to: &str, first: u16, count: u16) -> anyhow::Result<[u64; 2]> {
        let words = format!(
            "--to {to} -n {count} --ports {first}-{} --timeout-ms 5000",
            first + count - 1
        );
        let seen = all_answered(self.host, None, &words)?.answered;
        let of = |task| seen.iter().find(|(who, _)| who.ends_with(task)).map_or(0, |(_, n)| *n);
        let shares = ["web.1", "web.2"].map(of);
        ensure!(shares[0] + shares[1] == u64::from(count), "{seen:?}");
        Ok(shares)
    }
}

/// Labels the node of a task. The next update of the service awaits all nodes.
fn weigh(n1: &Host, slot: u32, weight: u32) -> anyhow::Result<()> {
    let tasks = tests::desired_tasks(n1)?;
    let node = &tasks
        .iter()
        .find(|task| task.slot == slot)
        .context("no such task")?
        .hostname;
    n1.netctl(&format!("node label {node} netd.weight={weight}"))?
        .ok()
        .map(drop)
}

fn schedulers(n1: &Host, client: &Client<'_>) -> anyhow::Result<()> {
    weigh(n1, 1, 3)?;
    for (lb, count, expected) in [
        ("wlc", 20, 14..=16),
        ("rr", 20, 10..=10),
        ("wrr", 20, 15..=15),
        ("maglev", 200, 120..=180),
    ] {
        update(n1, &format!("--lb {lb}"))?;
        for to in [
            n1.at(80) + " --udp",
            n1.at_v6(80) + if lb == "wlc" { " --udp" } else { "" },
        ] {
            let shares = client.shares(&to, count)?;
            ensure!(expected.contains(&shares[0]), "{lb} to {to}: {shares:?}");
        }
    }
    weigh(n1, 1, 1)?;
    update(n1, "--lb sh")?;
    for to in [n1.at(80), n1.at_v6(80)] {
        ensure!(client.shares(&to, 20)?.contains(&20), "sh to {to} used both tasks");
    }
    update(n1, "--lb lc")?;
    let hold = format!("exec 3<>/dev/tcp/{}/80; echo WHO >&3; head -n1 <&3 >&2", n1.v4());
    let line = format!("{hold}; {} tally --to {} -n 10 --timeout-ms 5000", n1.tool(), n1.at(80));
    let output = client.host.run(&["bash", "-c", &line])?.ok()?;
    let busy = output.stderr.clone();
    let seen: lab::traffic::Tally = output.json()?;
    ensure!(
        busy.contains("web.") && seen.ok() == 10 && seen.answered.keys().all(|who| !busy.contains(who)),
        "lc beside a connection to {busy}: {seen}"
    );
    Ok(())
}

fn sticky_clients(n1: &Host, client: &Client<'_>) -> anyhow::Result<()> {
    update(n1, "--lb rr --sticky source-ip --publish-add 81:80")?;
    for to in [n1.at_v6(80), n1.at(80) + " --udp", n1.at(81)] {
        ensure!(client.shares(&to, 10)?.contains(&10), "{to} used both tasks");
    }
    let inside = all_answered(n1, Some("t1"), &format!("--to {}:80 -n 10", vip_of(n1, SERVICE)?.v4))?;
    ensure!(inside.answered.len() == 1, "{inside}");
    // The client leaves a task that takes no new flows, and does not return. Port 81 has another target.
    for to in [n1.at(80), n1.at(81), n1.at_v6(81)] {
        let (slot, moved) = match client.shares(&to, 10)? {
            [10, 0] => (1, [0, 10]),
            [0, 10] => (2, [10, 0]),
            shares => anyhow::bail!("{to}: {shares:?}"),
        };
        for weight in [0, 1] {
            weigh(n1, slot, weight)?;
            update(n1, &format!("--sticky source-ip=1{weight}m"))?;
            ensure!(
                client.shares(&to, 10)? == moved,
                "{to}: web.{slot} with weight {weight} got flows"
            );
        }
    }
    // A connection outlives the option.
    let go_on = client.host.folder().join("go-on");
    let ask = "echo WHO >&3; head -n1 <&3 | grep web.";
    let script = format!(
        "exec 3<>/dev/tcp/{}/81; {ask}; until [ -e {} ]; do sleep 0.2; done; {ask}",
        n1.v4(),
        go_on.display()
    );
    let mut held = client.host.spawn("held", &["bash", "-ec", &script])?;
    held.line("web.", Duration::from_secs(20))?;
    update(n1, "--sticky none")?;
    for to in [n1.at(80), n1.at(81)] {
        ensure!(client.shares(&to, 10)? == [5, 5], "{to} is still sticky");
    }
    std::fs::write(go_on, "")?;
    ensure!(held.wait(Duration::from_secs(20))?.success(), "the connection was cut");
    Ok(())
}

/// With `rr`, a flow that has timed out goes to the other task.
fn idle_flows_expire(n1: &Host, client: &Client<'_>) -> anyhow::Result<()> {
    let ask = || client.shares_from(&(n1.at(80) + " --udp"), 9000, 1);
    let first = ask()?;
    ensure!(ask()? == first, "a known flow moved");
    update(n1, "--idle-timeout udp=1s")?;
    let last = ask()?;
    // Any packet would restart the timeout, so there is no event to await.
    std::thread::sleep(Duration::from_millis(2300));
    ensure!(ask()? != last, "the flow outlived its timeout");
    Ok(())
}

/// With `maglev`, a connection finds its task again after its entry has expired.
fn idle_connections_go_on(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    update(n1, "--idle-timeout tcp=1s")?;
    let ports = Vec::from_iter(
        lab.nodes()
            .iter()
            .flat_map(|n| [format!("{}/80", n.v4()), format!("{}/80", n.v6())]),
    );
    // Any packet would restart the timeout, so there is no event to await.
    let script = format!(
        "for to in {}; do exec {{fd}}<>/dev/tcp/$to; all+=($fd); done
        ask() {{ for fd in ${{all[@]}}; do echo WHO >&$fd; timeout 10 head -n1 <&$fd | grep web.; done; }}
        ask; sleep 3; ask",
        ports.join(" ")
    );
    client.run(&["bash", "-ec", &script])?.ok()?;
    update(n1, "--idle-timeout tcp=usual")
}

/// A client that only listens keeps its task, on that task's node and on the others.
fn replies_keep_a_flow(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let script = n1.folder().join("pushes.py");
    std::fs::write(&script, include_str!("pushes.py"))?;
    let script = script.display();
    n1.netctl(&format!(
        "service create push --network app --replicas 2 --lb rr --idle-timeout udp=1s -p 82/udp -- python3 {script} serve 82"
    ))?
    .ok()?;
    let nodes = Vec::from_iter(
        lab.nodes()
            .iter()
            .flat_map(|node| [node.v4().to_string(), node.v6().to_string()]),
    );
    client
        .sh(&format!("python3 {script} listen 82 {}", nodes.join(" ")))?
        .ok()?;
    let vip = vip_of(n1, "push")?.v4;
    n1.sh_in(Some("t1"), &format!("python3 {script} listen 82 {vip}"))?
        .ok()?;
    n1.netctl("service rm push")?.ok().map(drop)
}

fn publish_web(lab: &Lab) -> anyhow::Result<&Host> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    n1.attach("t1", "app", None)?;
    create_web(lab, "app", 2)?;
    n1.netctl("service publish web 80")?.ok()?;
    n1.netctl("service publish web 80/udp")?.ok()?;
    Ok(n1)
}

fn kernel_has_sctp(host: &Host) -> anyhow::Result<bool> {
    // The attempt loads the module.
    tally(host, None, &format!("--to {} -n 1 --sctp", host.at(3868)))?;
    Ok(std::fs::read_to_string("/proc/net/protocols")?.contains("SCTP"))
}

#[test]
fn every_option_has_its_effect() {
    in_cluster("knobs", 3, |lab| {
        let n1 = publish_web(lab)?;
        for (words, hint) in [
            ("--source-ip direct", "reverse path"),
            ("--source-ip direct", "preserve"),
            ("--sticky cookie", "source-ip=3h"),
        ] {
            let refused = n1.netctl(&format!("service update web {words}"))?;
            ensure!(refused.code == 2 && refused.stderr.contains(hint), "{refused:?}");
        }
        let client = Client {
            host: lab.client()?,
            next_port: Cell::new(10_000),
        };
        schedulers(n1, &client).context("schedulers")?;
        sticky_clients(n1, &client).context("sticky clients")?;
        idle_flows_expire(n1, &client)?;
        replies_keep_a_flow(lab).context("a client that only listens")?;
        update(n1, "--lb maglev --idle-timeout udp=usual")?;
        idle_connections_go_on(lab).context("connections after their timeout")?;
        who_may_come(lab)?;
        whom_tasks_see(lab)?;
        how_long(lab)?;
        // The kernels of the IPVS lane and of Debian have SCTP.
        if by_ipvs() || kernel_has_sctp(n1)? {
            by_sctp(lab)?;
        }
        Ok(())
    });
}

#[test]
fn an_open_database_gets_a_warning_until_its_clients_are_chosen() {
    tests::in_cluster("open-database", 1, |lab| {
        let node = lab.host("n1")?;
        for (change, warns) in [
            ("service create db --replicas 0 --publish 5432:5432 -- true", true),
            ("service update db --allow-from 0.0.0.0/0,::/0", false),
        ] {
            node.netctl(change)?.ok()?;
            for report in [node.netctl("status")?.ok()?, node.netctl("doctor")?] {
                let advice = "add 127.0.0.1:5432 to its label netd.publish.address";
                ensure!(report.stdout.contains(advice) == warns, "{}", report.all());
            }
        }
        Ok(())
    });
}
