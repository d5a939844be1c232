//! Reconciles the eBPF data path: network objects, programs, and the overlay and balancing maps.

mod balancing;
mod objects;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use balancing::Balanced;
use cluster::rows::Facts;
use ebpf_abi::options::SVC_LEAST_LOADED;
use kernel::{
    bpf::{self, BpfError, DataPath},
    fabric,
};
use model::{Intent, api::DatapathLocation};
use netd_agent::datapath::RuleLocations;
use objects::{apply_objects, follow_objects};

use crate::{
    desired::ViewInputs,
    error::KernelError,
    held_overlay::HeldOverlay,
    map_growth::MapGrowth,
    network_timeouts::NetworkTimeouts,
    outcome::{PassOutcome, failed_steps},
    pass_inputs::PassInputs,
    rule_locations,
};

/// Kernel handles of the eBPF data path.
pub(crate) struct Ebpf {
    bpffs: PathBuf,
    /// Directory of the IPVS data path's sandboxes.
    netns_dir: PathBuf,
    /// `None` once unloaded.
    datapath: Option<DataPath>,
    growth: MapGrowth,
    /// Forces the next pass to reread the maps.
    caches_stale: bool,
    timeouts: NetworkTimeouts,
    /// The last pass, if it had no problems.
    last_clean: Option<CleanPass>,
    balanced: Option<Balanced>,
    /// Forces the next pass to resync all objects.
    resync_due: bool,
}

/// A pass without problems, after which the kernel matched the view.
struct CleanPass {
    view: ViewInputs,
    /// Its VIPs may be older than the view.
    overlay: HeldOverlay,
    /// Warnings about the objects.
    warnings: Vec<String>,
}

impl Ebpf {
    /// Opens the data path in the calling thread's namespace, adopting existing pins under `bpffs`.
    pub(crate) fn open(bpffs: &Path, netns_dir: &Path, growth: MapGrowth) -> Result<Ebpf, KernelError> {
        Ok(Ebpf {
            bpffs: bpffs.to_owned(),
            netns_dir: netns_dir.to_owned(),
            datapath: Some(growth.open(bpffs)?),
            growth,
            caches_stale: false,
            timeouts: NetworkTimeouts::default(),
            last_clean: None,
            balanced: None,
            resync_due: true,
        })
    }

    /// Makes the next pass read the maps instead of trusting its cached copy.
    pub(crate) fn invalidate_caches(&mut self) {
        self.caches_stale = true;
        self.growth.clear_failure();
    }

    /// Whether [`Self::is_pass_due`] must be polled.
    pub(crate) fn needs_polling(&self) -> bool {
        self.purge_due().is_some() || self.datapath.as_ref().is_some_and(|dp| self.growth.awaits_traffic(dp))
    }

    /// Whether the next pass will purge the maps of flows, or take a step to enlarge them.
    pub(crate) fn is_pass_due(&self) -> bool {
        self.purge_due().is_some_and(|at| at <= Instant::now())
            || self.datapath.as_ref().is_some_and(|dp| self.growth.is_due(dp))
    }

    fn purge_due(&self) -> Option<Instant> {
        self.balanced.as_ref()?.purge_due()
    }

    /// Makes the next pass resync all objects.
    pub(crate) fn request_resync(&mut self) {
        self.resync_due = true;
    }

    pub(crate) fn has_broken_link(&self) -> bool {
        self.datapath.as_ref().is_some_and(DataPath::has_broken_link)
    }

    /// Counters that are not 0.
    pub(crate) fn counters(&self) -> Result<BTreeMap<String, u64>, KernelError> {
        let Some(dp) = &self.datapath else {
            return Ok(BTreeMap::new());
        };
        Ok(dp
            .counters()?
            .into_iter()
            .filter(|(_, n)| *n > 0)
            .map(|(name, n)| (name.to_owned(), n))
            .collect())
    }

