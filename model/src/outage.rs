//! Why a node whose host is up can start no task.

use crate::ServiceSpec;

crate::value_set::value_set! {
    /// A daemon that a living node lacks. The node keeps its tasks and their traffic, and gets no new tasks.
    #[derive(PartialOrd, Ord)]
    pub enum Outage {
        /// Its host answers, and its netd does not.
        NetdStopped,
        /// Its netd waits for the unlock key.
        NetdLocked,
        /// Its netd runs, and netd-run is stopped or hangs.
        NoRunner,
    }
}

impl Outage {
    /// Whether it keeps the tasks of this service from starting. Other runners do not need netd-run.
    pub fn affects(self, spec: &ServiceSpec) -> bool {
        self != Outage::NoRunner || spec.runner.is_none()
    }

    /// The cause as a clause, for a sentence such as "waits for n3, where netd is locked".
    pub fn cause(self) -> &'static str {
        match self {
            Outage::NetdStopped => "netd is stopped",
            Outage::NetdLocked => "netd is locked",
            Outage::NoRunner => "netd-run does not run",
        }
    }

    /// The hint that ends it.
    pub fn remedy(self) -> &'static str {
        match self {
            Outage::NetdStopped => "on that node: systemctl start netd",
            Outage::NetdLocked => "on that node: netctl cluster unlock",
            Outage::NoRunner => "on that node: systemctl restart netd-run",
        }
    }
}
