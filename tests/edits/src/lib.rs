//! Random stack files, and the edits that users make to them.
//!
//! A [`Project`] holds the files, and an [`Edit`] changes one of them. The caller deploys the result, to simulated
//! nodes or to a real cluster, and judges what happens to the data. `tests/histories` is such a caller.

mod edit;
mod file;
mod rng;

pub use edit::{Change, Edit, Project};
pub use file::{DATABASE_PATHS, Mode, Program, Role, Service, Source, StackFile, UPLOADS_PATH};
pub use rng::Rng;
