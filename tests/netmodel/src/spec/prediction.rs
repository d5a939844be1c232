//! The model's answers.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use super::Place;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prediction {
    /// The rule of the manual that decides. Reports group mismatches by it, and rare rules are probed first.
    pub rule: &'static str,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// No program hears the request. A lookup gets no address, and perhaps no answer.
    Blocked,
    /// Exactly one of these servers hears the request, and its reply reaches the client.
    Answered(Vec<Arrival>),
    /// Either of the above. For example, a VIP has two tasks, and policy admits the client at only one.
    AnsweredOrBlocked(Vec<Arrival>),
    /// One of these servers may hear the request, and its reply may arrive. The manual promises neither.
    Open(Vec<Arrival>),
    /// Each of these servers hears the packet once, and no other one does.
    Copied(Vec<Arrival>),
    /// The lookup returns exactly these addresses. Without any, the name still exists.
    Resolved(BTreeSet<IpAddr>),
    /// The lookup returns NXDOMAIN.
    NoSuchName,
}

/// A way in which a request may arrive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    pub server: Place,
    /// The port of the listener that hears the request.
    pub port: u16,
    /// The server sees a source address in one of these ranges.
    pub sources: Vec<IpNet>,
}

impl Prediction {
    pub(super) fn blocked(rule: &'static str) -> Prediction {
        Prediction {
            rule,
            outcome: Outcome::Blocked,
        }
    }

    pub(super) fn answered(rule: &'static str, arrival: Arrival) -> Prediction {
        Prediction {
            rule,
            outcome: Outcome::Answered(vec![arrival]),
        }
    }

    pub(super) fn open(rule: &'static str, arrival: Arrival) -> Prediction {
        Prediction {
            rule,
            outcome: Outcome::Open(vec![arrival]),
        }
    }

    /// Combines the predictions for the tasks among which a balancer chooses.
    pub(super) fn one_of(choices: Vec<Prediction>) -> Prediction {
        let arrivals = Vec::from_iter(choices.iter().flat_map(|choice| choice.outcome.arrivals()).cloned());
        let is_certain = choices.iter().all(|choice| choice.outcome.is_answered());
        let Some(first) = choices.first() else {
            return Prediction::blocked("a service without a task refuses");
        };

        let outcome = if arrivals.is_empty() {
            Outcome::Blocked
        } else if is_certain {
            Outcome::Answered(arrivals)
        } else if choices.iter().any(|choice| matches!(choice.outcome, Outcome::Open(_))) {
            Outcome::Open(arrivals)
        } else {
            Outcome::AnsweredOrBlocked(arrivals)
        };
        let rule = if choices.iter().all(|choice| choice.rule == first.rule) {
            first.rule
        } else {
            "the outcome depends on the task that the balancer chooses"
        };
        Prediction { rule, outcome }
    }
}

impl Outcome {
    /// The ways in which a server may hear the probe.
    pub fn arrivals(&self) -> &[Arrival] {
        match self {
            Outcome::Answered(arrivals)
            | Outcome::AnsweredOrBlocked(arrivals)
            | Outcome::Open(arrivals)
            | Outcome::Copied(arrivals) => arrivals,
            Outcome::Blocked | Outcome::Resolved(_) | Outcome::NoSuchName => &[],
        }
    }

    pub fn is_answered(&self) -> bool {
        matches!(self, Outcome::Answered(_))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |separator| Vec::from_iter(self.arrivals().iter().map(Arrival::to_string)).join(separator);
        match self {
            Outcome::Blocked => f.write_str("nobody hears it"),
            Outcome::Answered(_) => write!(f, "answered by {}", list("; or by ")),
            Outcome::AnsweredOrBlocked(_) => write!(f, "nobody hears it, or answered by {}", list("; or by ")),
            Outcome::Open(_) => write!(f, "heard at most by {}", list("; or by ")),
            Outcome::Copied(_) => write!(f, "heard by [{}]", list("; and ")),
            Outcome::NoSuchName => f.write_str("no such name"),
            Outcome::Resolved(addresses) => write!(f, "the addresses {addresses:?}"),
        }
    }
}

impl fmt::Display for Arrival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at port {}, from {:?}", self.server, self.port, self.sources)
    }
}
