//! Checks the rules for data against random histories of deployments and faults.
//!
//! - `history` draws the steps from a seed, and shrinks a failure.
//! - `user` takes the steps, and checks the waits and the outcome of deployments.
//! - `world` has the log, the leader and the clients, and lets time pass for each `node` with its `disk`.
//! - `oracle` judges the starts of databases by the rows on the disks.
//! - `swap` has the steps of a fixed history, in which services exchange their volumes.
//! - `shop` has the steps of others, in which a deployment is interrupted after each of its writes.
//!
//! # A history
//!
//! Everything runs in one thread, without I/O. A seed chooses the settings of three nodes, a first stack file, and two
//! to nine steps. About a third of the steps follow within seconds, while the cluster is still at work. A step is an
//! edit from `tests/edits` that a client or the leader deploys, a fault, a rollback, or a *repair*. In a repair all nodes
//! return, and the user types the command in each wait's message. Every history ends with one.
//!
//! The reader of stack files, the planner of deployments, the state machine, placement, rollouts, assignments and
//! netd-run's rules are netd's own code. The clients' sequences of calls, the leader's loops, netd-run's supervisor,
//! processes, disks and time are simulated, and there is no Raft. These stand-ins must follow changes of the real
//! shells. The private modules that are linked into `node/product` and `world` must stay free of I/O.
//!
//! The histories have no `volume move`, no demotion and no restart of netd-run alone. They also
//! leave out the refusals for which the leader asks the nodes, and the homes of a Compose project.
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
//! 8. Each deployment by the leader ends: with the stack exactly as its file says, or with a named cause. No write is
//!    refused after its admission, and no step of `pre_start` runs beside its service.

mod disk;
mod history;
mod node;
mod oracle;
mod shop;
mod swap;
mod user;
mod world;

pub use history::{
    FIRST_SEED_WITH_CONTROLLER, FIRST_SEED_WITH_KNOWN_DATABASES, FIRST_SEED_WITH_SHARED_SOURCES, History,
};
pub use oracle::Violation;
// netd-run's state machine expects this module at the root of its package.
use node::product::unnamed_volumes;
pub use shop::{Ending, Shop};
pub use swap::Swap;
pub use user::Report;
