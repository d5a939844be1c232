//! The first steps of each program's `main`: manual pages and logging.

mod journal;
pub mod log;
pub mod man;
