//! Tells work from idle time. The guest's clock counts instructions only while its one CPU works.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};

/// Instructions in a second of work.
pub(crate) const PER_SECOND: f64 = 1e9;

/// How often [`ensure_busy`] reads the idle time.
const SAMPLE: Duration = Duration::from_millis(2);

/// Idle time since boot. `/proc/stat` has it only in steps of 10 ms.
fn idle_time() -> anyhow::Result<Duration> {
    let timers = std::fs::read_to_string("/proc/timer_list").context("reading /proc/timer_list")?;
    let nanoseconds = timers
        .split_once(".idle_sleeptime")
        .and_then(|(_, rest)| rest.split_whitespace().nth(1));
    Ok(Duration::from_nanos(
        nanoseconds.context("/proc/timer_list has no idle time")?.parse()?,
    ))
}

/// Sleeps for `time`, and returns the instructions that the whole guest ran in each second of it.
pub(crate) fn rate_during(time: Duration) -> anyhow::Result<f64> {
    let (start, before) = (Instant::now(), idle_time()?);
    thread::sleep(time);
    let idle = idle_time()?.saturating_sub(before);
    Ok((1.0 - idle.div_duration_f64(start.elapsed())) * PER_SECOND)
}

/// Fails if `load`, which returns its seconds, lets the CPU idle: its wait for a timer would count as instructions. A
/// program also idles while it starts, so this looks for one unbroken stretch of work.
pub(super) fn ensure_busy(load: impl FnOnce() -> anyhow::Result<f64> + Send) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let load = scope.spawn(load);
        let (mut since, mut idle, mut longest) = (Instant::now(), idle_time()?, Duration::ZERO);
        while !load.is_finished() {
            thread::sleep(SAMPLE);
            longest = longest.max(since.elapsed());
            let now = idle_time()?;
            if now != idle {
                (since, idle) = (Instant::now(), now);
            }
        }
        let seconds = load.join().map_err(|_| anyhow!("the load panicked"))??;
        ensure!(
            longest.as_secs_f64() >= 0.9 * seconds,
            "a load of {seconds} s kept the CPU busy for only {longest:?} in a row, so its time is no count of instructions"
        );
        Ok(())
    })
}
