//! `--socket ssh://` from a laptop, against an sshd with its default limits. Its log counts the logins.

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually};
use netd_client::{Client, WatchEvent};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tests::{exec::create_web, in_cluster, managers::SETTLED, ssh::allow_ssh};
use tokio::task::JoinSet;

const ADDRESS: &str = "ssh://root@n1";
/// Is set where the test runs itself again on the laptop, as a program that uses the Rust client.
const ON_LAPTOP: &str = "NETD_STORY_ON_LAPTOP";

struct Hosts<'a> {
    laptop: &'a Host,
    server: &'a Host,
}

impl<'a> Hosts<'a> {
    fn prepare(lab: &'a Lab) -> Result<Self> {
        let (laptop, server) = (lab.client()?, lab.host("n1")?);
        allow_ssh(laptop, &lab.nodes()[..1])?;
        laptop.script("mkdir /run/tmp", &[])?;
        // bash reads this file for each command that sshd starts.
        server.script(
            "echo 'echo >>/run/ssh/sessions' >/run/ssh/home/.bashrc; : >/run/ssh/sessions",
            &[],
        )?;
        Ok(Hosts { laptop, server })
    }

    fn logins(&self) -> Result<usize> {
        let log = fs::read_to_string(self.server.folder().join("sshd.log"))?;
        Ok(log.matches("Accepted publickey").count())
    }

    fn sessions(&self) -> Result<usize> {
        Ok(fs::read(self.server.path_from_outside("/run/ssh/sessions"))?.len())
    }

    /// Runs a script on the laptop, and fails unless that takes `expected` logins.
    fn expect_logins(&self, expected: usize, script: &str) -> Result<()> {
        let before = self.logins()?;
        let script = format!("export TMPDIR=/run/tmp NETD_SOCKET={ADDRESS}; {script}");
        self.laptop.script(&script, &[])?;
        let logins = self.logins()? - before;
        ensure!(logins == expected, "{logins} logins for: {script}");
        Ok(())
    }

    /// Starts `netctl events`, and waits for its first line.
    fn follow_events(&self) -> Result<Process> {
        let line = format!("env TMPDIR=/run/tmp netctl --socket {ADDRESS} events --since 1h");
        let mut events = self.laptop.spawn("events", &Vec::from_iter(line.split(' ')))?;
        events.line("web", SETTLED)?;
        Ok(events)
    }

    fn expect_no_leftovers(&self) -> Result<()> {
        eventually("ssh's processes and sockets to go", SETTLED, || {
            // The master, its sessions and its cleaner all name the directory of the control socket.
            Ok(self.laptop.processes("/run/tmp/")?.is_empty()
                && self.server.processes("dial-stdio")?.is_empty()
                && self.laptop.script("ls -A /run/tmp", &[])?.stdout.is_empty())
        })
        .map(drop)
    }
}

#[test]
fn the_real_sshd_sees_one_login_for_a_command() {
    in_cluster("ssh-logins", 1, |lab| {
        let hosts = Hosts::prepare(lab)?;
        create_web(hosts.server, hosts.server, "")?;
        for script in [
            "netctl service scale web=2",
            "netctl status",
            r#"test "$(echo in | netctl exec -i web -- cat)" = in"#,
            "cd /run; netctl support-bundle; tar -xzOf netd-*.tar.gz --wildcards '*/tasks.json' | grep -q web",
        ] {
            hosts.expect_logins(1, script)?;
        }
        hosts.expect_no_leftovers()?;

        signals_leave_nothing(&hosts).context("signals")?;
        a_watch_logs_in_again(&hosts).context("a lost connection")?;
        the_users_master_is_used(&hosts).context("the user's configuration")
    });
}

fn signals_leave_nothing(hosts: &Hosts<'_>) -> Result<()> {
    for signal in [Signal::SIGINT, Signal::SIGKILL] {
        let mut events = hosts.follow_events()?;
        let modes = hosts.laptop.script("stat -c %a /run/tmp/* /run/tmp/*/*", &[])?.stdout;
        ensure!(modes == "700\n600\n", "{modes}");

        events.signal(signal)?;
        events.wait(SETTLED)?;
        hosts.expect_no_leftovers().context(signal)?;
    }
    Ok(())
}

fn a_watch_logs_in_again(hosts: &Hosts<'_>) -> Result<()> {
    let before = hosts.logins()?;
    let mut events = hosts.follow_events()?;

    // The server closes the first connection. The second one only falls silent.
    for (network, signal) in [("closed", Signal::SIGKILL), ("silent", Signal::SIGSTOP)] {
        let mut connections = hosts.server.processes("sshd: root")?;
        connections.extend(hosts.server.processes("sshd-session: root")?);
        for pid in connections {
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.try_into()?), signal)?;
        }
        hosts.server.netctl(&format!("network create {network}"))?.ok()?;
        events.line(network, SETTLED * 2)?;
    }
    let logins = hosts.logins()? - before;
    ensure!(logins == 3, "{logins} logins");

    events.signal(Signal::SIGINT)?;
    events.wait(SETTLED).map(drop)
}

fn the_users_master_is_used(hosts: &Hosts<'_>) -> Result<()> {
    let config = hosts.laptop.folder().join("ssh/config");
    let original = fs::read_to_string(&config)?;
    let sharing = format!("ControlMaster auto\nControlPath /run/own-%C\n{original}");

    // Without `ControlPersist`, the user's master would end with its first session.
    fs::write(&config, &sharing)?;
    hosts.expect_logins(1, "netctl status")?;

    fs::write(&config, format!("ControlPersist 10m\n{sharing}"))?;
    hosts.expect_logins(1, "netctl status; netctl status")?;
    fs::write(&config, sharing)?;
    hosts.expect_logins(0, "netctl status; ssh -O exit root@n1")
}

#[test]
fn the_real_sshd_carries_concurrent_requests_and_streams() -> Result<()> {
    if let Ok(streams) = env::var(ON_LAPTOP) {
        return tokio::runtime::Runtime::new()?.block_on(request_beside_streams(streams.parse()?));
    }

    in_cluster("ssh-sessions", 1, |lab| {
        let hosts = Hosts::prepare(lab)?;
        let this = env::current_exe()?.display().to_string();
        let test = "ssh_logins::the_real_sshd_carries_concurrent_requests_and_streams";
        for (streams, logins) in [(0, 1), (8, 1), (12, 2)] {
            let before = hosts.sessions()?;
            hosts.expect_logins(logins, &format!("{ON_LAPTOP}={streams} {this} --exact {test}"))?;
            // On a busy machine, a few idle connections may expire.
            let sessions = hosts.sessions()? - before;
            ensure!((1..40).contains(&sessions), "{sessions} remote processes");
        }
        hosts.expect_no_leftovers()
    });
    Ok(())
}

/// Opens `streams` watches, and then makes 100 reads and 20 writes at once.
async fn request_beside_streams(streams: usize) -> Result<()> {
    let client = Client::to(ADDRESS.parse()?);
    let mut watches = Vec::new();
    for _ in 0..streams {
        let mut watch = client.watch::<Value>("/v1/watch/events", |_| None);
        let event = watch.next().await;
        ensure!(matches!(event, WatchEvent::Up), "{event:?}");
        watches.push(watch);
    }

    let mut requests = JoinSet::new();
    for number in 0..120 {
        let client = client.clone();
        requests.spawn(async move {
            match number % 6 {
                0 => client.put::<Value>("/v1/networks/app", &json!({})).await,
                _ => client.get("/v1/nodes").await,
            }
        });
    }
    for result in requests.join_all().await {
        result?;
    }
    Ok(())
}
