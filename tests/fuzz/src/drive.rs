//! Runs a fuzz target on mutated examples, and minimises inputs that make it panic.

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Once,
    time::{Duration, Instant},
};

use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike,
};
use rand::{SeedableRng, rngs::StdRng};

use crate::{FuzzTarget, mutate};

/// Limit of CPU time for one input. A slower one could be replayed as a denial of service.
pub const SLOW: Duration = Duration::from_secs(2);
/// Attempts at minimising an input.
const CUTS: usize = 4000;

/// A panic or timeout of a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The minimised input.
    pub input: Vec<u8>,
    /// The panic and its location, or the time taken.
    pub what: String,
}

thread_local! {
    /// This thread's last panic while a target ran.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static TRYING: RefCell<bool> = const { RefCell::new(false) };
}

/// Silences panics in targets. Each is reported once, with its input.
fn quietly() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if TRYING.with(|t| *t.borrow()) {
                PANIC.with(|p| *p.borrow_mut() = Some(info.to_string()));
            } else {
                before(info);
            }
        }));
    });
}

/// The CPU time of this thread, which a busy machine does not stretch.
pub fn cpu_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_THREAD).expect("Linux counts each thread's time");
    Duration::from_micros(
        (usage.user_time() + usage.system_time())
            .num_microseconds()
            .unsigned_abs(),
    )
}

/// Runs a target on one input and returns the fault, if any.
pub fn once(target: &FuzzTarget, input: &[u8]) -> Option<String> {
    quietly();
    let begun = cpu_time();
    TRYING.with(|t| *t.borrow_mut() = true);
    let done = catch_unwind(AssertUnwindSafe(|| (target.open)(input)));
    TRYING.with(|t| *t.borrow_mut() = false);
    let took = cpu_time().saturating_sub(begun);
    match done {
        Err(_) => Some(
            PANIC
                .with(|p| p.borrow_mut().take())
                .unwrap_or_else(|| "a panic".into()),
        ),
        Ok(()) => (took > SLOW).then(|| format!("it took more than {} s of CPU time", SLOW.as_secs())),
    }
}

/// Fuzzes a target for `limit`; equal seeds give equal inputs. Returns the number of inputs and the first fault.
pub fn drive(target: &FuzzTarget, seed: u64, limit: Duration) -> (u64, Option<Fault>) {
    let seeds = (target.seeds)();
    let mut rng = StdRng::seed_from_u64(seed);
    let begun = Instant::now();
    let mut tried = 0;
    for seed in &seeds {
        tried += 1;
        if let Some(what) = once(target, seed) {
            return (tried, Some(shortest(target, seed.clone(), what)));
        }
    }
    while begun.elapsed() < limit {
        let input = mutate::mutated(&seeds, &mut rng);
        tried += 1;
        if let Some(what) = once(target, &input) {
            return (tried, Some(shortest(target, input, what)));
        }
    }
    (tried, None)
}

/// A panic's source location. Panics at one location count as one fault.
fn location(what: &str) -> &str {
    what.lines().next().unwrap_or(what)
}

fn shortest(target: &FuzzTarget, mut input: Vec<u8>, mut what: String) -> Fault {
    let mut left = match what.starts_with("panicked") {
        true => CUTS,
        // Slow inputs are not minimised.
        false => 0,
    };
    let mut step = input.len().div_ceil(2);
    while step > 0 {
        let mut at = 0;
        while at < input.len() && left > 0 {
            left -= 1;
            let mut shorter = input.clone();
            shorter.drain(at..(at + step).min(input.len()));
            match once(target, &shorter) {
                Some(now) if location(&now) == location(&what) => (input, what) = (shorter, now),
                _ => at += step,
            }
        }
        step /= 2;
    }
    Fault { input, what }
}
