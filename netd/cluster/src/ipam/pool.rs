use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::fault_injection::{self, Mutant};

/// A recovery quarantines half of a pool number by number, if that half is at most this large (blocks and VIPs of a
/// network).
const SMALL: u32 = 1 << 16;

/// Allocates numbers from a range round-robin. A number is reused as late as possible, and never during its quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Pool {
    /// The lowest number that may be claimed explicitly.
    low: u32,
    /// The lowest number that is allocated automatically.
    first: u32,
    end: u32,
    next: u32,
    used: BTreeSet<u32>,
    /// Quarantined numbers, sorted by expiry: a pool's quarantines are equally long, and log time never goes back.
    resting: VecDeque<(u64, u32)>,
    /// The numbers of `resting`.
    rests: BTreeSet<u32>,
}

impl Serialize for Pool {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Pool::serialize(self, to)
    }
}

/// Validates the pool, because snapshots are untrusted input.
impl<'de> Deserialize<'de> for Pool {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let pool = Pool::deserialize(from)?;
        let in_order = pool.low <= pool.first && (pool.first..=pool.end).contains(&pool.next);
        let within = |n: &u32| (pool.low..pool.end).contains(n);
        if !in_order || !pool.used.iter().chain(&pool.rests).all(within) {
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
    Resting(u64),
}

impl Pool {
    /// The numbers `first..end`, none in use.
    pub fn new(range: std::ops::Range<u32>) -> Pool {
        Pool {
            low: range.start,
            first: range.start,
            end: range.end,
            next: range.start,
            used: BTreeSet::new(),
            resting: VecDeque::new(),
            rests: BTreeSet::new(),
        }
    }

    /// Extends the range down to `low`, for explicit claims only.
    pub fn claimable_from(mut self, low: u32) -> Pool {
        self.low = low.min(self.first);
        self
    }

    /// Extends the range up to `end`.
    pub fn grow_to(&mut self, end: u32) {
        self.end = self.end.max(end);
    }

    /// Allocates a number. Returns `None` if all are used or quarantined.
    pub fn take(&mut self, now_ms: u64) -> Option<u32> {
        self.take_if(now_ms, |_| true)
    }

    /// Like [`Pool::take`], limited to numbers that satisfy `good`.
    pub fn take_if(&mut self, now_ms: u64, good: impl Fn(u32) -> bool) -> Option<u32> {
        self.wake(now_ms);
        let got = self
            .free(self.next, self.end, &good)
            .or_else(|| self.free(self.first, self.next, &good))?;
        self.used.insert(got);
        self.next = if got + 1 < self.end { got + 1 } else { self.first };
        Some(got)
    }

    /// The lowest number in `from..to` that is unused, not quarantined and `good`.
    fn free(&self, from: u32, to: u32, good: impl Fn(u32) -> bool) -> Option<u32> {
        if from >= to {
            return None;
        }
        let mut used = self.used.range(from..to).copied().peekable();
        let mut rests = self.rests.range(from..to).copied().peekable();
        (from..to).find(|n| used.next_if_eq(n).is_none() && rests.next_if_eq(n).is_none() && good(*n))
    }

    /// Allocates this specific number.
    pub fn claim(&mut self, number: u32, now_ms: u64) -> Result<(), NumberError> {
        if !(self.low..self.end).contains(&number) {
            return Err(NumberError::Outside);
        }
        if self.used.contains(&number) {
            return Err(NumberError::Used);
        }
        self.wake(now_ms);
        if let Some((until, _)) = self.resting.iter().find(|r| r.1 == number) {
            return Err(NumberError::Resting(until.saturating_sub(now_ms)));
        }
        self.used.insert(number);
        Ok(())
    }

    /// Allocates this number even during its quarantine, for the holder that the quarantine protects.
    pub(crate) fn reclaim(&mut self, number: u32) -> bool {
        if self.rests.remove(&number) {
            self.resting.retain(|(_, resting)| *resting != number);
        }
        (self.low..self.end).contains(&number) && self.used.insert(number)
    }

    /// Injected fault: frees the lowest number while it is still in use.
    pub(crate) fn forget_first(&mut self) {
        if let Some(n) = self.used.pop_first() {
            self.next = n;
        }
    }

    /// Releases a number and quarantines it for `rest_ms`.
    pub fn release(&mut self, number: u32, now_ms: u64, rest_ms: u64) {
        let rest_ms = match fault_injection::on(Mutant::NoQuarantine) {
            true => 0,
            false => rest_ms,
        };
        if self.used.remove(&number) {
            self.resting.push_back((now_ms.saturating_add(rest_ms), number));
            self.rests.insert(number);
        }
        self.wake(now_ms);
    }

    /// Undoes [`Pool::take`] or [`Pool::claim`]. No one saw the number, so it needs no quarantine.
    pub fn give_back(&mut self, number: u32) {
        self.used.remove(&number);
    }

    /// Resumes from an outdated state, where the numbers from `next` on may be in use. Skips half of the range. A small
    /// pool wraps around soon, so it also quarantines the skipped numbers for `rest_ms`.
    pub fn begin_anew(&mut self, now_ms: u64, rest_ms: u64) {
        self.wake(now_ms);
        let half = self.size() / 2;
        let ahead = |n: u32, by: u32| {
            // Wrap around at the end of the range.
            let left = self.end - n;
            if by < left { n + by } else { self.first + (by - left) }
        };
        if half <= SMALL {
            let near = (0..half).map(|by| ahead(self.next, by));
            let near: Vec<u32> = near
                .filter(|n| !self.used.contains(n) && !self.rests.contains(n))
                .collect();
            for n in near {
                self.resting.push_back((now_ms.saturating_add(rest_ms), n));
                self.rests.insert(n);
            }
        }
        self.next = ahead(self.next, half);
    }

    pub fn used(&self) -> usize {
        self.used.len()
    }

    /// How many numbers are free for certain. Some quarantines may have ended too.
    pub(crate) fn available(&self) -> u32 {
        self.size().saturating_sub((self.used.len() + self.rests.len()) as u32)
    }

    /// The quarantined numbers, each with the remaining ms.
    pub(crate) fn quarantined(&self, now_ms: u64) -> impl Iterator<Item = (u32, u64)> {
        let lasting = self.resting.iter().filter(move |(until, _)| *until > now_ms);
        lasting.map(move |(until, number)| (*number, until - now_ms))
    }

    /// The size of the range.
    pub fn size(&self) -> u32 {
        self.end - self.first
    }

    fn wake(&mut self, now_ms: u64) {
        while self.resting.front().is_some_and(|r| r.0 <= now_ms) {
            if let Some((_, n)) = self.resting.pop_front() {
                self.rests.remove(&n);
            }
        }
    }
}
