//! What the operations on services, secrets and configs return to their callers.

use model::api::ChangeAnswer;

/// The result of a successful creation, update or removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The object's id, by which Docker's clients refer to it.
    pub id: String,
    /// The object's name in netd.
    pub name: String,
    /// The revision of the cluster's state that contains the change.
    pub revision: u64,
    /// Whether the object did not exist before.
    pub created: bool,
    /// Messages to show to the user.
    pub warnings: Vec<String>,
}

impl Outcome {
    pub(crate) fn new(id: String, name: impl ToString, answer: &ChangeAnswer) -> Outcome {
        Outcome {
            id,
            name: name.to_string(),
            revision: answer.revision,
            created: false,
            warnings: Vec::new(),
        }
    }
}
