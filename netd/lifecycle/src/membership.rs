//! Work and state that last for one membership: from this node's start in a cluster until its [`ClusterMember`] is
//! replaced or removed. The API and the leader's controllers use both.

use std::sync::{Arc, Mutex, Weak};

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
    /// The member's agent, whose address identifies the membership. The weak reference keeps it from being reused.
    agent: Weak<dyn Send + Sync>,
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
        self.get_or_init_for(agent, &member.locals, init)
    }

    /// Returns the value for the membership of `agent`. A new value is added to `locals`, which keeps it alive.
    fn get_or_init_for(
        &self,
        agent: Weak<dyn Send + Sync>,
        locals: &Mutex<Vec<Arc<dyn Send + Sync>>>,
        init: impl FnOnce() -> T,
    ) -> Arc<T> {
        let mut entries = self.entries.lock().ignore_poison();
        entries.retain(|entry| entry.value.strong_count() > 0);

        let existing = entries.iter().find(|entry| entry.agent.ptr_eq(&agent));
        if let Some(value) = existing.and_then(|entry| entry.value.upgrade()) {
            return value;
        }

        let value = Arc::new(init());
        locals.lock().ignore_poison().push(value.clone());
        entries.push(Entry {
            agent,
            value: Arc::downgrade(&value),
        });
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parts of a [`ClusterMember`] that a [`MemberLocal`] uses.
    #[derive(Default)]
    struct Member {
        agent: Arc<u8>,
        locals: Mutex<Vec<Arc<dyn Send + Sync>>>,
    }

    impl Member {
        fn get_or(&self, variable: &MemberLocal<u32>, initial: u32) -> Arc<u32> {
            let agent = Arc::downgrade(&self.agent);
            variable.get_or_init_for(agent, &self.locals, || initial)
        }
    }

    #[test]
    fn each_member_keeps_its_first_value_of_each_variable() {
        let members = [Member::default(), Member::default()];
        let variables = [MemberLocal::new(), MemberLocal::new()];
        for (member, variable, initial, expected) in [
            (0, 0, 10, 10),
            (1, 0, 20, 20),
            (0, 1, 30, 30),
            (0, 0, 40, 10),
            (1, 0, 50, 20),
            (0, 1, 60, 30),
        ] {
            let value = members[member].get_or(&variables[variable], initial);
            assert_eq!(*value, expected, "member {member}, variable {variable}");
        }
    }

    #[test]
    fn a_value_ends_with_its_member_and_never_reaches_the_next() {
        let variable = MemberLocal::new();
        let former = Member::default();
        let still_in_use = former.get_or(&variable, 1);
        drop(former);

        let next = Member::default();
        assert_eq!(*next.get_or(&variable, 2), 2);
        assert_eq!(Arc::into_inner(still_in_use), Some(1), "nothing else owns it");

        next.get_or(&variable, 3);
        assert_eq!(variable.entries.lock().unwrap().len(), 1);
    }
}
