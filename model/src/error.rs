//! The error that netd's clients see: one JSON form on the socket, one exit code in netctl.

use serde::{Deserialize, Serialize};

/// Kind of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// The request is malformed. HTTP 400, exit code 2.
    Invalid,
    /// The request matches several objects; the message lists them. HTTP 409, exit code 2.
    Ambiguous,
    /// The caller has no permission. HTTP 403, exit code 1.
    Forbidden,
    /// The object does not exist. HTTP 404, exit code 1.
    NotFound,
    /// The object exists already or is in use. HTTP 409, exit code 1.
    Conflict,
    /// This node is not in a cluster. HTTP 409, exit code 1.
    NoCluster,
    /// Only a manager can do this; the message names the managers. HTTP 421, exit code 1.
    NotManager,
    /// No quorum, no leader, or another node cannot be reached. HTTP 503, exit code 1.
    Unavailable,
    /// The change was accepted, but did not reach all nodes in time. HTTP 504, exit code 3.
    NotConverged,
    /// netd cannot be reached. Only clients create this; exit code 4.
    Unreachable,
    /// The command succeeded, but the cluster has less than was requested. Exit code 5.
    Degraded,
    /// This host lacks a feature; the message names it. HTTP 501, exit code 1.
    Unsupported,
    /// netd or the kernel failed. HTTP 500, exit code 1.
    Internal,
    /// This manager's keys are sealed until a user gives the unlock key. HTTP 423, exit code 1.
    Locked,
}

impl Code {
    pub const fn http(self) -> u16 {
        match self {
            Code::Invalid => 400,
            Code::Forbidden => 403,
            Code::NotFound => 404,
            Code::Ambiguous | Code::Conflict | Code::NoCluster => 409,
            Code::NotManager => 421,
            Code::Locked => 423,
            Code::Internal => 500,
            Code::Unsupported => 501,
            Code::Unavailable | Code::Unreachable | Code::Degraded => 503,
            Code::NotConverged => 504,
        }
    }
    /// Exit code of netctl.
    pub const fn exit(self) -> u8 {
        match self {
            Code::Invalid | Code::Ambiguous => 2,
            Code::NotConverged => 3,
            Code::Unreachable => 4,
            Code::Degraded => 5,
            _ => 1,
        }
    }
}

/// Answer to a request that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[error("{message}")]
pub struct ApiError {
    /// Kind of the error.
    pub code: Code,
    /// Cause of the failure, one or more lines.
    pub message: String,
    /// Next step for the user: a command or a value, without `try:`. May be empty.
    #[serde(default)]
    pub hint: String,
    /// Id of the request. netd's log has the same id.
    #[serde(default)]
    pub request_id: String,
    /// Whether the same request may succeed later.
    #[serde(default)]
    pub retryable: bool,
    /// Stable word that tells errors of one `code` apart, such as `exists`, `changed` or `port_held`. Later releases may
    /// add words.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The object that `reason` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<Box<About>>,
}

/// The object that an error refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct About {
    /// Kind of the object, such as `service`, `network`, `node` or `port`.
    pub kind: String,
    /// Its name or id. `self` stands for the node that answers, or for its cluster.
    pub name: String,
}

impl ApiError {
    pub fn new(code: Code, message: impl Into<String>, hint: impl Into<String>) -> Self {
        ApiError {
            code,
            message: message.into(),
            hint: hint.into(),
            request_id: String::new(),
            retryable: matches!(code, Code::Unavailable | Code::NotConverged | Code::Unreachable),
            reason: String::new(),
            about: None,
        }
    }

    /// Sets the reason. Programs match on it, so a word never changes.
    #[must_use]
    pub fn because(mut self, reason: &str) -> Self {
        self.reason = reason.to_owned();
        self
    }

    /// Names the object that the reason refers to.
    #[must_use]
    pub fn about(mut self, kind: &str, name: impl std::fmt::Display) -> Self {
        self.about = Some(Box::new(About {
            kind: kind.to_owned(),
            name: name.to_string(),
        }));
        self
    }

    /// The refusal of an `action` on tasks, such as "restart them", for a service whose backends others attach.
    pub fn without_tasks(service: &crate::Name, action: &str) -> Self {
        let message = format!(
            "{service} has no command or image, so its backends are attached by hand or by an orchestrator, and netd cannot {action}"
        );
        ApiError::new(Code::Invalid, message, format!("netctl service ps {service}")).about("service", service)
    }

    /// A failure inside netd that no request can cure: `what` could not be done because of `why`.
    pub fn internal(what: &str, why: impl std::fmt::Display) -> Self {
        ApiError::new(Code::Internal, format!("{what}: {why}"), "journalctl -u netd")
    }
}

impl From<crate::ids::BadValue> for ApiError {
    fn from(e: crate::ids::BadValue) -> Self {
        ApiError::new(Code::Invalid, format!("{} {:?} {}", e.what, e.value, e.why), e.hint)
    }
}

/// Formats an error and its causes on one line.
pub fn chain(e: &dyn std::error::Error) -> String {
    let mut out = e.to_string();
    let mut cause = e.source();
    while let Some(c) = cause {
        let text = c.to_string();
        if !out.contains(&text) {
            out = format!("{out}: {text}");
        }
        cause = c.source();
    }
    out
}
