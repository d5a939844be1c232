//! The host's rules in DOCKER-USER hold for published ports, alike on both data paths.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use tests::{address_kept, by_ipvs, create_app_network, create_web, fetch_whole, in_lab, load::Load, tally};

const SOON: Duration = Duration::from_secs(30);

/// A server that refuses every login, and logs its client to the file `argv[1]`.
const LOGIN_SERVER: &str = "
import socket, sys, time
server = socket.create_server(('', 22))
print('ready', flush=True)
while True:
    connection, (client, _) = server.accept()
    with connection, open(sys.argv[1], 'a') as log:
        print(time.strftime('%F %T'), 'wrong password from', client, file=log)
";

/// Gives the directory `$1` the defaults of Debian 13, and one jail that reads the log `$2` and has the setting `$3`.
const CONFIGURE_FAIL2BAN: &str = "
cp -r /etc/fail2ban $1; rm -f $1/jail.d/*
cat >$1/jail.d/defaults-debian.conf <<END
[DEFAULT]
banaction = nftables
banaction_allports = nftables[type=allports]
END
cat >$1/fail2ban.local <<END
[Definition]
logtarget = STDOUT
socket = /run/fail2ban.sock
pidfile = /run/fail2ban.pid
dbfile = None
allowipv6 = yes
END
cat >$1/jail.local <<END
[login]
enabled = true
filter =
failregex = wrong password from <ADDR>
logpath = $2
backend = polling
maxretry = 3
ignoreself = false
usedns = no
$3
port = 2222,8080
END";

/// Returns the line for a jail that the manual prints.
fn printed_recipe() -> anyhow::Result<&'static str> {
    let mut lines = include_str!("../../docs/reference/publishing.md")
        .lines()
        .map(str::trim);
    lines
        .find(|line| line.starts_with("banaction"))
        .context("the manual has no recipe for fail2ban")
}

/// Forms a cluster whose service `web` has the ports 8080 and 9090. n1 has Docker's chain in each of `tools`.
fn set_up(lab: &Lab, tools: &[&str]) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    lab.form_cluster()?;
    create_app_network(n1)?;
    create_web(lab, "app", 2)?;
    for port in ["8080:80", "9090:80", "8080:80/udp"] {
        n1.netctl(&format!("service publish web {port}"))?.ok()?;
    }
    for tool in tools {
        n1.script("$1 -N DOCKER-USER || true; $1 -I FORWARD -j DOCKER-USER", &[tool])?;
    }
    Ok(())
}

fn wait_until_closed(client: &Host, to: &str) -> anyhow::Result<()> {
    let is_closed = || Ok(tally(client, None, &format!("--to {to} -n 2 --timeout-ms 300"))?.ok() == 0);
    eventually(&format!("{to} to be closed"), SOON, is_closed).map(drop)
}

fn ensure_open(client: &Host, to: &str) -> anyhow::Result<()> {
    address_kept(client, None, &format!("--to {to} -n 6 --timeout-ms 5000")).map(drop)
}

#[test]
fn fail2ban_bans_a_client_of_a_service() {
    in_lab("fail2ban", 2, |lab| {
        let n1 = lab.host("n1")?;
        let guesser = lab.client()?;
        let bystander = lab.switch();
        set_up(lab, &["iptables"])?;

        let log = n1.folder().join("logins").display().to_string();
        fs::write(&log, "")?;
        n1.netctl("service create login --network app --replicas 0")?.ok()?;
        let backend = n1.attach("login", "app", Some("login"))?;
        n1.serve_in_netns(&backend.netns, "login", &["python3", "-c", LOGIN_SERVER, &log])?;
        n1.netctl("service publish login 2222:22")?.ok()?;

        let config = n1.folder().join("fail2ban").display().to_string();
        n1.script(CONFIGURE_FAIL2BAN, &[&config, &log, printed_recipe()?])?;
        n1.keep(n1.spawn("fail2ban", &["fail2ban-server", "-c", &config, "-f", "start"])?)?;
        ensure_open(guesser, &n1.at(8080))?;
        let open_connections = Load::start_long(bystander, "bystander", &n1.at(8080), 6)?;

        eventually("three failed logins", SOON, || {
            tally(guesser, None, &format!("--to {} -n 3", n1.at(2222)))?;
            Ok(fs::read_to_string(&log)?.lines().count() >= 3)
        })?;
        eventually("the ban", 2 * SOON, || {
            Ok(n1
                .sh("nft list table inet f2b-table")?
                .stdout
                .contains(&guesser.v4().to_string()))
        })?;
        wait_until_closed(guesser, &n1.at(8080))?;
        let banned = tally(guesser, None, &format!("--to {} -n 1 --timeout-ms 5000", n1.at(2222)))?;
        ensure!(banned.failed.contains_key("refused"), "{banned}");
        ensure_open(guesser, &n1.at(9090))?;
        ensure_open(bystander, &n1.at(8080))?;
        ensure_open(bystander, &n1.at_v6(8080))?;
        // fail2ban's table and chain begin with `f2b-`. Without the hyphen, the cluster's random id could match.
        let status = n1.netctl("status")?.all();
        ensure!(!status.contains("f2b-"), "{status}");

        n1.run(&["fail2ban-client", "-c", &config, "stop", "login"])?.ok()?;
        ensure_open(guesser, &n1.at(8080))?;
        open_connections.unharmed("a ban and its end")
    });
}

#[test]
fn rules_match_in_both_families_and_kinds_of_iptables() {
    in_lab("docker-user", 2, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        let tools = ["iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"];
        set_up(lab, &tools)?;
        if !by_ipvs() {
            // The way through the host depends neither on its tracking of `lo`, nor on its policy rules.
            let tuning = "iptables-nft -t raw -A PREROUTING -i lo -j NOTRACK; ip rule add to 240.80.0.1 prohibit";
            n1.script(tuning, &[])?;
        }

        let v4 = (client.v4().to_string(), n1.at(8080));
        let v6 = (client.v6().to_string(), n1.at_v6(8080));
        for (tool, (source, to), matches, flag) in [
            (tools[0], &v4, "-i eth0 -o nvh+ -d 10.77.0.0/16", ""),
            (tools[1], &v6, "-p tcp --dport 8080", ""),
            (
                tools[2],
                &v4,
                "-p udp -m conntrack --ctstate DNAT --ctorigdstport 8080",
                " --udp",
            ),
            (tools[3], &v6, "-m conntrack --ctstate ESTABLISHED", ""),
        ] {
            let probe = format!("{to}{flag}");
            n1.sh(&format!("{tool} -I DOCKER-USER -s {source} {matches} -j DROP"))?
                .ok()?;
            wait_until_closed(client, &probe).context(matches)?;
            ensure_open(lab.switch(), &probe).context(matches)?;
            fetch_whole(lab.switch(), None, to, 1 << 20).context(matches)?;

            n1.sh(&format!("{tool} -D DOCKER-USER 1"))?.ok()?;
            eventually("the port to open", SOON, || ensure_open(client, &probe).map(|()| true))?;
        }

        a_redirect_is_named(lab).context("a redirect to a published port")?;

        // netd does not override a final drop, and the kernel needs no netd to apply it.
        let admit_only = "iptables-nft -A DOCKER-USER -s $1 -j ACCEPT; iptables-nft -A DOCKER-USER -d $1 -j ACCEPT
            iptables-nft -A DOCKER-USER -j DROP";
        n1.script(admit_only, &[&lab.switch().v4().to_string()])?;
        wait_until_closed(client, &n1.at(9090))?;
        n1.stop_netd()?;
        wait_until_closed(client, &n1.at(8080))?;
        ensure_open(lab.switch(), &n1.at(8080))
    });
}

/// `status` names the rule, and its advice serves the rule's clients.
fn a_redirect_is_named(lab: &Lab) -> anyhow::Result<()> {
    const RULE: &str = "PREROUTING -p tcp --dport 81 -j REDIRECT --to-ports 9090";
    const ADVICE: &str = "service publish web 81:80/tcp";
    let n1 = lab.host("n1")?;

    n1.sh(&format!("iptables-nft -t nat -A {RULE}"))?.ok()?;
    eventually("the warning", SOON, || {
        let status = n1.netctl("status")?.all();
        let rule = "chain PREROUTING of nf_tables table ip nat redirects to port 9090/tcp of web";
        ensure!(status.contains(rule) && status.contains(ADVICE), "{status}");
        Ok(true)
    })?;

    n1.sh(&format!("iptables-nft -t nat -D {RULE}"))?.ok()?;
    n1.netctl(ADVICE)?.ok()?;
    ensure_open(lab.client()?, &n1.at(81))?;
    let is_gone = || Ok(!n1.netctl("status")?.all().contains("redirects"));
    eventually("the warning to end", SOON, is_gone).map(drop)
}

#[test]
fn a_final_drop_spares_the_tasks_that_are_exempt_as_under_swarm() {
    in_lab("final-drop", 1, |lab| {
        let n1 = lab.host("n1")?;
        let outside = lab.switch();
        lab.form_cluster()?;
        create_app_network(n1)?;
        n1.netctl("service create job --network app --replicas 0")?.ok()?;
        let task = n1.attach("job", "app", Some("job"))?;
        outside.serve("outside", &[&outside.tool(), "serve", "--port", "80"])?;
        let call = format!("--to {} -n 2 --timeout-ms 500", outside.at(80));
        let wait_for_answers = |count| {
            eventually(&format!("{count} answers to the task"), SOON, || {
                Ok(tally(n1, Some(&task.netns), &call)?.ok() == count)
            })
        };
        wait_for_answers(2)?;

        let final_drop = "iptables-nft -N DOCKER-USER; iptables-nft -I FORWARD -j DOCKER-USER
            iptables-nft -P FORWARD DROP; iptables-nft -A DOCKER-USER -j DROP";
        n1.script(final_drop, &[])?;
        // netd's rules stay behind the chain.
        eventually("netd's rules", SOON, || {
            Ok(n1.sh("iptables-nft -S FORWARD")?.stdout.contains("netd: "))
        })?;
        wait_for_answers(0)?;

        let exemption = "iptables-nft -I DOCKER-USER -i docker_gwbridge -j ACCEPT
            iptables-nft -I DOCKER-USER -o docker_gwbridge -m conntrack --ctstate ESTABLISHED -j ACCEPT";
        n1.script(exemption, &[])?;
        wait_for_answers(2).map(drop)
    });
}
