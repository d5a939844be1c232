//! Requests and answers about the output of tasks.

use current::api::LogCursor;
use serde::{Deserialize, Serialize};

/// `POST /v1/services/NAME/logs` and `POST /v1/tasks/ID/logs`: the output of tasks on all nodes, one piece at a time.
/// The answer is a `Logs`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct LogsRequest {
    /// Number of last lines to return of each task. Default: all that the node still has. Ignored for a task that
    /// `after` names.
    pub tail: Option<u64>,
    /// Return lines written at this time or later, in milliseconds since 1970 by each node's clock. Lines without a
    /// known time count as written when their log was last changed. Ignored for a task that `after` names.
    pub since_ms: Option<u64>,
    /// `after` of the previous answer: return only what follows it. Empty in the first request.
    pub after: LogCursor,
    /// Hold back a last line that has no line end yet, because its task may still be writing it.
    pub follow: bool,
}
