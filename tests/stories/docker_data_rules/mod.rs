//! No edit of a stack file, crash or wiped disk makes a database lose rows or start without them.

mod cases;
mod cluster;
mod ledger;
mod random_edits;
mod rollbacks;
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
