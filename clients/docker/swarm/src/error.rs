//! The error type of Docker's API, and its conversions from and to netd's [`ApiError`].
//!
//! Docker's clients recognise some errors by their text, so those texts repeat dockerd's word for word.

use std::fmt::Display;

use model::{ApiError, Code};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error as dockerd would report it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// HTTP status.
    pub status: u16,
    pub message: String,
    /// The error from netd that this one translates. netctl shows it instead of `message`.
    pub cause: Option<Box<ApiError>>,
    pub(crate) kind: Kind,
}

/// Tells apart errors that share an HTTP status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The node is in no cluster.
    NoSwarm,
    /// The request needs a manager, and the node is a worker.
    Worker,
    /// An error of Swarm's managers. `description` is the message without the gRPC prefix.
    Rpc {
        description: String,
    },
    Other,
}

impl Error {
    pub fn new(status: u16, message: impl Display) -> Error {
        Error {
            status,
            message: message.to_string(),
            cause: None,
            kind: Kind::Other,
        }
    }

    fn with_kind(self, kind: Kind) -> Error {
        Error { kind, ..self }
    }

    /// Whether the request failed because the node is in no cluster.
    pub fn is_no_swarm(&self) -> bool {
        self.kind == Kind::NoSwarm
    }

    /// Whether the request failed because the node is a worker.
    pub fn is_worker(&self) -> bool {
        self.kind == Kind::Worker
    }

    pub fn invalid(message: impl Display) -> Error {
        Error::new(400, message)
    }

    pub fn not_found(kind: &str, reference: impl Display) -> Error {
        Error::new(404, format!("{kind} {reference} not found"))
    }

    /// Formats an error the way dockerd passes on the gRPC errors of Swarm's managers.
    fn rpc(status: u16, code: &str, text: impl Display) -> Error {
        let description = text.to_string();
        Error::new(status, format!("rpc error: code = {code} desc = {text}")).with_kind(Kind::Rpc { description })
    }

    pub fn invalid_argument(text: impl Display) -> Error {
        Error::rpc(400, "InvalidArgument", text)
    }

    pub fn failed_precondition(text: impl Display) -> Error {
        Error::rpc(400, "FailedPrecondition", text)
    }

    pub fn already_exists(text: impl Display) -> Error {
        Error::rpc(409, "AlreadyExists", text)
    }

    pub fn unimplemented(text: impl Display) -> Error {
        Error::rpc(501, "Unimplemented", text)
    }

    pub fn unknown(text: impl Display) -> Error {
        Error::rpc(500, "Unknown", text)
    }

    /// The object has changed since the version that the update is based on.
    pub fn out_of_sequence() -> Error {
        Error::unknown("update out of sequence")
    }

    /// This node belongs to no cluster.
    pub fn no_swarm() -> Error {
        let text = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect \
            this node to swarm and try again.";
        Error::new(503, text).with_kind(Kind::NoSwarm)
    }

    /// This node is a worker, and the request needs a manager.
    pub fn worker() -> Error {
        let text = "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. \
            Please run this command on a manager node or promote the current node to a manager.";
        Error::new(503, text).with_kind(Kind::Worker)
    }

    /// This manager waits for its unlock key.
    pub fn locked() -> Error {
        let text = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \
            \"docker swarm unlock\" to unlock it.";
        Error::new(503, text)
    }
}

impl From<ApiError> for Error {
    fn from(cause: ApiError) -> Error {
        let text = model::hint::inline(&cause.message, &cause.hint);
        let error = match (cause.code, cause.reason.as_str()) {
            (Code::NoCluster, _) => Error::no_swarm(),
            (Code::NotManager, _) | (_, "worker_access") => Error::worker(),
            (Code::Locked, _) => Error::locked(),
            (Code::Conflict, "changed") => Error::out_of_sequence(),
            (Code::Conflict, "exists") => Error::already_exists(text),
            (Code::Invalid | Code::Ambiguous, _) | (_, "port_held") => Error::invalid_argument(text),
            (Code::Conflict, _) => Error::failed_precondition(text),
            (code, _) => Error::new(code.http(), text),
        };
        Error {
            cause: Some(Box::new(cause)),
            ..error
        }
    }
}

impl From<model::BadValue> for Error {
    fn from(bad: model::BadValue) -> Error {
        ApiError::from(bad).into()
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        if let Some(cause) = error.cause {
            return *cause;
        }
        let code = match error.status {
            400 => Code::Invalid,
            403 => Code::Forbidden,
            404 => Code::NotFound,
            409 => Code::Conflict,
            501 => Code::Unsupported,
            503 => Code::Unavailable,
            _ => Code::Internal,
        };
        let text = match error.kind {
            Kind::Rpc { description } => description,
            _ => error.message,
        };
        ApiError::new(code, text, "")
    }
}
