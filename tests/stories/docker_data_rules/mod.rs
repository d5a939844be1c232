//! No edit of a stack file, crash or wiped disk makes a database lose rows or start without them.
//!
//! ```text
//! NETD_LAB_DOCKER=28 cargo xtask test --lane docker postgres_and_redis
//! NETD_LAB_DOCKER=28 cargo xtask test --lane docker random_edits
//! ```
//!
//! The first test takes PostgreSQL and Redis through the dangers in `cases`, while clients record each acknowledged
//! row. `NETD_LAB_CASES=major-upgrade,staging/docker` selects cases by their titles.
//!
//! The second makes 200 random edits. Every 20 edits begin with new stacks and the next seed, so
//! `NETD_LAB_SEED=7 NETD_LAB_EDITS=20` repeats one history.
//!
//! A crash in the lab kills a host's processes, but loses no write that has reached the kernel.

mod cases;
mod cluster;
mod ledger;
mod random_edits;
mod rollbacks;
mod servers;
mod stack;

/// `NETD_LAB_CASES` limits the run to the cases whose titles contain one of its comma-separated texts.
#[test]
fn postgres_and_redis_keep_every_acknowledged_row() {
    tests::in_lab("data-rules", 3, cases::run_all);
}

/// `NETD_LAB_SEED` and `NETD_LAB_EDITS` choose the first seed and the number of edits.
#[test]
fn random_edits_lose_no_row() {
    tests::in_lab("random-edits", 3, random_edits::run_all);
}
