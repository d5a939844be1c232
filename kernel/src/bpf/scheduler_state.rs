//! Deletes what the schedulers remember about removed services and backends.
//!
//! The maps `sticky` and `turns` evict entries only when they are full. Until then, a service that reuses an index or
//! a cell would inherit them.

use std::collections::BTreeSet;

use ebpf_abi::{AffVal, Flow};

use super::{BpfError, DataPath, batch::purge};

impl DataPath {
    /// Forgets the sticky clients of the backends in these cells.
    pub(super) fn forget_sticky_clients(&self, cells: &BTreeSet<u32>) -> Result<usize, BpfError> {
        purge(&self.sticky_map, "sticky", |_: &Flow, client: &AffVal| {
            cells.contains(&client.backend)
        })
    }

    /// Forgets the sticky clients whose backend is not in `backends`, and the turns of services that are not in
    /// `services`. Returns the number of deleted entries.
    pub fn sweep_scheduler_state(&self) -> Result<usize, BpfError> {
        let backends = self.backends.get_all();
        let clients = purge(&self.sticky_map, "sticky", |_: &Flow, client: &AffVal| {
            !backends.contains_key(&client.backend)
        })?;

        // Built on first use, since only some schedulers take turns.
        let mut services = None;
        let turns = purge(&self.turns_map, "turns", |[service, _]: &[u32; 2], _: &u32| {
            !services.get_or_insert_with(|| self.service_ids()).contains(service)
        })?;
        Ok(clients + turns)
    }
}
