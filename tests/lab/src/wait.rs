//! Polls for conditions that send no event.

use std::time::{Duration, Instant};

use anyhow::bail;

/// Poll interval.
const LOOK: Duration = Duration::from_millis(20);

/// Polls `look` until it yields a value. After `limit`, fails with the last reason that it gave.
pub fn until<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<(T, Duration)> {
    let start = Instant::now();
    loop {
        let reason = match look() {
            Ok(Some(found)) => return Ok((found, start.elapsed())),
            Ok(None) => "it is not so yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if start.elapsed() >= limit {
            bail!("waited {:.1} s for {what}: {reason}", limit.as_secs_f64());
        }
        std::thread::sleep(LOOK);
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
