//! A [`Problem`] is something that is wrong, as a value: what it concerns, why, how much it matters and what helps.
//!
//! Code creates a problem where it finds the fault, and decides by its fields. Only the edges make text of it: netctl,
//! the page, the log, and the fields of the API that hold a line. docs/design/api.md says how to report one.
//!
//! As one line, a problem reads `MESSAGE; try: COMMAND` or `MESSAGE; hint: ADVICE`. `Display` writes that form, and
//! only `reasons::problem_lines` reads it. A status has the errors as lines, and all values beside them.

mod groups;
#[cfg(test)]
mod tests;

use std::{fmt, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::{ApiError, Code, EndpointId, Name, NodeId, error::chain, hint};

pub use self::groups::{ProblemGroup, group_by_cause};

/// Something that is wrong in the cluster or on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// What it concerns.
    pub subject: Subject,
    /// The kind of fault behind it.
    pub cause: Cause,
    /// How much it matters.
    pub severity: Severity,
    /// The node that has it. Only a status sets this, and leaves it out for a problem that belongs to no node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// What is wrong, in a sentence that can stand alone. Its words may change in any release.
    pub message: String,
    /// Commands or advice, the safest first.
    #[serde(default)]
    pub remedies: Vec<String>,
}

/// What a problem concerns. Later releases may add kinds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Subject {
    /// The node that has the problem, as a whole.
    Node,
    /// The cluster as a whole.
    Cluster,
    /// A service, or some of its tasks.
    Service {
        /// Name of the service.
        name: Name,
    },
    /// An HTTPS route.
    Route {
        /// Its name and path, as `NAME` or `NAME/PATH`.
        name: String,
    },
    /// An endpoint.
    Endpoint {
        /// Id of the endpoint.
        id: EndpointId,
    },
    /// A floating address of the cluster.
    Address {
        /// The address.
        address: IpAddr,
    },
    /// A kind that this release does not know.
    #[serde(other)]
    Other,
}

/// The kind of fault behind a problem. Later releases may add kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Cause {
    /// A node is down, or its netd or netd-run does not run. The problem ends when that node is back.
    NodeUnavailable {
        /// Id of that node.
        node: NodeId,
    },
    /// Probes have found a fault in a node or in its tunnels.
    Probes,
    /// The managers cannot be reached, cannot agree, or cannot carry out a step.
    Managers,
    /// A node cannot join the cluster, or cannot take its role in it.
    Membership,
    /// A node's certificate or the cluster's CA cannot be renewed.
    Certificate,
    /// A node's settings are wrong, or name a port that is taken.
    Configuration,
    /// A file cannot be read or written, or a disk is low on space.
    Disk,
    /// The kernel has refused a change, lacks a feature, or has a full table.
    Kernel,
    /// Another program's firewall rules block netd's traffic.
    Firewall,
    /// A node has lost its own address.
    NodeAddress,
    /// An address of a network is also used outside the cluster.
    Collision,
    /// A floating address has no holder, or a node cannot take part in its election.
    FloatingAddress,
    /// WireGuard fails, or a switch of encryption cannot go on.
    Encryption,
    /// Two nodes behind NAT do not reach each other.
    Nat,
    /// DNS is not served, or is overloaded.
    Dns,
    /// Network policy cannot be enforced, or can be bypassed.
    Policy,
    /// A node that applies no changes may still serve without a password, an allow list or another guard.
    Guard,
    /// A service's way out of the cluster is closed.
    Egress,
    /// A runner is missing, or reports a fault of its own.
    Runner,
    /// Tasks have no node, fail, or cannot be updated.
    Tasks,
    /// The HTTPS proxy, a route or its certificate fails.
    Https,
    /// A pushed image is lost, or cannot be copied.
    Image,
    /// A volume cannot be moved.
    Volume,
    /// Any other fault.
    #[serde(other)]
    Other,
}

/// How much a problem matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something does not work as it was asked to. `netctl status` exits with 5.
    Error,
    /// Worth a look, but no reason for `netctl status` to fail. A severity of a later release is read as this one.
    #[serde(other)]
    Warning,
}

