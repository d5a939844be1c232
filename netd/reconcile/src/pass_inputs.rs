//! What a pass of the reconciler hands to its stages.

use std::sync::Arc;

use cluster::port_set::PortSet;
use kernel::{
    Extent,
    fabric::{self, NamespaceCache, Round},
};
use model::{EndpointId, Intent, Map};
use netd_agent::{datapath::DatapathInputs, endpoints::Endpoint, host::Host};
use netd_gossip::facts::Facts;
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
    /// [`Extent::Additions`] if the view may be older than the kernel's state.
    pub(crate) extent: Extent,
    /// Host facts for the view. Stages add their findings for the later ones.
    pub(crate) host: HostFacts,
    /// The published and mapped ports, once a stage has reserved them on the host.
    pub(crate) reserved_ports: PortSet,
    /// Whether the data path has run all of its stages in this pass.
    pub(crate) is_datapath_applied: bool,
}

impl PassInputs<'_> {
    /// Makes devices, addresses, routes and sysctls match `wanted`. Returns what was observed, planned and done.
    pub(crate) fn apply_objects(
        &mut self,
        mut wanted: WantedObjects,
        outcome: &mut PassOutcome,
    ) -> Result<Round, KernelError> {
        let extent = self.extent;
        self.sysctl_restore.record_originals(&wanted.host.sysctls)?;
        if extent == Extent::All {
            self.task_namespaces.release_unwanted(&wanted, self.endpoints);
        } else {
            // Such a pass keeps the packet rules of an earlier run, which may not clear the mark.
            wanted.host.rules.retain(|rule| rule.table != overlay::EGRESS_TABLE);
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

#[cfg(test)]
pub(crate) mod testing {
    use std::{
        net::{IpAddr, Ipv4Addr, SocketAddr},
        sync::Mutex,
    };

    use kernel::rtnl::Rtnl;
    use model::{NodeId, row::Datapath};
    use netd_agent::{endpoints::Endpoints, host::read_host};
    use netd_config::Config;
    use netd_rpc::NodeAddresses;
    use netd_support::sync::watch;

    use super::*;

    /// Calls `test` with the inputs of a node that knows of no network or service. `name` must be unique to the test.
    pub(crate) fn with_empty_pass(name: &str, test: impl FnOnce(&mut PassInputs<'_>)) {
        let dir = std::env::temp_dir().join(format!("netd-pass-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let mut config = Config::default();
        config.node.state_dir.clone_from(&dir);
        config.node.run_dir.clone_from(&dir);

        let vtep = IpAddr::from(Ipv4Addr::LOCALHOST);
        let addresses = NodeAddresses {
            advertise: vtep,
            interface: None,
            rpc: SocketAddr::new(vtep, 2377),
            gossip: SocketAddr::new(vtep, 7946),
            data_path: vtep,
            source: vtep,
            named_device: None,
            problem: None,
        };
        let intent = Arc::new(Intent::default());
        let facts = Arc::new(Facts::default());
        let inputs = DatapathInputs {
            me: NodeId(1),
            addresses: watch::channel(addresses).1,
            intent: watch::channel(intent.clone()).1,
            facts: watch::channel(facts.clone()).1,
            endpoints: Arc::new(Mutex::new(Endpoints::open(&dir).unwrap())),
            only_add: false,
            probe_key: None,
            config,
        };

        let observed_host = read_host(&mut Rtnl::open().unwrap(), vtep).unwrap();
        test(&mut PassInputs {
            inputs: &inputs,
            intent: &intent,
            facts: &facts,
            endpoints: &Map::new(),
            extent: Extent::All,
            host: HostFacts::new(inputs.me, Datapath::Ebpf, &intent, vtep, &observed_host),
            observed_host,
            sysctl_restore: &mut SysctlRestore::open(&dir),
            namespaces: &mut NamespaceCache::default(),
            task_namespaces: &mut TaskNamespaces::open(&inputs.config).unwrap(),
            reserved_ports: PortSet::default(),
            is_datapath_applied: false,
        });
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
