//! Lets the tables in which an IPVS node remembers flows and client ports grow with its traffic, and warns if they
//! cannot.
//!
//! A full table forgets flows. See `kernel/src/bpf/table_array.rs`.
//!
//! Only netd enlarges a table. While netd is stopped, a node that was idle has room for 32,768 connections from
//! outside. Beyond that, the kernel evicts the longest idle one. The client's next packet restores it, but the
//! connection is reset if the task sends first.
//!
//! A port table may grow to about 1/32 of the memory. An entry has 128 bytes, and a flow takes two. With 4 GiB and the
//! default timeouts, the warning therefore comes at about 393,000 open connections, or at 2,700 new TCP flows or 1,100
//! new UDP flows a second. These figures are computed, and grow in proportion to the memory.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    thread::{Builder, JoinHandle},
};

use ebpf_abi::port_tables::PortTable;
use kernel::bpf::{
    BpfError, ipvs_flows,
    lru_tables::{LruTable, LruTables, TableUsage},
};
use mesh::ebpf::Sizing;
use model::problem::{Explain, Problem};
use netd_config::Config;

use crate::{
    kernel_cache::{Expiry, Recheck, Rechecks},
    map_growth,
};

pub(crate) struct LruTableGrowth {
    pin_dir: PathBuf,
    sizing: Sizing,
    /// The thread that enlarges tables. That may take seconds, which must not delay a pass.
    /// Only a sweep of datagram flows waits for it, while one of their two small tables grows.
    growing: Option<JoinHandle<Result<(), BpfError>>>,
    /// Why a table did not grow. It holds back further attempts until `retry`.
    failure: Option<Problem>,
    retry: Expiry,
    /// The sizes of the port tables that are nearly full, and at their limit.
    crowded: BTreeMap<PortTable, u32>,
}

impl LruTableGrowth {
    pub(crate) fn new(config: &Config, rechecks: &Rechecks) -> Self {
        LruTableGrowth {
            pin_dir: config.ipvs_pin_dir(),
            sizing: map_growth::read_sizing(config),
            growing: None,
            failure: None,
            retry: rechecks.new_expiry(&[Recheck::Reread]),
            crowded: BTreeMap::new(),
        }
    }

    /// Measures the tables, and starts a growth that is due. Returns whether [`Self::warning`] has changed.
    pub(crate) fn poll(&mut self) -> bool {
        let before = self.warning();
        if self.retry.take_due() {
            self.failure = None;
        }
        if let Some(thread) = self.growing.take_if(|thread| thread.is_finished())
            && let Err(e) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        {
            self.note_failure(&e);
        }

        if self.growing.is_none()
            && self.failure.is_none()
            && let Err(e) = self.start_due_growth()
        {
            self.note_failure(&e);
        }
        self.warning() != before
    }

    pub(crate) fn warning(&self) -> Option<Problem> {
        self.failure.clone().or_else(|| {
            // A flow takes two entries, so this setting doubles the table.
            let flows = self.crowded.values().max()?;
            Some(Problem::new(
                "this node can hardly remember more flows, so two from one source port to one task may collide",
                format!("set datapath.flows = {flows} in this node's configuration file, and restart netd"),
            ))
        })
    }

    fn start_due_growth(&mut self) -> Result<(), BpfError> {
        let Some(tables) = ipvs_flows::find_lru_tables(&self.pin_dir)? else {
            self.crowded.clear();
            return Ok(());
        };

        let mut due = Vec::new();
        let crowded_before = std::mem::take(&mut self.crowded);
        for table in LruTable::all() {
            let usage = tables.usage(table)?;
            let size = match table {
                LruTable::Flows(table) => self.sizing.for_flow_table(table, usage.size, usage.live),
                LruTable::Ports(_) => self.sizing.for_port_table(usage.size, usage.live),
            };

            if size > usage.size || usage.is_growing {
                due.push((table, size));
            } else if let LruTable::Ports(table) = table
                && is_crowded(usage, crowded_before.contains_key(&table))
            {
                self.crowded.insert(table, size);
            }
        }

        if !due.is_empty() {
            let builder = Builder::new().name("map-growth".into());
            match builder.spawn(move || grow_tables(&tables, &due)) {
                Ok(thread) => self.growing = Some(thread),
                Err(e) => self.note_failure(&e),
            }
        }
        Ok(())
    }

    fn note_failure(&mut self, error: &impl Explain) {
        let problem = error.explain().context("the tables of flows cannot grow");
        self.failure = Some(problem.and_remedy("check this host's memory: free -m"));
    }
}

impl Drop for LruTableGrowth {
    /// Waits for the thread, so that two growths never overlap.
    fn drop(&mut self) {
        drop(self.growing.take().map(JoinHandle::join));
    }
}

fn grow_tables(tables: &LruTables, sizes: &[(LruTable, u32)]) -> Result<(), BpfError> {
    for &(table, size) in sizes {
        tables.grow(table, size)?;
        tracing::info!(?table, size, "a table of flows has grown");
    }
    Ok(())
}

/// The warning begins at 6/8 of the size and ends at 5/8, so that the estimate's noise does not make it flap.
fn is_crowded(usage: TableUsage, was_crowded: bool) -> bool {
    let eighths = if was_crowded { 5 } else { 6 };
    usage.live > usage.size / 8 * eighths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_ends_at_a_lower_use_than_it_begins() {
        for (live, expected) in [(500, [false, false]), (600, [false, true]), (601, [true, true])] {
            let usage = TableUsage {
                size: 800,
                live,
                is_growing: false,
            };
            assert_eq!(
                [false, true].map(|was_crowded| is_crowded(usage, was_crowded)),
                expected
            );
        }
    }
}
