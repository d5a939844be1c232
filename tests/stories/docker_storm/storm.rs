//! What the threads of a storm share: the lab, the clock, the counts, and the way to the managers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use lab::{Host, Lab};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tests::managers::{fresh, http};

use super::schedule::MANAGERS;

/// Longest wait for anything, also across overlapping faults.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
/// A long wait prints its reason so often.
const PROGRESS: Duration = Duration::from_secs(10);
/// The pause between two tries.
pub(super) const TICK: Duration = Duration::from_millis(500);

pub(super) struct Storm<'a> {
    pub lab: &'a Lab,
    start: Mutex<Instant>,
    counts: Mutex<BTreeMap<String, u64>>,
    requests: AtomicU64,
    failure: OnceLock<String>,
}

impl<'a> Storm<'a> {
    pub(super) fn new(lab: &'a Lab) -> Storm<'a> {
        Storm {
            lab,
            start: Mutex::new(Instant::now()),
            counts: Mutex::default(),
            requests: AtomicU64::new(1),
            failure: OnceLock::new(),
        }
    }

    pub(super) fn restart_clock(&self) {
        *self.start.lock().unwrap() = Instant::now();
    }

    pub(super) fn second(&self) -> u64 {
        self.start.lock().unwrap().elapsed().as_secs()
    }

    /// Prints a line with the time of day in UTC, as the daemons' logs have it.
    pub(super) fn say(&self, text: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let (hour, minute, second) = (now / 3600 % 24, now / 60 % 60, now % 60);
        println!("{hour:02}:{minute:02}:{second:02} {:4} s  {text}", self.second());
    }

    pub(super) fn count(&self, what: &str, more: u64) {
        *self.counts.lock().unwrap().entry(what.to_owned()).or_default() += more;
    }

    pub(super) fn print_counts(&self) {
        for (what, count) in &*self.counts.lock().unwrap() {
            println!("{count:8}  {what}");
        }
    }

    /// Keeps the first failure of any thread, which ends the waits of all others.
    pub(super) fn note(&self, result: Result<()>) {
        if let Err(error) = result
            && self.failure.set(format!("{error:#}")).is_ok()
        {
            self.say("FAILED");
        }
    }

    pub(super) fn verdict(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |failure| bail!("{failure}"))
    }

    pub(super) fn pause(&self, time: Duration) -> Result<()> {
        self.verdict()?;
        std::thread::sleep(time);
        Ok(())
    }

    pub(super) fn wait_for_second(&self, second: u64) -> Result<()> {
        while self.second() < second {
            self.pause(TICK / 2)?;
        }
        self.verdict()
    }

    /// Repeats `step` until it succeeds, for at most [`PATIENCE`].
    pub(super) fn retry<T>(&self, what: &str, mut step: impl FnMut() -> Result<T>) -> Result<T> {
        let (start, mut next_line) = (Instant::now(), PROGRESS);
        loop {
            match step() {
                Err(error) if start.elapsed() < PATIENCE => {
                    if start.elapsed() >= next_line {
                        self.say(&format!("waiting for {what}: {:.300}", format!("{error:#}")));
                        next_line = start.elapsed() + PROGRESS;
                    }
                    self.pause(TICK)?;
                }
                last => return last.with_context(|| format!("waited {PATIENCE:?} for {what}")),
            }
        }
    }

    /// Each manager in turn.
    pub(super) fn manager(&self) -> &'a Host {
        &self.lab.nodes()[self.requests.fetch_add(1, Ordering::Relaxed) as usize % MANAGERS]
    }

    /// Repeats a change under one request id until a manager accepts or refuses it.
    pub(super) fn request(&self, method: &str, path: &str, body: &Value) -> Result<(u16, String)> {
        let id = self.requests.fetch_add(1, Ordering::Relaxed);
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.retry(&format!("{method} {path}"), || {
            let (status, text) = http(&self.manager().socket(), method, path, Some(id), &body)?;
            // The next try may reach a manager that is not locked.
            let answer: Value = serde_json::from_str(&text)?;
            ensure!(
                answer["retryable"] != true && answer["code"] != "locked",
                "{status} {text}"
            );
            Ok((status, text))
        })
    }

    /// Like [`Storm::request`], but a refusal is a failure.
    pub(super) fn write(&self, method: &str, path: &str, body: &Value) -> Result<()> {
        match self.request(method, path, body)? {
            (200, _) => Ok(()),
            (status, text) => bail!("{method} {path} {body}: {status} {text}"),
        }
    }

    pub(super) fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.retry(path, || get(self.manager(), path))
    }
}

/// Fails if the answer may be stale.
pub(super) fn get<T: DeserializeOwned>(host: &Host, path: &str) -> Result<T> {
    let answer = fresh(host, path).and_then(|text| Ok(serde_json::from_str(&text)?));
    answer.with_context(|| format!("asking {} for {path}", host.name()))
}
