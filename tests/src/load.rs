//! Background clients that must not notice a change, and servers that report their release.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::traffic::{HeldConnections, Tally};
use lab::{Host, Process};

/// Short connections a second. User-Mode Linux manages about 750 if it does nothing else, and never recovers from a
/// backlog.
fn short_rate() -> String {
    let is_uml = std::env::var("NETD_LANE").is_ok_and(|lane| lane == "ipvs");
    crate::rate(if is_uml { 150 } else { 500 })
}

/// The tasks' command: the lab's server, named after the release.
pub fn command(host: &Host, release: &str) -> String {
    format!("{} serve --port 80 --one-thread --task {release}", host.tool())
}

/// Clients with short and long connections. They run for a minimum time, then until stopped.
pub struct Load {
    /// None: long connections alone.
    short: Option<Process>,
    long: Process,
    /// They end when this file is there.
    over: PathBuf,
}

impl Load {
    /// Starts the clients and returns after they have connected once.
    pub fn start(client: &Host, name: &str, to: &str, seconds: u32) -> anyhow::Result<Load> {
        let length = seconds.to_string();
        let over = client.folder().join(format!("{name}.over"));
        let until = over.display().to_string();
        // A closed connection holds its port for a minute, which would exhaust the default range.
        // Once the 32,256 even ports are held, each connect(2) searches them all.
        let ports = "cd /proc/sys/net/ipv4 && echo 1024 65535 >ip_local_port_range && echo 28000 >tcp_max_tw_buckets";
        client.run(&["sh", "-c", ports])?.ok()?;
        let mut short = client.spawn(
            &format!("{name}-short"),
            &[
                "lab-tool",
                "tally",
                "--to",
                to,
                "--rate",
                &short_rate(),
                "--duration",
                &length,
                "--until",
                &until,
                "--announce",
            ],
        )?;
        let load = Load::start_long(client, name, to, seconds)?;
        short.line("ready", Duration::from_secs(20))?;
        Ok(Load {
            short: Some(short),
            ..load
        })
    }

    /// Like [`Load::start`], with only long connections.
    pub fn start_long(client: &Host, name: &str, to: &str, seconds: u32) -> anyhow::Result<Load> {
        let over = client.folder().join(format!("{name}.over"));
        let (seconds, until) = (seconds.to_string(), over.display().to_string());
        let mut long = client.spawn(
            &format!("{name}-long"),
            &[
                "lab-tool",
                "hold",
                "--to",
                to,
                "--duration",
                &seconds,
                "--until",
                &until,
                "--life",
                "2",
                "--announce",
            ],
        )?;
        long.line("ready", Duration::from_secs(20))?;
        Ok(Load {
            short: None,
            long,
            over,
        })
    }

    /// Whether the load still runs. It ends by itself after ten times its duration, so the change under test must
    /// finish earlier.
    pub fn runs(&mut self) -> bool {
        let short = self.short.as_mut();
        short.is_none_or(|s| s.ended().is_none()) && self.long.ended().is_none()
    }

    /// Stops the clients after their minimum time, and checks that nothing failed.
    pub fn unharmed(mut self, what: &str) -> anyhow::Result<()> {
        fs::write(&self.over, "").context("ending the load")?;
        let short: Option<Tally> = self.short.as_mut().map(report).transpose()?;
        let long: HeldConnections = report(&mut self.long)?;
        println!("{what}: long {long:?}");
        if let Some(short) = short {
            println!("{what}: short {short}, longest gap {} ms", short.longest_gap_ms);
            ensure!(
                short.errors() == 0 && short.tried > 0,
                "{what}: short connections: {short}"
            );
        }
        ensure!(
            long.errors() == 0 && long.requests > 0,
            "{what}: long connections: {long:?}"
        );
        ensure!(
            long.cut == 0,
            "{what}: long connections were cut within the drain timeout: {long:?}"
        );
        Ok(())
    }
}

/// Datagrams at a steady rate, each a new flow. None is repeated, so the load notices a single lost packet.
pub struct Datagrams {
    process: Process,
    over: PathBuf,
}

impl Datagrams {
    /// `rate` is in datagrams a second. The load lasts from `seconds` to ten times as long.
    pub fn start(client: &Host, name: &str, to: &str, rate: u32, seconds: u32) -> anyhow::Result<Datagrams> {
        Datagrams::start_with_timeout(client, name, to, rate, seconds, Duration::from_secs(2))
    }

    /// A datagram counts as lost after `timeout`.
    pub fn start_with_timeout(
        client: &Host,
        name: &str,
        to: &str,
        rate: u32,
        seconds: u32,
        timeout: Duration,
    ) -> anyhow::Result<Datagrams> {
        let ms = timeout.as_millis();
        let over = client.folder().join(format!("{name}.over"));
        let (rate, until) = (crate::rate(rate), over.display());
        let words = format!("--to {to} --udp --rate {rate} --duration {seconds} --until {until} --timeout-ms {ms}");
        let process = crate::start_tally(client, name, &words)?;
        Ok(Datagrams { process, over })
    }

    pub fn finish(mut self) -> anyhow::Result<Tally> {
        ensure!(self.process.ended().is_none(), "the datagrams ended early");
        fs::write(&self.over, "").context("ending the load")?;
        report(&mut self.process)
    }

    /// Stops the client, and checks that every datagram was answered.
    pub fn unharmed(self, what: &str) -> anyhow::Result<()> {
        let seen = self.finish()?;
        println!("{what}: datagrams {seen}");
        ensure!(seen.errors() == 0 && seen.tried > 0, "{what}: datagrams: {seen}");
        Ok(())
    }
}

/// Parses a client's final report.
fn report<T: serde::de::DeserializeOwned>(process: &mut Process) -> anyhow::Result<T> {
    let done = process.wait(Duration::from_secs(90))?.ok()?;
    let line = done.stdout.lines().last().unwrap_or_default();
    serde_json::from_str(line).with_context(|| format!("not a report: {}", done.all()))
}

/// The releases that answer. Fails on an unanswered request.
pub fn releases(client: &Host, to: &str) -> anyhow::Result<Vec<String>> {
    let seen = crate::all_answered(client, None, &format!("--to {to} -n 60"))?;
    let mut names: Vec<String> = seen
        .answered
        .keys()
        .filter_map(|who| Some(who.split_once('/')?.1.to_owned()))
        .collect();
    names.sort_unstable();
    names.dedup();
    Ok(names)
}
