//! `lab-tool tally --rate`: connections or datagrams at a steady rate, independent of one another.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;

use crate::answer::plain;
use crate::attempt::{Answer, Try, Way, answer, answer_to, kind, millis};
use crate::crowd::{self, Interest, Line, Progress};

/// How often to check whether the file [`Plan::until`] exists.
const LOOK: Duration = Duration::from_millis(50);
/// Overdue attempts that a stalled client makes at once. More would stall it again, and overflow the servers' queues.
const LARGEST_BURST: u64 = 64;

pub(crate) struct Plan {
    pub(crate) to: SocketAddr,
    pub(crate) way: Way,
    /// Attempts per second.
    pub(crate) rate: f64,
    /// Minimum number of attempts.
    pub(crate) count: u64,
    /// Maximum number of attempts. Those beyond `count` stop once the file exists.
    pub(crate) most: u64,
    pub(crate) until: Option<PathBuf>,
    /// Applies to each wait separately.
    pub(crate) timeout: Duration,
}

/// A try under way.
struct Open {
    number: u64,
    /// Milliseconds since 1970.
    started: u64,
    stream: TcpStream,
    waits: Interest,
    deadline: Instant,
    line: Line,
}

/// Returns the outcome of each attempt.
pub(crate) fn run(plan: &Plan, start: Instant) -> anyhow::Result<Vec<Try>> {
    let since_1970 = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let mut tries = Vec::new();
    let mut open: Vec<Open> = Vec::new();
    let (mut made, mut most, mut look) = (0, plan.most, start);
    let mut origin = start;
    loop {
        let now = Instant::now();
        origin += now.saturating_duration_since(due(made + LARGEST_BURST, plan.rate, origin));
        if made >= plan.count && made < most && now >= look {
            look = now + LOOK;
            if plan.until.as_ref().is_none_or(|file| file.exists()) {
                most = made;
            }
        }
        while made < most && due(made, plan.rate, origin) <= now {
            // The actual start. After a stall of the client, many attempts are due, and each takes time to begin.
            let now = Instant::now();
            let started = millis(since_1970 + (now - start));
            match begin(plan, made) {
                Ok((stream, waits)) => open.push(Open {
                    number: made,
                    started,
                    stream,
                    waits,
                    deadline: now + plan.timeout,
                    line: Line::new(),
                }),
                Err(error) => tries.push(Try {
                    started,
                    ended: now,
                    result: Err(kind(error)),
                }),
            }
            made += 1;
        }
        let next = (made < most).then(|| due(made, plan.rate, origin));
        let Some(first) = open.iter().map(|o| o.deadline).chain(next).min() else {
            return Ok(tries);
        };
        // Only a look after its deadline fails an attempt. The client may stall between a look and the clock.
        let looked = Instant::now();
        let ready = crowd::wait(open.iter().map(|o| (&o.stream, o.waits)), looked, Some(first));
        let mut ready = ready.context("waiting for answers")?.into_iter();
        let now = Instant::now();
        open.retain_mut(|one| {
            let result = match ready.next() {
                Some(true) => one.go_on(plan),
                _ if one.deadline <= looked => Some(Err("timed out".to_owned())),
                _ => None,
            };
            let goes_on = result.is_none();
            tries.extend(result.map(|result| Try {
                started: one.started,
                ended: now,
                result,
            }));
            goes_on
        });
    }
}

/// When a try is due.
fn due(number: u64, rate: f64, start: Instant) -> Instant {
    #[allow(clippy::cast_precision_loss, reason = "a count of tries")]
    let after = Duration::from_secs_f64(number as f64 / rate);
    start + after
}

/// Starts an attempt and returns the readiness to wait for.
fn begin(plan: &Plan, number: u64) -> std::io::Result<(TcpStream, Interest)> {
    if plan.way != Way::Datagram {
        return Ok((crowd::begin(plan.to)?, Interest::Writable));
    }
    let socket = crowd::datagrams(plan.to)?;
    crowd::ask(&socket, number.to_string().as_bytes())?;
    Ok((socket, Interest::Readable))
}

impl Open {
    /// Advances the attempt and returns its outcome once known.
    fn go_on(&mut self, plan: &Plan) -> Option<Result<Answer, String>> {
        match self.step(plan) {
            Ok(true) => {
                let text = self.line.text();
                if text.lines().count() > 1 {
                    return Some(Err("more than one answer".to_owned()));
                }
                let own = self.stream.local_addr().map_err(kind);
                Some(own.map(|own| plain(own.ip())).and_then(|own| match plan.way {
                    Way::Datagram => answer_to(self.number, text, own),
                    _ => answer(text, own),
                }))
            }
            Ok(false) => None,
            Err(error) => Some(Err(kind(error))),
        }
    }

    /// Whether its answer is whole.
    fn step(&mut self, plan: &Plan) -> std::io::Result<bool> {
        if self.waits == Interest::Writable {
            let request = if plan.way == Way::Bye { b"BYE\n" } else { b"WHO\n" };
            crowd::ask(&self.stream, request)?;
            (self.waits, self.deadline) = (Interest::Readable, Instant::now() + plan.timeout);
            return Ok(false);
        }
        Ok(match self.line.read(&self.stream)? {
            // A datagram is complete even without a newline.
            Progress::Part => plan.way == Way::Datagram && !self.line.text().is_empty(),
            Progress::Whole => plan.way != Way::Bye,
            Progress::End => true,
        })
    }
}
