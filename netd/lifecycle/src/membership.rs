//! Work and state that last for one membership: from this node's start in a cluster until its [`ClusterMember`] is
//! replaced or removed. The API and the leader's controllers use both.

use std::sync::{Arc, Mutex, Weak};

use netd_agent::Agent;
use netd_util::IgnorePoison;

use crate::{ClusterMember, Daemon};

impl Daemon {
    /// Starts `work` for each membership of this node, and cancels it when that membership ends.
    ///
    /// Runs until it is dropped.
    pub async fn while_member<F: Future<Output = ()>>(&self, work: impl Fn(Arc<ClusterMember>) -> F) {
        let mut membership = self.cluster_changes();
        membership.mark_changed();
        while membership.changed().await.is_ok() {
            let member = membership.borrow_and_update().clone();
            if let Some(member) = member {
                tokio::select! {
                    () = work(member) => {}
                    _ = membership.changed() => membership.mark_changed(),
                }
            }
        }
    }
}

/// A variable with one value for each membership, as a thread-local variable has one for each thread.
///
/// [`ClusterMember`] can have no field for the state of a package that depends on this one. Such a package declares
/// a `static` of this type instead. The member owns the value, so no state of one cluster leaks into the next.
#[derive(Default)]
pub struct MemberLocal<T> {
    /// There can be several, because a request may still use a member that has been replaced.
    entries: Mutex<Vec<Entry<T>>>,
}

struct Entry<T> {
    /// Identifies the membership. The weak reference keeps the address from being reused.
    agent: Weak<Agent>,
    value: Weak<T>,
}

impl<T: Send + Sync + 'static> MemberLocal<T> {
    pub const fn new() -> Self {
        MemberLocal {
            entries: Mutex::new(Vec::new()),
        }
    }

    /// Returns the value for `member`, which starts as the default.
    pub fn get(&self, member: &ClusterMember) -> Arc<T>
    where
        T: Default,
    {
        self.get_or_init(member, T::default)
    }

    /// Returns the value for `member`. The first call creates it with `init`, which must not use this variable.
    pub fn get_or_init(&self, member: &ClusterMember, init: impl FnOnce() -> T) -> Arc<T> {
        let agent = Arc::downgrade(&member.agent);
        let mut entries = self.entries.lock().ignore_poison();
        entries.retain(|entry| entry.value.strong_count() > 0);

        let existing = entries.iter().find(|entry| entry.agent.ptr_eq(&agent));
        if let Some(value) = existing.and_then(|entry| entry.value.upgrade()) {
            return value;
        }

        let value = Arc::new(init());
        member.locals.lock().ignore_poison().push(value.clone());
        entries.push(Entry {
            agent,
            value: Arc::downgrade(&value),
        });
        value
    }
}
