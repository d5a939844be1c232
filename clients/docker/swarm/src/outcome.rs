//! The result of a change.

use model::api::ChangeAnswer;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    pub id: String,
    /// The object's name in netd.
    pub name: String,
    /// The revision that contains the change.
    pub revision: u64,
    pub created: bool,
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
