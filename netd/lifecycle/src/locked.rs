//! A restarted manager that waits for its unlock key. It keeps forwarding and answering DNS from its last view.
//!
//! The log, node key and gossip keys are sealed, so neither RPC nor gossip runs. The reconciler adopts the kernel's
//! state and adds what is missing. It removes nothing until the unlock, because the view on disk may lack the last
//! changes.

use std::sync::{Arc, Mutex};

use model::{ApiError, Intent, problem::Problem};
use netd_agent::{
    address::{self, NodeAddress},
    datapath::{DatapathInputs, OpenDatapath, Reconcile, Reconciled, open_kernel},
    dns_server::{DaemonState, DnsServer},
    endpoints::{Endpoints, Scope, listening_ports},
    gossip::last_facts,
    lock_notice::{self, LockNotice},
    name_table,
};
use netd_config::Config;
use netd_gossip::facts::Facts;
use netd_identity::LockedNode;
use netd_rpc::NodeAddresses;
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use tokio::task::JoinSet;

use crate::intent_file;

/// The running subsystems of a locked manager.
pub(crate) struct LockedManager {
    reconciler: Arc<dyn Reconcile>,
    reconciled: watch::Receiver<Arc<Reconciled>>,
    dns_server: Arc<DnsServer>,
    tasks: JoinSet<()>,
    _lock_notice: Option<LockNotice>,
    /// Never updated. Dropping the senders stops the subsystems.
    _intent: watch::Sender<Arc<Intent>>,
    _facts: watch::Sender<Arc<Facts>>,
    _addresses: watch::Sender<NodeAddresses>,
}

impl LockedManager {
    /// Starts the reconciler and the DNS server on the state that was last saved.
    pub(crate) async fn start(
        config: &Config,
        node: &LockedNode,
        open: OpenDatapath,
    ) -> Result<LockedManager, ApiError> {
        let state_dir = config.node.state_dir.clone();
        let addressing = NodeAddress::load(config)?;
        let config = &addressing.effective(config);
        let (_, addresses) = address::startup_addresses(addressing, config).await?;
        let addresses = watch::Sender::new(addresses);
        let only_add = true;
        let start_datapath = open_kernel(open, config, only_add).await?;

        let last_intent = intent_file::read(&state_dir).unwrap_or_default();
        let facts =
            last_facts(&state_dir, node, last_intent.clone()).map_err(|e| ApiError::internal("the last view", e))?;
        let lock_notice = lock_notice::start(config, &last_intent, node.node);
        let intent = watch::Sender::new(last_intent);
        let facts = watch::Sender::new(facts);

        let mut endpoints = Endpoints::open(&state_dir).map_err(|e| ApiError::internal("endpoints", e))?;
        endpoints.restore_from_rows(
            facts
                .borrow()
                .rows
                .get(&node.node)
                .into_iter()
                .flat_map(|rows| rows.iter()),
        );
        let endpoints = Arc::new(Mutex::new(endpoints));
        listening_ports::refresh(&endpoints).await;

        let inputs = DatapathInputs {
            me: node.node,
            config: config.clone(),
            addresses: addresses.subscribe(),
            intent: intent.subscribe(),
            facts: facts.subscribe(),
            endpoints: endpoints.clone(),
            only_add,
            probe_key: None,
        };
        let table = name_table::build(&intent.borrow(), &facts.borrow());
        let reconciler = start_datapath(inputs).map_err(|e| ApiError::internal("the reconciler", e))?;
        let table = watch::Sender::new(Arc::new(table));
        let dns_server = Arc::new(DnsServer::start(table.subscribe(), config, DaemonState::Locked));
        dns_server.serve_host(config).await;

        let reconciled = reconciler.status();
        let mut tasks = JoinSet::new();
        tasks.spawn(netd_support::sync::boxed(netd_agent::floating::yield_while_locked()));
        let keep_serving = serve_names_in_tasks(dns_server.clone(), config.dns.address, endpoints, reconciled.clone());
        tasks.spawn(netd_support::sync::boxed(async move {
            // Must live as long as the DNS server.
            let _table = table;
            keep_serving.await;
        }));

        Ok(LockedManager {
            reconciler,
            reconciled,
            dns_server,
            tasks,
            _lock_notice: lock_notice,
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
        self.tasks.shutdown().await;
        self.dns_server.hand_over().await;
        let _ = netd_support::sync::spawn_blocking(move || self.reconciler.stop()).await;
    }

    /// Stops the subsystems and removes netd's kernel objects.
    pub(crate) async fn stop_and_unload(mut self) -> Result<(), Problem> {
        self.tasks.shutdown().await;
        let dns_unloaded = self.dns_server.unload().await;
        let done = netd_support::sync::spawn_blocking(move || self.reconciler.unload());
        done.await.map_err(|e| e.to_string())?.and(dns_unloaded)
    }
}

/// Updates the namespaces in which the DNS server answers, after each pass of the reconciler.
async fn serve_names_in_tasks(
    dns_server: Arc<DnsServer>,
    address: std::net::Ipv4Addr,
    endpoints: Arc<Mutex<Endpoints>>,
    mut reconciled: watch::Receiver<Arc<Reconciled>>,
) {
    // Before the first pass no endpoint counts as attached, and the kernel would lose its names.
    let _ = reconciled.wait_for(|status| status.writes.runs > 0).await;
    loop {
        let namespaces = {
            let status = reconciled.borrow().clone();
            let endpoints = endpoints.lock().ignore_poison();
            name_table::served_namespaces(endpoints.all(), &Scope::All, &status, address)
        };
        // `sync` logs its own failures.
        let _ = dns_server.sync(namespaces).await;
        if reconciled.changed().await.is_err() {
            return;
        }
    }
}
