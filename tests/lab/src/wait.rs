//! Polls for conditions that send no event.

use std::time::{Duration, Instant};

use anyhow::bail;

const SHORTEST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Polls `look` until it yields a value. After `limit`, fails with the last reason that it gave.
///
/// Most polls start a program, so the pauses grow. The time taken may be an eighth too long.
pub fn until<T>(
    what: &str,
    limit: Duration,
    look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<(T, Duration)> {
    poll(what, limit, LONGEST_PAUSE, look)
}

fn poll<T>(
    what: &str,
    limit: Duration,
    longest_pause: Duration,
    mut look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<(T, Duration)> {
    let start = Instant::now();
    loop {
        let reason = match look() {
            Ok(Some(found)) => return Ok((found, start.elapsed())),
            Ok(None) => "it is not so yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        let waited = start.elapsed();
        if waited >= limit {
            bail!("waited {:.1} s for {what}: {reason}", limit.as_secs_f64());
        }
        std::thread::sleep((waited / 8).clamp(SHORTEST_PAUSE, longest_pause).min(limit - waited));
    }
}

/// Like [`until`], for a boolean condition. Returns the time taken.
pub fn eventually(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<Duration> {
    until(what, limit, || Ok(look()?.then_some(()))).map(|((), took)| took)
}

/// Like [`eventually`], for measurements: the pauses do not grow.
pub fn time_until(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<Duration> {
    poll(what, limit, SHORTEST_PAUSE, || Ok(look()?.then_some(()))).map(|((), took)| took)
}
