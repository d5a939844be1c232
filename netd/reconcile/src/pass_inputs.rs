//! What a pass of the reconciler hands to the data path in use, eBPF or IPVS.

use std::sync::Arc;

use cluster::rows::Facts;
use kernel::{
    Extent,
    fabric::{self, NamespaceCache, Round},
};
use model::{EndpointId, Intent, Map};
use netd_agent::{datapath::DatapathInputs, endpoints::Endpoint, host::Host};
use overlay::WantedObjects;

use crate::{
    desired::{HostFacts, ViewInputs},
    error::KernelError,
    outcome::PassOutcome,
    sysctl_restore::SysctlRestore,
    task_namespaces::TaskNamespaces,
};

/// The state of the cluster and the host for one pass, and the kernel caches that both data paths share.
pub(crate) struct PassInputs<'a> {
    pub(crate) inputs: &'a DatapathInputs,
    /// The cluster's configuration, from the Raft log.
    pub(crate) intent: &'a Arc<Intent>,
    /// What the nodes gossip about themselves and their endpoints.
    pub(crate) facts: &'a Arc<Facts>,
    pub(crate) endpoints: &'a Map<EndpointId, Endpoint>,
    pub(crate) observed_host: Host,
    pub(crate) sysctl_restore: &'a mut SysctlRestore,
    pub(crate) namespaces: &'a mut NamespaceCache,
    pub(crate) task_namespaces: &'a mut TaskNamespaces,
    /// Host facts for the view. The data path adds its own findings.
    pub(crate) host: HostFacts,
}

impl PassInputs<'_> {
    /// Makes devices, addresses, routes and sysctls match `wanted`. Returns what was observed, planned and done.
    pub(crate) fn apply_objects(
        &mut self,
        mut wanted: WantedObjects,
        outcome: &mut PassOutcome,
    ) -> Result<Round, KernelError> {
        let extent = if self.inputs.only_add {
            Extent::Additions
        } else {
            Extent::All
        };

        self.sysctl_restore.record_originals(&wanted.host.sysctls)?;
        if extent == Extent::All {
            self.task_namespaces.release_unwanted(&wanted, self.endpoints);
        }
        self.task_namespaces
            .add_handovers(&mut wanted, self.intent, self.endpoints);

        let round = fabric::reconcile_cached(wanted, self.namespaces, extent)?;
        outcome.record_round(&round, self.endpoints);
        self.task_namespaces.find_impairments(&round);
        if extent == Extent::All {
            self.task_namespaces
                .record_plan(&round.wanted, &round.plan, &round.report, self.endpoints);
            outcome.writes += self.sysctl_restore.restore_unwanted(&round.wanted.host.sysctls)?;
        }
        Ok(round)
    }

    /// Takes a snapshot, which the next pass compares its own inputs with.
    pub(crate) fn view(&self) -> ViewInputs {
        ViewInputs {
            intent: self.intent.clone(),
            facts: self.facts.clone(),
            host: self.host.clone().into(),
            endpoints: self.endpoints.clone(),
        }
    }
}
