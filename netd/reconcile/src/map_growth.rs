//! Lets the eBPF maps grow when traffic or services need it.

use std::path::Path;

use ebpf_abi::C_FLOW_ENTRIES;
use kernel::bpf::{BpfError, DataPath};
use mesh::{
    MeshProblem,
    ebpf::{Sizes, Sizing},
};
use model::error::chain;
use netd_config::Config;

use crate::outcome::PassOutcome;

pub(crate) struct MapGrowth {
    sizing: Sizing,
    /// Why the maps of flows did not grow. It holds back further attempts.
    failure: Option<String>,
}

impl MapGrowth {
    pub(crate) fn new(config: &Config) -> MapGrowth {
        let machine = netd_agent::machine::capacity();
        MapGrowth {
            sizing: Sizing {
                memory: machine.memory,
                cpus: (machine.cpu_milli / 1000) as u32,
                flows: config.datapath.flows,
                lookup_cells: config.datapath.lookup_cells,
            },
            failure: None,
        }
    }

    /// Opens the data path with the sizes that the settings ask for.
    pub(crate) fn open(&self, bpffs: &Path) -> Result<DataPath, BpfError> {
        let (path, report) = DataPath::open_sized(bpffs, |found| self.sizing.at_start(found))?;
        tracing::info!(
            adopted = report.adopted_maps,
            replaced = report.replaced_programs,
            flows = path.sizes().flows,
            "data path opened"
        );
        Ok(path)
    }

    /// Whether [`Self::is_due`] must be polled.
    pub(crate) fn awaits_traffic(&self, path: &DataPath) -> bool {
        self.failure.is_none() && !path.services.get_all().is_empty() && self.sizing.awaits_traffic(path.sizes())
    }

    pub(crate) fn is_due(&self, path: &DataPath) -> bool {
        self.due(path).is_some()
    }

    fn due(&self, path: &DataPath) -> Option<Sizes> {
        // A counter that cannot be read counts as traffic.
        let entries = || path.counter(C_FLOW_ENTRIES).unwrap_or(u64::MAX);
        self.awaits_traffic(path)
            .then(|| self.sizing.for_traffic(path.sizes(), entries()))?
    }

    pub(crate) fn forget_failure(&mut self) {
        self.failure = None;
    }

    /// Gives the maps of flows their full size, once the node has traffic.
    pub(crate) fn follow_traffic(&mut self, path: &mut DataPath, done: &mut PassOutcome) {
        if let Some(sizes) = self.due(path) {
            self.failure = grow(path, sizes, done).err();
        }
        done.notes.extend(self.failure.clone());
    }

    /// Makes room for what a plan has left out. Returns whether there is more now.
    pub(crate) fn make_room(&self, path: &mut DataPath, problems: &[MeshProblem], done: &mut PassOutcome) -> bool {
        let Some(sizes) = self.sizing.for_problems(path.sizes(), problems) else {
            return false;
        };
        grow(path, sizes, done).map_err(|why| done.problems.push(why)).is_ok()
    }
}

fn grow(path: &mut DataPath, sizes: Sizes, done: &mut PassOutcome) -> Result<(), String> {
    path.resize(sizes).map_err(|e| {
        format!(
            "the eBPF maps cannot grow to {} flows and {} lookup cells: {}; hint: check this host's memory: free -m",
            sizes.flows,
            sizes.lut,
            chain(&e)
        )
    })?;
    tracing::info!(?sizes, "the eBPF maps have grown");
    done.writes += 1;
    Ok(())
}
