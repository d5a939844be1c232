//! Lets the eBPF maps grow when traffic or services need it.
//!
//! The maps start small to save memory, and resizing them means loading the programs again. The maps of services and
//! routes grow within the pass that needs the room. The maps of flows grow in the background, once there is traffic.

use std::{
    path::Path,
    thread::{Builder, JoinHandle},
};

use ebpf_abi::C_FLOW_ENTRIES;
use kernel::bpf::{BpfError, DataPath, Installation};
use mesh::{
    DesiredMesh, MeshProblem,
    ebpf::{Sizes, Sizing},
};
use model::problem::{Explain, Problem};
use netd_config::Config;

use crate::outcome::PassOutcome;

pub(crate) struct MapGrowth {
    sizing: Sizing,
    /// The thread that loads the programs for larger maps of flows. Verifying them takes over a second, which must
    /// not delay the removal of a dead backend.
    preparing: Option<JoinHandle<Result<Installation, BpfError>>>,
    /// Why the maps of flows did not grow. It holds back further attempts.
    failure: Option<Problem>,
}

impl MapGrowth {
    pub(crate) fn new(config: &Config) -> MapGrowth {
        MapGrowth {
            sizing: read_sizing(config),
            preparing: None,
            failure: None,
        }
    }

    /// Opens the data path with the sizes that the settings ask for.
    pub(crate) fn open(&self, bpffs: &Path) -> Result<DataPath, BpfError> {
        let (mut datapath, report) = DataPath::open_sized(bpffs, |found| self.sizing.at_start(found))?;
        // Unless all maps were adopted, the map of loads may be new, and know none of the flows. If this fails, the
        // periodic recount repeats it and reports the error.
        if !report.adopted_maps
            && let Err(e) = datapath.recount_loads()
        {
            tracing::warn!("cannot count the loads of the backends: {e}");
        }

        tracing::info!(
            adopted = report.adopted_maps,
            replaced = report.replaced_programs,
            flows = datapath.sizes().flows,
            "data path opened"
        );
        Ok(datapath)
    }

    /// Whether [`Self::is_due`] must be polled.
    fn awaits_traffic(&self, datapath: &DataPath) -> bool {
        if self.preparing.is_some() {
            return true;
        }
        let has_services = !datapath.services.get_all().is_empty();
        self.failure.is_none() && has_services && self.sizing.awaits_traffic(datapath.sizes())
    }

    /// Whether [`Self::grow_for_traffic`] has work to do.
    pub(crate) fn is_due(&self, datapath: &DataPath) -> bool {
        match &self.preparing {
            Some(thread) => thread.is_finished(),
            None => self.due_sizes(datapath).is_some(),
        }
    }

    /// The sizes that the traffic so far calls for. `None` if the maps need not grow.
    fn due_sizes(&self, datapath: &DataPath) -> Option<Sizes> {
        if !self.awaits_traffic(datapath) {
            return None;
        }
        // A counter that cannot be read counts as traffic.
        let entries = datapath.counter(C_FLOW_ENTRIES).unwrap_or(u64::MAX);
        self.sizing.for_traffic(datapath.sizes(), entries)
    }

    /// Makes room for all backends and rows. Returns the limit for Maglev rows, if the memory calls for one.
    pub(crate) fn grow_for_mesh(
        &mut self,
        datapath: &mut DataPath,
        wanted: &DesiredMesh,
        outcome: &mut PassOutcome,
    ) -> Option<u32> {
        let demand = mesh::ebpf::compute_demand(wanted, self.sizing.most_cells(datapath.sizes()));
        if let Some(sizes) = self.sizing.for_demand(datapath.sizes(), demand) {
            self.grow_to(datapath, sizes, outcome);
        }
        demand.longest_row
    }

    /// Makes room for this many routes, or records that the map is full.
    pub(crate) fn grow_for_routes(&mut self, datapath: &mut DataPath, routes: usize, outcome: &mut PassOutcome) {
        while routes > datapath.sizes().routes as usize {
            let full = [MeshProblem::Full {
                map: "routes",
                size: datapath.sizes().routes,
                what: "a block of addresses".into(),
            }];
            if !self.grow_for_services(datapath, &full, outcome) {
                outcome.record_mesh(&full);
                return;
            }
        }
    }

    pub(crate) fn clear_failure(&mut self) {
        self.failure = None;
    }

    /// Gives the maps of flows their full size, once the node has traffic.
    pub(crate) fn grow_for_traffic(&mut self, datapath: &mut DataPath, outcome: &mut PassOutcome) {
        if self.preparing.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish(datapath, outcome);
        } else if self.preparing.is_none()
            && let Some(sizes) = self.due_sizes(datapath)
        {
            match Builder::new()
                .name("map-growth".into())
                .spawn(datapath.prepare_resize(sizes))
            {
                Ok(thread) => self.preparing = Some(thread),
                Err(e) => self.failure = Some(describe_failure("flows", &e)),
            }
        }
        outcome.lasting_problems.extend(self.failure.clone());
    }

    /// Waits for the growth that is being prepared, and completes it.
    pub(crate) fn finish(&mut self, datapath: &mut DataPath, outcome: &mut PassOutcome) {
        let Some(thread) = self.preparing.take() else { return };
        let prepared = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match prepared.and_then(|prepared| datapath.finish_resize(prepared)) {
            Ok(()) => record_growth(datapath, outcome),
            Err(e) => self.failure = Some(describe_failure("flows", &e)),
        }
    }

    /// Makes room for what a plan has left out. Returns whether there is more now.
    pub(crate) fn grow_for_services(
        &mut self,
        datapath: &mut DataPath,
        problems: &[MeshProblem],
        outcome: &mut PassOutcome,
    ) -> bool {
        let sizes = self.sizing.for_problems(datapath.sizes(), problems);
        sizes.is_some_and(|sizes| self.grow_to(datapath, sizes, outcome))
    }

    /// Resizes all maps but those of flows. Returns whether that succeeded.
    fn grow_to(&mut self, datapath: &mut DataPath, sizes: Sizes, outcome: &mut PassOutcome) -> bool {
        self.finish(datapath, outcome);
        let flows = datapath.sizes().flows;
        let resized = datapath.resize(Sizes { flows, ..sizes });
        match &resized {
            Ok(()) => record_growth(datapath, outcome),
            Err(e) => outcome.problems.push(describe_failure("services", e)),
        }
        // `grow_for_mesh` and `grow_for_services` may fail with the same message in one pass.
        outcome.problems.dedup();
        resized.is_ok()
    }
}

impl Drop for MapGrowth {
    /// Waits for the thread, so that it cannot touch the pinned maps after someone else has opened them.
    fn drop(&mut self) {
        drop(self.preparing.take().map(JoinHandle::join));
    }
}

/// Reads the facts of this machine, and the settings, that the sizes of maps follow from.
pub(crate) fn read_sizing(config: &Config) -> Sizing {
    let machine = netd_agent::hardware::capacity();
    Sizing {
        memory: machine.memory,
        cpus: (machine.cpu_milli / 1000) as u32,
        flows: config.datapath.flows,
        lookup_cells: config.datapath.lookup_cells,
    }
}

fn record_growth(datapath: &DataPath, outcome: &mut PassOutcome) {
    tracing::info!(sizes = ?datapath.sizes(), "the eBPF maps have grown");
    outcome.writes += 1;
}

fn describe_failure(maps: &str, error: &impl Explain) -> Problem {
    error
        .explain()
        .context(format_args!("the eBPF maps of {maps} cannot grow"))
        .and_remedy("check this host's memory: free -m")
}
