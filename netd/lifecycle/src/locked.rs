//! A restarted manager that waits for its unlock key. It keeps forwarding and answering DNS from its last view.
//!
//! The log, node key and gossip keys are sealed, so neither RPC nor gossip runs. The reconciler adopts the kernel's
//! state and adds what is missing. It removes nothing until the unlock, because the view on disk may lack the last
//! changes.

use std::sync::{Arc, Mutex};

use cluster::rows::Facts;
use model::{ApiError, Intent};
use netd_agent::{
    address::{self, NodeAddress},
    datapath::{DatapathInputs, OpenDatapath, Reconcile, Reconciled, open_kernel},
    dns_server::DnsServer,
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

/// The running subsystems of a locked manager.
pub(crate) struct Locked {
    reconciler: Arc<dyn Reconcile>,
    reconciled: watch::Receiver<Arc<Reconciled>>,
    names: Arc<DnsServer>,
    running: JoinSet<()>,
    /// Never updated. Dropping the senders stops the subsystems.
    _intent: watch::Sender<Arc<Intent>>,
    _facts: watch::Sender<Arc<Facts>>,
    _addresses: watch::Sender<NodeAddresses>,
}

impl Locked {
    pub(crate) async fn start(config: &Config, about: &LockedNode, open: OpenDatapath) -> Result<Locked, ApiError> {
        let state = config.node.state_dir.clone();
        let addressing = NodeAddress::load(config)?;
        let config = &addressing.effective(config);
        let (_, now) = address::where_now(addressing, config).await?;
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
        let names = Arc::new(DnsServer::start(table.subscribe(), config));
        names.serve_host(config).await;
        let reconciled = reconciler.status();
        let mut running = JoinSet::new();
        running.spawn({
            let (names, address, mut reconciled) = (names.clone(), config.dns.address, reconciled.clone());
            async move {
                // Must live as long as the DNS server.
                let _table = table;
                // Before the first pass no endpoint counts as attached, and the kernel would lose its names.
                let _ = reconciled.wait_for(|s| s.writes.runs > 0).await;
                loop {
                    let views = {
                        let endpoints = endpoints.lock().unwrap_or_else(|e| e.into_inner());
                        name_table::views(endpoints.all(), address)
                    };
                    // `sync` logs its own failures.
                    let _ = names.sync(views).await;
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

    /// Stops the subsystems and leaves the kernel state in place.
    pub(crate) async fn stop(mut self) {
        self.running.shutdown().await;
        let _ = tokio::task::spawn_blocking(move || self.reconciler.stop()).await;
    }

    /// Stops the subsystems and removes netd's kernel objects.
    pub(crate) async fn clear(mut self) -> Result<(), String> {
        self.running.shutdown().await;
        let names = self.names.unload().await;
        let done = tokio::task::spawn_blocking(move || self.reconciler.unload());
        done.await.map_err(|e| e.to_string())?.and(names)
    }
}
