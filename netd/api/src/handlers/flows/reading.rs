//! Reads this node's traffic counters from the kernel, and names their services and backends.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use cluster::view;
use kernel::{
    bpf::FlowCounters,
    traffic::{self, TrafficError},
};
use model::{
    ApiError, Code,
    api::{FlowCounts, FlowKey, FlowRow, NodeFlows},
    error::chain,
    row::Datapath,
};
use netd_lifecycle::ClusterMember;
use tokio::sync::Mutex;

type Rows = BTreeMap<FlowKey, FlowCounts<u64>>;

/// However many clients poll, they occupy one thread.
static TURN: Mutex<()> = Mutex::const_new(());

/// Rows without an ingress node have the bytes of the backend's interfaces, which overlap with those of other rows.
///
/// Fails as a whole: a row that is missing once would later look like a burst of traffic.
pub(crate) async fn read(c: Arc<ClusterMember>) -> Result<NodeFlows, ApiError> {
    let turn = TURN.lock().await;
    let reading = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        read_kernel(&c).map_err(|e| {
            let message = format!("{} cannot read its traffic counters: {}", c.hostname, chain(&e));
            ApiError::new(Code::Unavailable, message, "netctl status")
        })
    });
    reading.await.map_err(|e| ApiError::internal("traffic counters", e))?
}

fn read_kernel(c: &ClusterMember) -> Result<NodeFlows, TrafficError> {
    let clock_ms = traffic::clock_ms();
    let (counters, sampling) = match c.datapath().chosen().datapath {
        Datapath::Ebpf => (FlowCounters::read(&c.config.node.bpffs_dir)?, c.config.metrics.sampling),
        Datapath::Ipvs => (traffic::of_sandboxes(&sandboxes(c))?, 1),
    };
    let mut rows = name_counters(c, counters);
    for (netns, key) in local_backends(c) {
        rows.insert(key, traffic::of_task(&netns)?);
    }
    rows.retain(|_, counts| *counts != FlowCounts::default());
    Ok(NodeFlows {
        hostname: c.hostname.clone(),
        clock_ms,
        sampling,
        rows: rows.into_iter().map(|(key, counts)| FlowRow { key, counts }).collect(),
    })
}

fn sandboxes(c: &ClusterMember) -> Vec<PathBuf> {
    let (intent, folder) = (c.intent(), c.config.netns_dir());
    let networks = intent.networks.values();
    networks.map(|n| overlay::names::sandbox(&folder, n.vni)).collect()
}

/// Leaves out the counters of services and backends that have just gone.
fn name_counters(c: &ClusterMember, mut counters: FlowCounters) -> Rows {
    let (intent, facts) = (c.intent(), c.facts());
    let key = |service| FlowKey {
        service,
        ingress: Some(c.me),
        ..FlowKey::default()
    };
    let mut rows = Rows::from([(key(None), counters.node)]);
    for (name, service) in intent.services.iter() {
        if let Some(counts) = counters.services.remove(&service.index) {
            rows.insert(key(Some(name.clone())), counts);
        }
    }
    for e in view::endpoints(&intent, &facts) {
        let addresses = [e.row.v4.map(IpAddr::from), e.row.v6.map(IpAddr::from)];
        for counts in addresses.iter().flatten().filter_map(|a| counters.backends.remove(a)) {
            let backend = FlowKey {
                backend: Some(e.id.clone()),
                backend_node: Some(e.node),
                ..key(e.row.service.clone())
            };
            *rows.entry(backend).or_default() += &counts;
        }
    }
    rows
}

/// One endpoint of each namespace that serves a service.
fn local_backends(c: &ClusterMember) -> BTreeMap<PathBuf, FlowKey> {
    let mut out = BTreeMap::new();
    for (id, e) in c.endpoints().all() {
        if e.service.is_some() && e.primary.is_none() && !e.ended {
            out.entry(e.netns.clone()).or_insert_with(|| FlowKey {
                service: e.service.clone(),
                backend: Some(id.clone()),
                backend_node: Some(c.me),
                ingress: None,
            });
        }
    }
    out
}
