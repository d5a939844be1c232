//! Checks the rules for data against random histories of deployments and faults.
//!
//! - `history` draws the steps from a seed, and shrinks a failure.
//! - `user` takes the steps, and checks the waits and the outcome of deployments.
//! - `world` has the log, the leader and the clients, and lets time pass for each `node` with its `disk`.
//! - `oracle` judges the starts of databases by the rows on the disks.
//! - `swap` has the steps of a fixed history, in which services exchange their volumes.
//!
//! # A history
//!
//! Everything runs in one thread, without I/O. A seed chooses the settings of three nodes, a first stack file, and two
//! to nine steps. About a third of the steps follow within seconds, while the cluster is still at work. A step is an
//! edit from `tests/edits` that netctl or Docker deploys, a fault, a rollback, or a *repair*. In a repair all nodes
//! return, and the user types the command in each wait's message. Every history ends with one.
//!
//! The reader of stack files, the state machine, placement, rollouts, assignments and netd-run's rules are netd's own
//! code. The clients' sequences of calls, the leader's loops, netd-run's supervisor, processes, disks and time are
//! simulated, and there is no Raft. These stand-ins must follow changes of the real shells. The private modules that
//! are linked into `node/product` must stay free of I/O.
//!
//! The histories have no `volume move`, no demotion and no restart of netd-run alone. They also
//! leave out netctl's own refusals.
//!
//! # Invariants
//!
//! 1. No two databases overlap on one directory. Under `move`, and under the weaker levels of format 6, this holds
//!    only for the pairs that those separate.
//! 2. A replica sees its last row, unless its files were released, as far as rules 1 and 2 hold.
//! 3. Ordinary sharing and routine edits need no command, also after a reboot of all nodes.
//! 4. Each wait names a command that ends it, and the waits come to an end.
//! 5. The client and its order of calls do not matter, and deploying the same file again changes nothing.
//! 6. Each abandoned copy is named, and `stay` deletes none.
//! 7. Old logs replay to the same placements.

mod disk;
mod history;
mod node;
mod oracle;
mod swap;
mod user;
mod world;

pub use history::{FIRST_SEED_WITH_KNOWN_DATABASES, FIRST_SEED_WITH_SHARED_SOURCES, History};
pub use oracle::Violation;
// netd-run's state machine expects this module at the root of its package.
use node::product::unnamed_volumes;
pub use swap::Swap;
pub use user::Report;
