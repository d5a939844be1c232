//! The schedulers of IPVS, and the choice among them for a service's balancing algorithm (`--lb`).

use std::fmt;

use model::spec::Lb;

/// How a backend is chosen for a new flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheduler {
    /// Maglev hashing over the client's address (and port: [`SchedFlags::port`]): the same backend through every node.
    /// Each change builds a table of 4,093 entries (32 KiB) anew.
    Mh,
    /// Round robin.
    Rr,
    /// Weighted round robin.
    Wrr,
    /// Least connections.
    Lc,
    /// Weighted least connections.
    Wlc,
    /// Hash over the client's address.
    Sh,
    /// The service takes no new flows. Used while its backends are being added.
    None,
    /// A scheduler or option that netd never sets, such as one-packet scheduling or a persistence engine. Only
    /// observed, then replaced.
    Other,
}

impl Scheduler {
    /// All schedulers that netd configures.
    pub const ALL: [Scheduler; 6] = [
        Scheduler::Mh,
        Scheduler::Rr,
        Scheduler::Wrr,
        Scheduler::Lc,
        Scheduler::Wlc,
        Scheduler::Sh,
    ];

    /// The kernel's name; the module is `ip_vs_<name>`.
    pub fn name(self) -> &'static str {
        match self {
            Scheduler::Mh => "mh",
            Scheduler::Rr => "rr",
            Scheduler::Wrr => "wrr",
            Scheduler::Lc => "lc",
            Scheduler::Wlc => "wlc",
            Scheduler::Sh => "sh",
            Scheduler::None => "none",
            Scheduler::Other => "other",
        }
    }

    /// Parses the kernel's name.
    pub fn named(name: &str) -> Self {
        Scheduler::ALL
            .into_iter()
            .chain([Scheduler::None])
            .find(|scheduler| scheduler.name() == name)
            .unwrap_or(Scheduler::Other)
    }
}

impl fmt::Display for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The options of the hashing schedulers, [`Scheduler::Mh`] and [`Scheduler::Sh`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SchedFlags {
    /// The hash is over the client's port too (`mh-port`).
    pub port: bool,
    /// Where the hash names a backend of weight 0, another is taken (`mh-fallback`). Without it such a flow is refused:
    /// the table keeps a backend that drains, by the weight that it had last (net/netfilter/ipvs/ip_vs_mh.c).
    pub fallback: bool,
}

impl SchedFlags {
    /// The flags of `--lb maglev`: hash address and port, and skip draining backends.
    pub const MAGLEV: SchedFlags = SchedFlags {
        port: true,
        fallback: true,
    };
}

/// Chooses the scheduler for `lb`. With `prefers_near`, far backends stay in the service at weight 0.
///
/// The hashing schedulers need the fallback flag. They keep a backend of weight 0 in their tables (ip_vs_mh.c and
/// ip_vs_sh.c use the last non-zero weight), and would refuse its share.
pub(super) fn choose_scheduler(lb: Lb, prefers_near: bool) -> (Scheduler, SchedFlags) {
    let plain = SchedFlags::default();
    let by_address = SchedFlags {
        port: false,
        ..SchedFlags::MAGLEV
    };
    match lb {
        Lb::Maglev => (Scheduler::Mh, SchedFlags::MAGLEV),
        // Far backends would fill the 256 buckets of `sh`, and each gives its clients to the next near one.
        Lb::Sh if prefers_near => (Scheduler::Mh, by_address),
        Lb::Sh => (Scheduler::Sh, by_address),
        Lb::Rr => (Scheduler::Rr, plain),
        Lb::Wrr => (Scheduler::Wrr, plain),
        Lb::Lc => (Scheduler::Lc, plain),
        Lb::Wlc => (Scheduler::Wlc, plain),
    }
}