    pub(crate) fn locations(&self, intent: &Intent, tunnel: overlay::TunnelKind) -> RuleLocations {
        let Some(dp) = &self.datapath else {
            return RuleLocations::default();
        };
        let location = rule_locations::ebpf(&self.bpffs, dp.sizes(), tunnel);
        let of = |network| DatapathLocation {
            kept: Some(self.timeouts.for_network(network)),
            ..location.clone()
        };
        RuleLocations {
            networks: intent.networks.iter().map(|(name, n)| (n.vni, of(name))).collect(),
            host: Some(location),
        }
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remove_leftovers(bpffs: &Path) -> Result<Vec<String>, KernelError> {
        // Remove programs first, while their targets still exist.
        bpf::remove(bpffs)?;
        Ok(failed_steps(&fabric::reconcile(&overlay::DesiredOverlay::default())?))
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(&mut self) -> Result<(), KernelError> {
        self.last_clean = None;
        self.balanced = None;
        let round = fabric::reconcile(&overlay::DesiredOverlay::default())?;
        for failure in failed_steps(&round) {
            tracing::warn!("{failure}");
        }
        if let Some(mut dp) = self.datapath.take() {
            self.growth.finish(&mut dp, &mut PassOutcome::default());
            dp.unload()?;
        }
        Ok(())
    }

    /// Applies links, addresses, routes, neighbours, sysctls and the filter; then local endpoints, remote routes and
    /// balancing, in that order. Reads objects only if they should change or a resync is due
    /// ([`Self::request_resync`]). After a clean pass, handles only changed services.
    pub(crate) fn pass(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> Result<(), KernelError> {
        if self.datapath.is_none() {
            self.datapath = Some(self.growth.open(&self.bpffs)?);
        }
        let Some(dp) = self.datapath.as_mut() else {
            return Ok(());
        };
        let only_add = pass.inputs.only_add;
        let reread = std::mem::take(&mut self.caches_stale);
        let resync = std::mem::take(&mut self.resync_due);
        // After any failure below, the next pass is a full one.
        let mut last = self.last_clean.take().filter(|_| !only_add);
        if reread {
            // Only a full plan finds out that shortened rows have room again.
            let balanced = self.balanced.take().filter(|balanced| balanced.warning().is_none());
            match reread_maps(dp)? {
                true => last = None,
                false => self.balanced = balanced,
            }
            outcome.writes += dp.lut().repair()? as u64;
        }
        let timeouts = self.timeouts.update(pass.intent);
        if !only_add {
            outcome.writes += u64::from(!dp.balancing.timeouts.sync(&timeouts)?.is_empty());
        }
        let followed = last
            .filter(|_| !resync)
            .and_then(|last| follow_objects(dp, &mut self.growth, &self.netns_dir, last, pass, outcome));
        let (overlay, warnings) = match followed {
            Some(followed) => followed,
            None => apply_objects(dp, &mut self.growth, &self.netns_dir, pass, only_add, outcome)?,
        };
        outcome.mtu = overlay.desired.node.as_ref().map_or(0, |n| n.mtu);
        outcome.warnings.extend_from_slice(&warnings);
        pass.host.ifindex.clone_from(&outcome.attached);
        let now = pass.view();
        let services_removed = self.balanced.as_ref().is_none_or(|balanced| {
            let mut changes = balanced.view().intent.services.diff(&now.intent.services);
            changes.any(|(_, _, is)| is.is_none())
        });
        if let Some(balanced) = self.balanced.take() {
            self.balanced = balanced.follow(dp, &now, outcome)?;
        }
        if self.balanced.is_none() {
            self.balanced = Balanced::write(dp, &mut self.growth, now.clone(), only_add, outcome)?;
        }
        outcome
            .warnings
            .extend(self.balanced.as_ref().and_then(Balanced::warning));
        if services_removed {
            // The next service may get the same index.
            dp.sweep_flow_counters()?;
        }
        self.growth.grow_for_traffic(dp, outcome);
        if outcome.is_clean() {
            self.last_clean = Some(CleanPass {
                view: now,
                overlay,
                warnings,
            });
        }
        Ok(())
    }

    /// Writes changed backends alone. Returns `false` if a pass is needed.
    pub(crate) fn follow_backends(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        outcome: &mut PassOutcome,
    ) -> bool {
        if let Some((dp, balanced)) = self.datapath.as_mut().zip(self.balanced.take()) {
            let now = balanced.view().with(intent, facts);
            // That pass repeats a failed write, and reports it.
            self.balanced = balanced.follow(dp, &now, outcome).unwrap_or_default();
        }
        self.balanced.is_some()
    }
}

/// Returns whether a map has differed from its copy.
fn reread_maps(dp: &mut DataPath) -> Result<bool, BpfError> {
    let differed = [
        dp.pools.refresh()?,
        dp.members.refresh()?,
        dp.vtep_addrs.refresh()?,
        dp.vtep_handles.refresh()?,
        dp.l3_devices.refresh()?,
        dp.ep_config.refresh()?,
        dp.ep_extra.refresh()?,
        dp.ep_by_addr.refresh()?,
        dp.ep_by_mac.refresh()?,
        dp.routes.refresh()?,
        dp.services.refresh()?,
        dp.backends.refresh()?,
        dp.targets.refresh()?,
        dp.balancing.options.refresh()?,
        dp.balancing.timeouts.refresh()?,
    ];
    dp.sweep_flow_counters()?;
    if dp.services.get_all().values().any(|s| s.flags & SVC_LEAST_LOADED != 0) {
        dp.balancing.recount_loads(dp.backends.get_all())?;
    }
    Ok(differed.contains(&true))
}