impl Problem {
    /// Creates an error of this node, of the cause [`Cause::Other`]. Each line of `hint` is a remedy.
    pub fn new(message: impl Into<String>, hint: impl AsRef<str>) -> Problem {
        let lines = hint.as_ref().lines().map(str::trim);
        Problem {
            subject: Subject::Node,
            cause: Cause::Other,
            severity: Severity::Error,
            node: None,
            message: message.into(),
            remedies: lines.filter(|line| !line.is_empty()).map(str::to_owned).collect(),
        }
    }

    #[must_use]
    pub fn about(self, subject: Subject) -> Problem {
        Problem { subject, ..self }
    }

    #[must_use]
    pub fn about_service(self, name: &Name) -> Problem {
        self.about(Subject::Service { name: name.clone() })
    }

    /// Makes this a problem of an endpoint, and names the endpoint in the message.
    #[must_use]
    pub fn of_endpoint(self, id: &EndpointId) -> Problem {
        self.context(format_args!("endpoint {id}"))
            .about(Subject::Endpoint { id: id.clone() })
    }

    #[must_use]
    pub fn caused_by(self, cause: Cause) -> Problem {
        Problem { cause, ..self }
    }

    /// Sets the cause, unless a more specific one is known.
    #[must_use]
    pub fn or_caused_by(self, cause: Cause) -> Problem {
        match self.cause {
            Cause::Other => self.caused_by(cause),
            _ => self,
        }
    }

    #[must_use]
    pub fn into_warning(self) -> Problem {
        Problem {
            severity: Severity::Warning,
            ..self
        }
    }

    #[must_use]
    pub fn on_node(self, node: NodeId) -> Problem {
        Problem {
            node: Some(node),
            ..self
        }
    }

    /// Puts what has failed before the message, which becomes its explanation: `CONTEXT: MESSAGE`.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Problem {
        Problem {
            message: format!("{context}: {}", self.message),
            ..self
        }
    }

    /// Adds a remedy after the present ones.
    #[must_use]
    pub fn and_remedy(mut self, remedy: impl Into<String>) -> Problem {
        self.remedies.push(remedy.into());
        self
    }

    /// Adds a general remedy, unless the problem has a more specific one.
    #[must_use]
    pub fn or_remedy(self, remedy: impl Into<String>) -> Problem {
        if self.remedies.is_empty() {
            self.and_remedy(remedy)
        } else {
            self
        }
    }

    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }

    /// Returns the remedies, one on each line, as [`ApiError::hint`] has them.
    pub fn hint(&self) -> String {
        self.remedies.join("\n")
    }

    /// Converts the problem into the answer to a failed request.
    pub fn into_error(self, code: Code) -> ApiError {
        let hint = self.hint();
        ApiError::new(code, self.message, hint)
    }
}

impl From<String> for Problem {
    /// Creates a problem without a remedy.
    fn from(message: String) -> Problem {
        Problem::new(message, "")
    }
}

/// Writes the message and the remedies on one line: `MESSAGE; try: COMMAND` or `MESSAGE; hint: ADVICE`.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hint::inline(&self.message, &self.hint()))
    }
}

impl std::error::Error for Problem {}

/// Returns the lines for a list of problems in the API. Such a list has no warnings.
pub fn error_lines<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Vec<String> {
    let errors = problems.into_iter().filter(|problem| problem.is_error());
    errors.map(Problem::to_string).collect()
}

/// An error that knows what the operator can do about it.
///
/// Its `Display` says only what has failed. Show it to a user through [`Explain::explain`].
pub trait Explain: std::error::Error + Sized {
    /// Returns a command or advice. An error that wraps another one passes on the remedy of that.
    fn remedy(&self) -> Option<String>;

    /// Returns a problem whose message has the error and all its sources.
    fn explain(&self) -> Problem {
        Problem::new(chain(self), self.remedy().unwrap_or_default())
    }
}

impl Explain for std::io::Error {
    fn remedy(&self) -> Option<String> {
        None
    }
}

impl Explain for ApiError {
    fn remedy(&self) -> Option<String> {
        Some(self.hint.clone())
    }

    fn explain(&self) -> Problem {
        Problem::new(&self.message, &self.hint)
    }
}
