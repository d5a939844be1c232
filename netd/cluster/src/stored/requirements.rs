//! The first format of each command that is not covered by the `#[since]` of a field.
//!
//! The gate refuses a command until the cluster has its format. The older values matter too, since snapshots store the
//! highest one that the log has held.

use model::{Release, fields::Requirement};

pub(crate) const SET_FIELDS: Requirement = since(3, "patch");
pub(crate) const END_TASKS: Requirement = since(3, "ends");
pub(crate) const LEDGERS: Requirement = since(3, "ledgers");
pub(crate) const MOVE_VIP: Requirement = since(4, "vips");
pub(crate) const REGISTER: Requirement = since(4, "register");
pub(crate) const UNNAMED_VOLUMES: Requirement = since(5, "unnamed_volumes");
pub(crate) const REPLICA_FILES: Requirement = since(6, "replica_files");
pub(crate) const ROLL_BACK_TO: Requirement = since(6, "rollback");
pub(crate) const OPEN_PORTS: Requirement = since(7, "new_ports");
pub(crate) const MOVES: Requirement = since(7, "moves");

/// `field` is the word by which a refusal names the command.
const fn since(minor: u32, field: &'static str) -> Requirement {
    Requirement {
        release: Release(0, minor),
        field,
    }
}
