//! Names the checks of `netctl doctor`, and builds their results.
//!
//! A check yields [`Finding`]s. Each has a verdict, a reason and perhaps a fix, which is a command or advice
//! for the user. [`report`] orders the findings of all nodes for display.

use model::{
    NodeId,
    api::{DoctorReport, DoctorVerdict, Finding},
    problem::{Problem, Severity},
};

/// The name of a check. docs/reference/doctor.md lists them all.
///
/// Programs match on the names, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Check(&'static str);

/// Declares the checks. Each needs a doc comment, which becomes its row in the manual.
macro_rules! checks {
    ($($(#[doc = $description:literal])+ $constant:ident = $name:literal;)+) => {
        impl Check {
            $($(#[doc = $description])+ pub const $constant: Check = Check($name);)+

            /// The order of a report.
            const ORDER: &[Check] = &[$(Check::$constant),+];
        }

        #[cfg(test)]
        const DESCRIPTIONS: &[(Check, &str)] = &[$((Check::$constant, concat!($($description),+))),+];
    };
}

// A report lists the checks in this order, in which causes come before their usual effects.
checks! {
    /// Fails if a node's netd or host does not answer, or if netd is locked.
    NETD = "netd";
    /// Fails if the data path lacks a feature or module, or if the host is a container that may not use the kernel.
    /// `cluster init`, `join` and `restore` then refuse too. Warns if the kernel lacks a scheduler of IPVS, or a
    /// feature that only some tasks need.
    KERNEL = "kernel";
    /// Fails if two nodes have one address, if another machine on the link answers for a node's address, if the host
    /// has lost its address, or if a floating address has no holder. With eBPF before Linux 6.0, it also fails if the
    /// route to a peer has another source than the data-path address. Warns if a floating address has no standby.
    ADDRESS = "address";
    /// Fails if a chain drops by default and lacks rules for netd, and netd cannot add them. Warns if an input chain
    /// drops by default on a host that is in no cluster yet, or if a final `DROP` in `DOCKER-USER` does not exempt
    /// the tasks. With eBPF, it also warns if a forwarding rule seems meant for a port without `--allow-from`, but
    /// matches none of its clients.
    FIREWALL = "firewall";
    /// Fails if the port of the tunnel, of gossip or of a manager is closed in one direction, or if NAT changes the
    /// tunnel's source.
    PORTS = "ports";
    /// Fails if the largest tunnel packet is lost. Warns if it arrives only in fragments. The reported MTU is the
    /// largest of 20 usual sizes that passes.
    MTU = "mtu";
    /// Fails if encryption is on and WireGuard is missing, or a living node does not answer through it. Warns if two
    /// nodes are behind different NATs.
    ENCRYPTION = "encryption";
    /// Fails if another program listens on a port of netd, or on a published port.
    LISTENERS = "listeners";
    /// Warns if an upgraded cluster has not chosen the setting `nat64`, and lists the ports that it would open to IPv6
    /// clients.
    NAT64 = "nat64";
    /// Fails if a node's clock differs from the majority's by a minute. Warns if it differs by a second.
    CLOCK = "clock";
    /// Fails if the kernel's table of neighbours is 95 % full. Warns if it is 80 % full, if its limit is too low for
    /// the cluster's size, or if it has reached a low limit before. `--fix` raises `gc_thresh3` to at least 16,384, and
    /// `gc_thresh2` to half of that.
    NEIGHBOURS = "neighbours";
    /// Fails if the kernel's table of connections is 95 % full. Warns if it is 80 % full. `--fix` doubles
    /// `nf_conntrack_max`.
    CONNTRACK = "conntrack";
    /// Fails if a network has no free address. Warns if 90 % of its addresses are in use.
    NETWORKS = "networks";
    /// Warns if the cluster is beyond the tested size.
    SIZE = "size";
    /// Fails if the state or the log has less than 32 MiB free, if a write fails or stalls, or if every user can write
    /// the state directory. Warns below 256 MiB, or if a sync takes 50 ms. `--fix` gives such a state directory the
    /// mode 700.
    DISK = "disk";
    /// Fails if no resolver of the host answers, if a task has no DNS server, or if the kernel refuses netd's DNS
    /// program. Warns if one resolver is dead or refuses queries.
    NAMES = "names";
    /// Warns if a node lacks a label by which a service prefers near tasks.
    PREFER = "prefer";
    /// Fails if a runner that tasks need has been missing for 10 s, or reports a problem. Warns if an active node has
    /// no runner, or if its Docker does not reach netd's runtime.
    RUNNER = "runner";
    /// Warns if `worker-access=read` is stored, but does not confine the workers. It also warns if `--egress` treats a confined worker's
    /// data-path address as outside, or if the rules for `nodes` leave that address out.
    WORKERS = "workers";
    /// Warns if the cluster could have three managers and has fewer, if only one of several nodes runs the HTTPS proxy,
    /// if Docker's live-restore is off outside a swarm, or if a node with Docker lacks netd's Docker socket. It gives the command for each.
    SAFETY = "safety";
    /// Warns if a database's port is published to everybody.
    DATABASES = "databases";
    /// Fails if a pushed image is lost or cannot be copied, or if a service's tasks run different images under one tag.
    IMAGES = "images";
    /// Fails if an order of a certificate has failed, a certificate is near its end, a route answers only 502, or the
    /// proxy cannot be set up.
    HTTPS = "https";
    /// Fails if this node's netd has any other problem, such as failed background work or an endpoint without its
    /// namespace.
    STATUS = "status";
}

impl Check {
    /// The name, as a [`Finding`] has it.
    pub fn name(self) -> &'static str {
        self.0
    }

    pub fn ok(self, reason: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Ok, reason, "")
    }

    pub fn skipped(self, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Skipped, reason, fix)
    }

    pub fn warning(self, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Warning, reason, fix)
    }

    pub fn failed(self, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Failed, reason, fix)
    }

    /// Reports a problem as a failure or a warning, by its severity.
    pub fn problem(self, problem: &Problem) -> Finding {
        let fix = problem.remedies.join(", ");
        match problem.severity {
            Severity::Error => self.failed(&problem.message, fix),
            Severity::Warning => self.warning(&problem.message, fix),
        }
    }

    /// Returns a finding for each problem, or only `otherwise` if there is none.
    pub fn problems(self, problems: &[Problem], otherwise: Finding) -> Vec<Finding> {
        match problems {
            [] => vec![otherwise],
            _ => problems.iter().map(|problem| self.problem(problem)).collect(),
        }
    }

    /// Reports the check as skipped, because `failure` prevented it from reading the host's state.
    pub fn unobserved(self, failure: Problem) -> Finding {
        Finding {
            verdict: DoctorVerdict::Skipped,
            ..self.problem(&failure)
        }
    }

    pub(crate) fn finding(self, verdict: DoctorVerdict, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            check: self.0.to_owned(),
            node: String::new(),
            node_id: None,
            verdict,
            reason: reason.into(),
            fix: fix.into(),
            fixable: false,
        }
    }
}

