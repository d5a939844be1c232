//! The behaviour of `netctl exec` that is the same for processes and containers.

use anyhow::{Context, ensure};
use lab::{Host, Output, Process, eventually};

use crate::managers::SETTLED;

/// Starts the service `web` on `node`, as [`check_all`] expects it.
pub fn create_web(manager: &Host, node: &Host, flags: &str) -> anyhow::Result<()> {
    let place = format!("--constraint node.hostname=={}", node.name());
    let run = "--hostname inside -u 65534 -w /proc -e A=task -e B=task";
    manager
        .netctl(&format!("service create web {place} {run} {flags} -- sleep 999"))?
        .ok()?;
    Ok(())
}

pub fn check_all(client: &Host, node: &Host) -> anyhow::Result<()> {
    surroundings(client).context("surroundings")?;
    statuses(client).context("statuses")?;
    streams(client).context("streams")?;
    client
        .run(&["python3", "-c", include_str!("exec_terminal.py"), "web"])?
        .ok()
        .context("terminal")?;
    vanishing_client(client, node).context("a client that vanishes")
}

/// Runs a line of the shell, which must end with `code` and print exactly `stdout`.
pub fn expect(host: &Host, line: &str, code: i32, stdout: &str) -> anyhow::Result<Output> {
    let output = host.run(&["sh", "-c", line])?;
    ensure!(output.code == code && output.stdout == stdout, "{output:?}");
    Ok(output)
}

fn surroundings(host: &Host) -> anyhow::Result<()> {
    let show = "sh -c 'echo $(hostname) $(id -u) $(pwd) $A $B $(grep -c 127.0.0.11 /etc/resolv.conf) >/dev/stdout'";
    expect(
        host,
        &format!("netctl exec web.1 -- {show}"),
        0,
        "inside 65534 /proc task task 1\n",
    )?;
    expect(
        host,
        &format!("B=here netctl exec -u root -w /etc -e A=flag -e B web {show}"),
        0,
        "inside 0 /etc flag here 1\n",
    )?;
    Ok(())
}

fn statuses(host: &Host) -> anyhow::Result<()> {
    for (arguments, code, message) in [
        ("web -- sh -c 'kill -9 $$'", 137, ""),
        ("web -- no-such-program", 127, "no-such-program"),
        ("-t web -- /no/program", 127, "/no/program"),
        ("web -- /etc/passwd", 126, "ermission denied"),
        ("-u no-such-user web -- true", 126, "no-such-user"),
        ("-w /no/folder web -- true", 126, "/no/folder"),
        ("-w etc web -- true", 2, "not absolute"),
        ("web.2 -- true", 1, "no task or service web.2"),
    ] {
        let output = expect(host, &format!("netctl exec {arguments}"), code, "")?;
        ensure!(output.stderr.contains(message), "{output:?}");
    }
    Ok(())
}

fn streams(host: &Host) -> anyhow::Result<()> {
    let output = expect(
        host,
        "echo unsent | netctl exec web -- sh -c 'cat; echo out; echo err >&2; exit 7'",
        7,
        "out\n",
    )?;
    ensure!(output.stderr == "err\n", "{output:?}");
    expect(host, "head -c 20000000 /dev/urandom >/run/data", 0, "")?;
    let echo = expect(host, "netctl exec -i web -- cat </run/data | cmp - /run/data", 0, "")?;
    println!("20 MB there and back: {:?}", echo.took);
    expect(host, "yes | netctl exec -i web -- head -n 1", 0, "y\n")?;
    expect(host, "netctl exec web -- yes | head -n 1", 0, "y\n")?;
    expect(host, "netctl exec -t web -- seq 20000 | wc -l", 0, "20000\n")?;
    Ok(())
}

/// Starts a command with a child, both silent. `prelude` runs first.
pub fn start_sleeper(host: &Host, input: &str, prelude: &str) -> anyhow::Result<Process> {
    let line = format!("exec netctl exec -i web -- sh -c '{prelude} sleep 4711 & echo started; wait' <{input}");
    let mut client = host.spawn("exec", &["sh", "-c", &line])?;
    client.line("started", SETTLED)?;
    Ok(client)
}

fn sleeper_runs(node: &Host) -> anyhow::Result<bool> {
    Ok(node
        .run(&["sh", "-c", "grep -qs 'sleep.471[1]' /proc/[0-9]*/cmdline"])?
        .success())
}

pub fn sleeper_ends(node: &Host) -> anyhow::Result<()> {
    eventually("the command to end", SETTLED, || Ok(!sleeper_runs(node)?)).map(drop)
}

fn vanishing_client(host: &Host, node: &Host) -> anyhow::Result<()> {
    // The second client fills every buffer on the way with input that nobody reads.
    for (input, prelude) in [("/dev/null", r#"trap "" HUP;"#), ("/dev/zero", "sleep 1;")] {
        let mut client = start_sleeper(host, input, prelude)?;
        expect(host, "netctl exec web -- echo beside", 0, "beside\n")?;
        ensure!(sleeper_runs(node)?);
        client.kill();
        sleeper_ends(node).context(input)?;
    }
    Ok(())
}
