//! A pool of numbers, such as VNIs or the offsets of VIPs, which is part of the replicated state.
//!
//! A released number is quarantined, because lagging nodes may still use it for its former holder. All times are log
//! time: the timestamps of the commands in the Raft log.

use std::collections::{BTreeSet, VecDeque};

use netd_util::fault_injection::{self, Mutant};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// The most numbers that [`Pool::skip_after_recovery`] quarantines one by one. It covers the blocks and VIPs of a
/// network.
const MAX_QUARANTINED_ON_RECOVERY: u32 = 1 << 16;

/// Allocates numbers from a range round-robin. A number is reused as late as possible, and never during its quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Pool {
    /// The lowest number that may be claimed explicitly.
    low: u32,
    /// The lowest number that is allocated automatically.
    first: u32,
    /// The exclusive end of the range.
    end: u32,
    /// Where the search for a free number starts.
    next: u32,
    used: BTreeSet<u32>,
    /// The end of each quarantine with its number, sorted by that end: a pool's quarantines are equally long, and log
    /// time never goes back.
    #[serde(rename = "resting")]
    expiries: VecDeque<(u64, u32)>,
    /// The numbers of `expiries`.
    #[serde(rename = "rests")]
    quarantined: BTreeSet<u32>,
}

impl Serialize for Pool {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Pool::serialize(self, serializer)
    }
}

/// Validates the pool, because snapshots are untrusted input.
impl<'de> Deserialize<'de> for Pool {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pool = Pool::deserialize(deserializer)?;
        let in_order = pool.low <= pool.first && (pool.first..=pool.end).contains(&pool.next);
        let within = |n: &u32| (pool.low..pool.end).contains(n);
        if !in_order || !pool.used.iter().chain(&pool.quarantined).all(within) {
            return Err(D::Error::custom("a pool holds numbers outside its range"));
        }
        Ok(pool)
    }
}

/// Why a number cannot be claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NumberError {
    Outside,
    Used,
    /// Quarantined for this many more ms of log time.
    Quarantined(u64),
}

impl Pool {
    /// Creates a pool in which all numbers of `range` are free.
    pub fn new(range: std::ops::Range<u32>) -> Pool {
        Pool {
            low: range.start,
            first: range.start,
            end: range.end,
            next: range.start,
            used: BTreeSet::new(),
            expiries: VecDeque::new(),
            quarantined: BTreeSet::new(),
        }
    }

    /// Extends the range down to `low`, for explicit claims only.
    pub fn claimable_from(mut self, low: u32) -> Pool {
        self.low = low.min(self.first);
        self
    }

    /// The exclusive end of the range.
    pub(crate) fn end(&self) -> u32 {
        self.end
    }

    /// Extends the range up to `end`.
    pub fn grow_to(&mut self, end: u32) {
        self.end = self.end.max(end);
    }

    /// Allocates a number. Returns `None` if all are used or quarantined.
    pub fn take(&mut self, now_ms: u64) -> Option<u32> {
        self.take_if(now_ms, |_| true)
    }

    /// Like [`Pool::take`], limited to numbers that satisfy `accept`.
    pub fn take_if(&mut self, now_ms: u64, accept: impl Fn(u32) -> bool) -> Option<u32> {
        self.expire_quarantines(now_ms);
        let number = self
            .find_free(self.next, self.end, &accept)
            .or_else(|| self.find_free(self.first, self.next, &accept))?;
        self.used.insert(number);
        self.next = if number + 1 < self.end { number + 1 } else { self.first };
        Some(number)
    }

    /// Finds the lowest number in `from..to` that is unused, not quarantined and accepted.
    fn find_free(&self, from: u32, to: u32, accept: impl Fn(u32) -> bool) -> Option<u32> {
        if from >= to {
            return None;
        }
        let mut used = self.used.range(from..to).copied().peekable();
        let mut quarantined = self.quarantined.range(from..to).copied().peekable();
        (from..to).find(|n| used.next_if_eq(n).is_none() && quarantined.next_if_eq(n).is_none() && accept(*n))
    }

    /// Allocates this specific number.
    pub fn claim(&mut self, number: u32, now_ms: u64) -> Result<(), NumberError> {
        if !(self.low..self.end).contains(&number) {
            return Err(NumberError::Outside);
        }
        if self.used.contains(&number) {
            return Err(NumberError::Used);
        }

        self.expire_quarantines(now_ms);
        if let Some((until, _)) = self.expiries.iter().find(|(_, other)| *other == number) {
            return Err(NumberError::Quarantined(until.saturating_sub(now_ms)));
        }
        self.used.insert(number);
        Ok(())
    }

