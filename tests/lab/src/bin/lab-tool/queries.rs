//! `lab-tool queries`: asks the DNS server at 127.0.0.11 for addresses, and counts the answers.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lab::traffic::{Queries, address_query};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// A file with one name a line. With --rate, its removal ends the run.
    names: PathBuf,
    /// Seconds.
    #[arg(long)]
    duration: f64,
    /// Queries that are sent before their answers are read.
    #[arg(long, default_value_t = 1)]
    window: u16,
    /// Queries per second. Default: as many as possible.
    #[arg(long)]
    rate: Option<f64>,
    /// How long to wait for an answer.
    #[arg(long, default_value_t = 5000)]
    timeout_ms: u64,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<Queries> {
    let names = std::fs::read_to_string(&args.names).with_context(|| format!("reading {}", args.names.display()))?;
    let queries: Vec<Vec<u8>> = names.lines().map(address_query).collect();
    ensure!(!queries.is_empty(), "{} has no name", args.names.display());
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect("127.0.0.11:53")?;
    socket.set_read_timeout(Some(Duration::from_millis(args.timeout_ms)))?;
    eprintln!("ready");

    let (mut queries, mut report, mut reply) = (queries.iter().cycle(), Queries::default(), [0; 512]);
    let (start, cpu_before, mut last_answer) = (Instant::now(), cpu_seconds()?, 0.0);
    while report.seconds < args.duration {
        let window = queries.by_ref().take(args.window.into());
        let sent = window.filter(|query| socket.send(query).is_ok()).count();
        let answer_counts = (0..sent).map_while(|_| socket.recv(&mut reply).ok().map(|_| reply[7]));
        let answered = answer_counts.filter(|count| *count > 0).count() as u64;
        report.answered += answered;
        report.lost += u64::from(args.window) - answered;
        report.seconds = start.elapsed().as_secs_f64();
        report.longest_pause = report.longest_pause.max(report.seconds - last_answer);
        if answered > 0 {
            last_answer = report.seconds;
        }
        if let Some(rate) = args.rate {
            if !args.names.exists() {
                break;
            }
            let due = (report.answered + report.lost) as f64 / rate;
            std::thread::sleep(Duration::from_secs_f64((due - report.seconds).max(0.0)));
        }
    }
    report.cpu_seconds = cpu_seconds()? - cpu_before;
    Ok(report)
}

fn cpu_seconds() -> anyhow::Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}
