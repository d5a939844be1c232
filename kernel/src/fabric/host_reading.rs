//! Caches the last reading of the host's namespace, so that the pass for a new endpoint reads only what it
//! has written.

use std::collections::BTreeMap;

use overlay::{Filter, Ns, ObservedNamespace, OverlayPlan, OverlayStep, WantedNamespace};

use super::{ObserveError, read_namespace};
use crate::{
    firewall::{FirewallError, OwnTable, TableState, TableWriter, ebpf_table},
    rtnl::Rtnl,
    sysctl::Sysctls,
};

/// What is still known about the host. The default knows nothing, and so reads everything.
#[derive(Default)]
pub(super) struct HostReading {
    /// Links, addresses and routes. `None` after an event or a write.
    objects: Option<ObservedNamespace>,
    sysctls: BTreeMap<String, String>,
    /// The filter that the kernel's table was equal to.
    filter: Option<Filter>,
    filter_writer: Option<TableWriter>,
}

impl HostReading {
    /// Returns the host's state, and reads what is not cached. Reads no sysctls of devices that `skip_device`
    /// picks.
    pub(super) fn read(
        &mut self,
        wanted: &WantedNamespace,
        skip_device: impl Fn(&str) -> bool,
    ) -> Result<ObservedNamespace, ObserveError> {
        self.sysctls.retain(|key, _| wanted.sysctls.contains_key(key));
        let mut sysctls = Sysctls::default();
        for key in wanted.sysctls.keys() {
            if !self.sysctls.contains_key(key) && !overlay::device_of_sysctl(key).is_some_and(&skip_device) {
                self.sysctls
                    .extend(sysctls.read(key)?.map(|value| (key.clone(), value)));
            }
        }

        let objects = match self.objects.take() {
            Some(objects) => objects,
            None => read_namespace::read_host(&mut Rtnl::open()?)?,
        };
        Ok(ObservedNamespace {
            sysctls: self.sysctls.clone(),
            ..self.objects.insert(objects).clone()
        })
    }

    /// Compares netd's nf_tables table with `wanted`, unless the last comparison found them equal.
    pub(super) fn compare_filter(&mut self, wanted: Option<&Filter>) -> Result<TableState, FirewallError> {
        if wanted.is_some() && self.filter.as_ref() == wanted {
            return Ok(TableState::Equal);
        }

        self.filter = None;
        let state = ebpf_table::compare(wanted)?;
        if state == TableState::Equal {
            self.filter = wanted.cloned();
        }
        Ok(state)
    }

    /// Makes netd's nf_tables table hold `filter`. Returns `false` if it already did.
    pub(super) fn update_filter(&mut self, filter: &Filter) -> Result<bool, FirewallError> {
        self.filter = None;
        let writer = self
            .filter_writer
            .get_or_insert_with(|| TableWriter::new(OwnTable::Main));
        writer.apply(ebpf_table::build(filter))
    }

    /// Forgets the objects and sysctls after a kernel event. Events that follow [`HostReading::invalidate`] are
    /// attributed to the plan, so the sysctls stay.
    pub(super) fn note_event(&mut self) {
        if self.objects.take().is_some() {
            self.sysctls.clear();
        }
    }

    /// Forgets what applying `plan` may have changed.
    pub(super) fn invalidate(&mut self, plan: &OverlayPlan) {
        self.objects = None;
        for step in &plan.steps {
            if let OverlayStep::SetSysctl { ns: Ns::Host, key, .. } = step {
                self.sysctls.remove(key);
            }
        }
    }
}
