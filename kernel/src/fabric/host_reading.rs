//! Keeps the last reading of the host, so that the pass for a new endpoint reads only what it has written.

use std::collections::BTreeMap;

use overlay::{Filter, Ns, ObservedNamespace, OverlayPlan, OverlayStep, WantedNamespace};

use super::{ObserveError, read_namespace};
use crate::{
    firewall::{
        FirewallError,
        ebpf_table::{self, TableState},
    },
    rtnl::Rtnl,
    sysctl::Sysctls,
};

#[derive(Default)]
pub(super) struct HostReading {
    objects: Option<ObservedNamespace>,
    sysctls: BTreeMap<String, String>,
    /// The filter that the kernel's table was equal to.
    filter: Option<Filter>,
}

impl HostReading {
    /// Leaves out the sysctls of the devices that are `passed_over`.
    pub(super) fn read(
        &mut self,
        wanted: &WantedNamespace,
        passed_over: impl Fn(&str) -> bool,
    ) -> Result<ObservedNamespace, ObserveError> {
        self.sysctls.retain(|key, _| wanted.sysctls.contains_key(key));
        let mut sysctls = Sysctls::default();
        for key in wanted.sysctls.keys() {
            if !self.sysctls.contains_key(key) && !overlay::device_of(key).is_some_and(&passed_over) {
                self.sysctls
                    .extend(sysctls.read(key)?.map(|value| (key.clone(), value)));
            }
        }
        let objects = match self.objects.take() {
            Some(objects) => objects,
            None => read_namespace::host(&mut Rtnl::open()?)?,
        };
        Ok(ObservedNamespace {
            sysctls: self.sysctls.clone(),
            ..self.objects.insert(objects).clone()
        })
    }

    pub(super) fn compare_filter(&mut self, wanted: Option<&Filter>) -> Result<TableState, FirewallError> {
        if wanted.is_some() && self.filter.as_ref() == wanted {
            return Ok(TableState::Equal);
        }
        self.filter = None;
        let state = ebpf_table::compare(wanted)?;
        self.filter = wanted.filter(|_| state == TableState::Equal).cloned();
        Ok(state)
    }

    /// The events that follow a plan are taken for its own.
    pub(super) fn note_event(&mut self) {
        if self.objects.take().is_some() {
            self.sysctls.clear();
        }
    }

    pub(super) fn invalidate(&mut self, plan: &OverlayPlan) {
        self.objects = None;
        for step in &plan.steps {
            if let OverlayStep::SetSysctl { ns: Ns::Host, key, .. } = step {
                self.sysctls.remove(key);
            }
        }
    }
}
