//! The first steps of `main`, shared by all of netd's programs.
//!
//! - [`man`] writes the program's manual pages if the command line asks for them.
//! - [`log`] sets up logging to journald or to standard error.
//! - [`mod@panic`] makes a panic in any thread end the process.

mod journal;
pub mod log;
pub mod man;
pub mod panic;