    /// Allocates this number even during its quarantine, for the holder that the quarantine protects.
    /// Returns `false` if it is in use or out of range.
    pub(crate) fn reclaim(&mut self, number: u32) -> bool {
        if self.quarantined.remove(&number) {
            self.expiries.retain(|(_, other)| *other != number);
        }
        (self.low..self.end).contains(&number) && self.used.insert(number)
    }

    /// Injected fault: frees the lowest number while it is still in use.
    pub(crate) fn forget_first(&mut self) {
        if let Some(n) = self.used.pop_first() {
            self.next = n;
        }
    }

    /// Releases a number and quarantines it for `quarantine_ms`.
    pub fn release(&mut self, number: u32, now_ms: u64, quarantine_ms: u64) {
        self.release_by_clock(number, now_ms, quarantine_ms, now_ms);
    }

    /// Like [`Pool::release`], in a pool whose other quarantines have run only up to `expire_until_ms`.
    pub(crate) fn release_by_clock(&mut self, number: u32, now_ms: u64, quarantine_ms: u64, expire_until_ms: u64) {
        let quarantine_ms = if fault_injection::on(Mutant::NoQuarantine) {
            0
        } else {
            quarantine_ms
        };

        if self.used.remove(&number) {
            self.quarantine(number, now_ms.saturating_add(quarantine_ms));
        }
        self.expire_quarantines(expire_until_ms);
    }

    /// Undoes [`Pool::take`] or [`Pool::claim`]. No one saw the number, so it needs no quarantine.
    pub fn give_back(&mut self, number: u32) {
        self.used.remove(&number);
    }

    /// Resumes from an outdated state, where the numbers from `next` on may be in use. Skips half of the range. A small
    /// pool wraps around soon, so it also quarantines the skipped numbers for `quarantine_ms`.
    pub fn skip_after_recovery(&mut self, now_ms: u64, quarantine_ms: u64) {
        self.expire_quarantines(now_ms);

        let half = self.size() / 2;
        if half <= MAX_QUARANTINED_ON_RECOVERY {
            for distance in 0..half {
                let number = self.ahead_of_next(distance);
                if !self.used.contains(&number) && !self.quarantined.contains(&number) {
                    self.quarantine(number, now_ms.saturating_add(quarantine_ms));
                }
            }
        }
        self.next = self.ahead_of_next(half);
    }

    /// The number that lies `distance` after `next`, wrapping around at the end of the range.
    fn ahead_of_next(&self, distance: u32) -> u32 {
        let until_end = self.end - self.next;
        if distance < until_end {
            self.next + distance
        } else {
            self.first + (distance - until_end)
        }
    }

    fn quarantine(&mut self, number: u32, until_ms: u64) {
        self.expiries.push_back((until_ms, number));
        self.quarantined.insert(number);
    }

    /// How many numbers are allocated.
    pub fn used(&self) -> usize {
        self.used.len()
    }

    /// How many numbers are free for certain. Some quarantines may have ended too.
    pub(crate) fn available(&self) -> u32 {
        self.size()
            .saturating_sub((self.used.len() + self.quarantined.len()) as u32)
    }

    /// Whether `number` is one of those that [`Pool::available`] counts.
    pub(crate) fn is_available(&self, number: u32) -> bool {
        (self.first..self.end).contains(&number) && !self.used.contains(&number) && !self.quarantined.contains(&number)
    }

    /// The quarantined numbers, each with the remaining ms.
    pub(crate) fn quarantined(&self, now_ms: u64) -> impl Iterator<Item = (u32, u64)> {
        let lasting = self.expiries.iter().filter(move |(until, _)| *until > now_ms);
        lasting.map(move |(until, number)| (*number, until - now_ms))
    }

    /// The size of the range.
    pub fn size(&self) -> u32 {
        self.end - self.first
    }

    fn expire_quarantines(&mut self, now_ms: u64) {
        while let Some(&(until, number)) = self.expiries.front()
            && until <= now_ms
        {
            self.expiries.pop_front();
            self.quarantined.remove(&number);
        }
    }
}
