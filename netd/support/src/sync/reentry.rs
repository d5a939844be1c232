//! Detects a callback that calls back into the lock under which it runs.

use std::cell::RefCell;

thread_local! {
    /// The names of the locks under which this thread runs a callback, the innermost last.
    static ENTERED: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

/// Runs `locked`, which takes the lock called `name` and runs a caller's callback under it.
///
/// # Panics
///
/// If this thread is already inside a call with the same `name`. The panic precedes the second attempt to lock and
/// does not depend on other threads, so any test that reaches the faulty code fails.
#[track_caller]
pub fn without_reentry<T>(name: &'static str, locked: impl FnOnce() -> T) -> T {
    let is_reentry = ENTERED.with_borrow(|entered| entered.contains(&name));
    assert!(
        !is_reentry,
        "a callback that runs under the lock of {name} tried to take that lock again"
    );

    ENTERED.with_borrow_mut(|entered| entered.push(name));
    let _leave = LeaveOnDrop;
    locked()
}

/// Removes the innermost name, also when the callback panics.
struct LeaveOnDrop;

impl Drop for LeaveOnDrop {
    fn drop(&mut self) {
        ENTERED.with_borrow_mut(Vec::pop);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn different_locks_may_nest() {
        assert_eq!(without_reentry("outer", || without_reentry("inner", || 7)), 7);
    }

    #[test]
    fn a_second_entry_panics_and_leaves_the_lock_usable() {
        let reenter = || without_reentry("outer", || without_reentry("inner", || without_reentry("outer", || ())));
        assert!(catch_unwind(reenter).is_err());
        assert_eq!(without_reentry("outer", || 7), 7);
    }
}
