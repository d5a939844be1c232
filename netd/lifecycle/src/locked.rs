//! A manager that was restarted and waits for its unlock key: what it forwards and answers goes on as it was last known.
//!
//! The log, the node's key and the gossip keys are sealed, so there is no control plane here: no RPC, no gossip. The
//! kernel's state is adopted, and what is missing of it is added from the last view on disk; names are answered. That view
//! may lack the last moment before the restart, so nothing is withdrawn here: the unlocked manager does that, when it has
//! heard what counts.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use cluster::rows::Facts;
use model::{ApiError, Intent};
use netd_agent::{
    address::{self, NodeAddress},
    datapath::{DatapathInputs, OpenDatapath, Reconcile, Reconciled, open_kernel},
    dns_server::{DnsServer, EndpointNs, ForwardConfig},
    endpoints::Endpoints,
    gossip::last_facts,
    name_table,
    own_rows::look_who_listens,
};
use netd_config::Config;
use netd_identity::LockedNode;
use netd_rpc::NodeAddresses;
use tokio::{sync::watch, task::JoinSet};

use crate::intent_file;

/// Running rooms of a locked manager.
pub(crate) struct Locked {
    reconciler: Arc<dyn Reconcile>,
    reconciled: watch::Receiver<Arc<Reconciled>>,
    names: Arc<DnsServer>,
    running: JoinSet<()>,
    /// Never changed; the rooms end when they are dropped.
    _intent: watch::Sender<Arc<Intent>>,
    _facts: watch::Sender<Arc<Facts>>,
    _addresses: watch::Sender<NodeAddresses>,
}

impl Locked {
    pub(crate) async fn start(config: &Config, about: &LockedNode, open: OpenDatapath) -> Result<Locked, ApiError> {
        let state = config.node.state_dir.clone();
        let place = NodeAddress::load(config)?;
        let config = &place.effective(config);
        let (_, now) = address::where_now(place, config).await?;
        let addresses = watch::Sender::new(now);
        let start_datapath = open_kernel(open, config, true).await?;
        let last = intent_file::read(&state).unwrap_or_default();
        let facts = last_facts(&state, about, last.clone()).map_err(|e| ApiError::internal("the last view", e))?;
        let (intent, facts) = (watch::Sender::new(last), watch::Sender::new(facts));
        let mut endpoints = Endpoints::open(&state).map_err(|e| ApiError::internal("endpoints", e))?;
        endpoints.recall(
            facts
                .borrow()
                .rows
                .get(&about.node)
                .into_iter()
                .flat_map(|rows| rows.iter()),
        );
        let endpoints = Arc::new(Mutex::new(endpoints));
        look_who_listens(&endpoints).await;
        let inputs = DatapathInputs {
            me: about.node,
            config: config.clone(),
            addresses: addresses.subscribe(),
            intent: intent.subscribe(),
            facts: facts.subscribe(),
            endpoints: endpoints.clone(),
            only_add: true,
        };
        let table = name_table::names(&intent.borrow(), &facts.borrow());
        let reconciler = start_datapath(inputs).map_err(|e| ApiError::internal("the reconciler", e))?;
        let table = watch::Sender::new(Arc::new(table));
        let forward = ForwardConfig {
            resolv_conf: config.dns.resolv_conf.clone(),
            ..ForwardConfig::default()
        };
        let names = Arc::new(DnsServer::new(table.subscribe(), forward));
        let reconciled = reconciler.status();
        let mut running = JoinSet::new();
        running.spawn({
            let (names, address, mut reconciled) = (names.clone(), config.dns.address, reconciled.clone());
            async move {
                // Held for as long as names are answered.
                let _table = table;
                loop {
                    let views = {
                        let endpoints = endpoints.lock().unwrap_or_else(|e| e.into_inner());
                        name_table::views(endpoints.all())
                    };
                    let wanted = views
                        .into_iter()
                        .map(|(path, view)| (EndpointNs { path, address }, view))
                        .collect();
                    // It logs what cannot be served.
                    let _ = names.sync(wanted).await;
                    if reconciled.changed().await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(Locked {
            reconciler,
            reconciled,
            names,
            running,
            _intent: intent,
            _facts: facts,
            _addresses: addresses,
        })
    }

    /// Changes when a pass over the kernel has ended.
    pub(crate) fn reconciled(&self) -> watch::Receiver<Arc<Reconciled>> {
        self.reconciled.clone()
    }

    /// Ends the rooms; the kernel keeps its state.
    pub(crate) async fn stop(mut self) {
        self.running.shutdown().await;
        let _ = tokio::task::spawn_blocking(move || self.reconciler.stop()).await;
    }

    /// Ends the rooms and takes what is ours out of the kernel.
    pub(crate) async fn clear(mut self) -> Result<(), String> {
        self.running.shutdown().await;
        let _ = self.names.sync(BTreeMap::<EndpointNs, _>::new()).await;
        let done = tokio::task::spawn_blocking(move || self.reconciler.unload());
        done.await.map_err(|e| e.to_string())?
    }
}
