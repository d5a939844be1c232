//! `--vip` and `--ip` of `service create` and `update`, which fix addresses that netd would otherwise
//! choose.
//!
//! A *VIP* is the virtual address that balances over a service's tasks. A *slot* is one replica's position,
//! which outlives the tasks in it.

use clap::Args;
use model::{ApiError, ServiceSpec};

#[derive(Debug, Args)]
#[command(next_help_heading = "Fixed addresses")]
pub(super) struct AddressFlags {
    /// VIP of the service, at most one for each network; default: auto, a free one.
    ///
    /// A change takes effect at once, and restarts no task.
    #[arg(long, value_name = "ADDRESS|auto")]
    vip: Vec<String>,
    /// Addresses that follow the slots, one for each replica, with commas; keep lets netd choose them; default: auto,
    /// any free address for each new task.
    ///
    /// The slots first get the addresses in the order of the list. A change replaces the tasks whose addresses have
    /// left the list. With keep, a slot retains its address even while the service is scaled down.
    #[arg(long, value_name = "ADDRESSES|keep|auto")]
    ip: Vec<String>,
}

impl AddressFlags {
    /// Writes the given flags into `spec`. Repeating a flag is the same as separating its values by commas.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        if !self.vip.is_empty() {
            spec.set_vips(&self.vip.join(","))?;
        }
        if !self.ip.is_empty() {
            spec.set_ips(&self.ip.join(","))?;
        }
        Ok(())
    }
}