/// Names the node that these findings are about.
pub fn assign_to_node(mut findings: Vec<Finding>, node: &str, id: Option<NodeId>) -> Vec<Finding> {
    for finding in &mut findings {
        finding.node = node.to_owned();
        finding.node_id = id;
    }
    findings
}

/// Sorts the findings by check and node. Drops an `ok` if the same check has another verdict on that node.
pub fn report(mut findings: Vec<Finding>) -> DoctorReport {
    findings.sort_by_cached_key(|finding| {
        let position = Check::ORDER.iter().position(|check| check.0 == finding.check);
        (position, finding.node_id, std::cmp::Reverse(finding.verdict))
    });

    findings.dedup_by(|next, first| {
        let same_subject = (&next.check, next.node_id) == (&first.check, first.node_id);
        same_subject && next.verdict == DoctorVerdict::Ok && first.verdict != DoctorVerdict::Ok
    });
    DoctorReport { findings }
}

#[cfg(test)]
mod tests {
    use manual_blocks::{Table, code};

    #[test]
    fn generated_reference_is_current() {
        let mut table = Table::new(["check", "result"]);
        for (check, description) in super::DESCRIPTIONS {
            table.add_row([&code([check.name()]), description]);
        }
        manual_blocks::check("doctor.md", "checks", &table.to_string());
    }
}
