//! `lab-tool tally`: many short connections, and who answered them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lab::traffic::Tally;

use crate::attempt::{Answer, Try, Way, attempt, millis};
use crate::report;
use crate::steady::{self, Plan};

/// Tries that may wait for an answer at once.
const MOST_OPEN: f64 = 2000.0;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// `host:port`, looked up before each try.
    #[arg(long)]
    to: String,
    /// Datagrams instead of connections.
    #[arg(long)]
    udp: bool,
    /// Associations of SCTP instead of connections.
    #[arg(long, conflicts_with_all = ["udp", "bye"])]
    sctp: bool,
    /// Number of tries.
    #[arg(long, short = 'n', default_value_t = 100)]
    count: u64,
    /// Independent attempts per second. By default they run one after another.
    #[arg(long)]
    rate: Option<f64>,
    /// Try for so many seconds instead of a count (with --rate).
    #[arg(long, requires = "rate")]
    duration: Option<f64>,
    /// Continue past --duration until this file exists, for at most ten times as long.
    #[arg(long, requires = "duration", value_name = "FILE")]
    until: Option<PathBuf>,
    /// A try fails after so many milliseconds.
    #[arg(long, default_value_t = 1000)]
    timeout_ms: u64,
    /// Let the server close, which frees the local port at once instead of a minute later.
    #[arg(long, conflicts_with = "udp")]
    bye: bool,
    /// Local ports to use in turn, as `first-last`. By default the kernel chooses.
    #[arg(long, value_parser = ports, value_name = "FIRST-LAST", conflicts_with = "rate")]
    ports: Option<(u16, u16)>,
    /// Say `ready` on standard error before the first try.
    #[arg(long)]
    announce: bool,
}

fn ports(text: &str) -> Result<(u16, u16), String> {
    let both = text
        .split_once('-')
        .and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
    both.filter(|(first, last): &(u16, u16)| 0 < *first && first <= last)
        .ok_or_else(|| "wants FIRST-LAST, such as 50000-50899".to_owned())
}

impl Args {
    fn way(&self) -> Way {
        match (self.udp, self.bye) {
            _ if self.sctp => Way::Sctp,
            (true, _) => Way::Datagram,
            (false, false) => Way::Connection,
            (false, true) => Way::Bye,
        }
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let timeout = Duration::from_millis(args.timeout_ms);
    let count = match (args.rate, args.duration) {
        (Some(rate), _) if !(rate > 0.0 && rate * timeout.as_secs_f64() <= MOST_OPEN) => {
            bail!("--rate times --timeout-ms leaves more than {MOST_OPEN} tries open at once")
        }
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "bounded by the guard above"
        )]
        (Some(rate), Some(seconds)) => (rate * seconds).round() as u64,
        _ => args.count,
    };
    if args.announce {
        eprintln!("ready");
    }
    let start = Instant::now();
    let most = match args.until {
        Some(_) => count.saturating_mul(10),
        None => count,
    };
    // Only for literal addresses: a name needs a blocking lookup before each attempt.
    if let (Some(rate), Ok(to), false) = (args.rate, args.to.parse(), args.sctp) {
        let plan = Plan {
            to,
            way: args.way(),
            rate,
            count,
            most,
            until: args.until.clone(),
            timeout,
        };
        return report(&summary(steady::run(&plan, start)?, start));
    }
    let (send, results) = mpsc::channel();
    match args.rate {
        None => {
            for number in 0..count {
                let _ = send.send(attempt(&args.to, args.way(), own(args.ports, number), number, timeout));
            }
        }
        Some(rate) => {
            let mut workers = Workers::new(args, timeout, &send);
            for number in 0..most {
                if number >= count && args.until.as_ref().is_none_or(|file| file.exists()) {
                    break;
                }
                #[allow(clippy::cast_precision_loss, reason = "a count of tries")]
                let due = Duration::from_secs_f64(number as f64 / rate);
                std::thread::sleep(due.saturating_sub(start.elapsed()));
                workers.make(number)?;
            }
        }
    }
    drop(send);
    let tally = summary(results.into_iter().collect(), start);
    report(&tally)
}

/// A thread pool that grows when all threads are busy, so no attempt waits. A thread per attempt would cost more than
/// the attempt.
struct Workers<'a> {
    args: &'a Args,
    timeout: Duration,
    results: &'a mpsc::Sender<Try>,
    due: mpsc::Sender<u64>,
    taken: Arc<Mutex<mpsc::Receiver<u64>>>,
    idle: Arc<AtomicUsize>,
}

impl<'a> Workers<'a> {
    fn new(args: &'a Args, timeout: Duration, results: &'a mpsc::Sender<Try>) -> Workers<'a> {
        let (due, taken) = mpsc::channel();
        Workers {
            args,
            timeout,
            results,
            due,
            taken: Arc::new(Mutex::new(taken)),
            idle: Arc::default(),
        }
    }

    /// Starts an attempt immediately.
    fn make(&mut self, number: u64) -> anyhow::Result<()> {
        let take = |idle: usize| idle.checked_sub(1);
        let found = self.idle.fetch_update(Ordering::AcqRel, Ordering::Acquire, take);
        if found.is_err() {
            let (results, to, way) = (self.results.clone(), self.args.to.clone(), self.args.way());
            let (timeout, taken, idle) = (self.timeout, self.taken.clone(), self.idle.clone());
            std::thread::Builder::new()
                .stack_size(128 * 1024)
                .spawn(move || {
                    let next = || taken.lock().unwrap_or_else(PoisonError::into_inner).recv();
                    while let Ok(number) = next() {
                        let _ = results.send(attempt(&to, way, None, number, timeout));
                        idle.fetch_add(1, Ordering::AcqRel);
                    }
                })
                .context("starting a thread for a try")?;
        }
        self.due.send(number).context("handing a try to a thread")
    }
}

fn summary(mut tries: Vec<Try>, start: Instant) -> Tally {
    tries.sort_by_key(|t| t.ended);
    let mut tally = Tally {
        tried: tries.len() as u64,
        ..Tally::default()
    };
    let mut last = start;
    for Try { started, ended, result } in tries {
        match result {
            Ok(Answer { who, seen_as, own }) => {
                tally.longest_gap_ms = tally.longest_gap_ms.max(millis(ended - last));
                last = ended;
                let latest = tally.last_answer_at.entry(who.clone()).or_default();
                *latest = (*latest).max(started);
                *tally.answered.entry(who).or_default() += 1;
                *tally.seen_as.entry(seen_as).or_default() += 1;
                tally.address_kept += u64::from(seen_as == own);
                tally.own.insert(own);
            }
            Err(kind) => {
                *tally.failed.entry(kind).or_default() += 1;
                tally.first_failure_at = Some(tally.first_failure_at.map_or(started, |t| t.min(started)));
                tally.last_failure_at = Some(tally.last_failure_at.map_or(started, |t| t.max(started)));
            }
        }
    }
    tally.longest_gap_ms = tally.longest_gap_ms.max(millis(last.elapsed()));
    tally.took_ms = millis(start.elapsed());
    tally
}

/// The local port of an attempt. Each run starts elsewhere, because the last run's ports stay in use for a while.
fn own(ports: Option<(u16, u16)>, number: u64) -> Option<u16> {
    let (first, last) = ports?;
    let count = u64::from(last - first) + 1;
    let begin = u64::from(std::process::id()) * 61;
    Some(first + u16::try_from((begin + number) % count).unwrap_or(0))
}
