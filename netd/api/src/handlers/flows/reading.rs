//! Reads this node's traffic counters from the kernel, and names their services and backends.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use cluster::view;
use kernel::{
    bpf::{self, FlowCounters},
    traffic::{self, TrafficError},
};
use model::{
    ApiError, Code,
    api::{FlowCounts, FlowKey, FlowRow, NodeFlows},
    problem::Explain,
    row::Datapath,
};
use netd_lifecycle::ClusterMember;
use tokio::sync::Mutex;

type Rows = BTreeMap<FlowKey, FlowCounts<u64>>;

/// Serialises readings, so that they occupy one blocking thread however many clients poll.
static READ_LOCK: Mutex<()> = Mutex::const_new(());

/// Reads all counters, for `/v1/flows` and the metrics.
///
/// Rows without an ingress node have the bytes of the backend's interfaces, which overlap with those of other rows.
///
/// Fails as a whole: a row that is missing once would later look like a burst of traffic.
pub(crate) async fn read(member: Arc<ClusterMember>) -> Result<NodeFlows, ApiError> {
    let guard = READ_LOCK.lock().await;
    let reading = netd_support::sync::spawn_blocking(move || {
        // The thread holds the lock, since it outlives a cancelled request.
        let _guard = guard;
        read_kernel(&member).map_err(|e| {
            let message = format!("{} cannot read its traffic counters: {}", member.hostname, e.explain());
            ApiError::new(Code::Unavailable, message, "netctl status")
        })
    });
    reading.await.map_err(|e| ApiError::internal("traffic counters", e))?
}

fn read_kernel(member: &ClusterMember) -> Result<NodeFlows, TrafficError> {
    let clock_ms = traffic::clock_ms();
    let (counters, sampling) = match member.datapath().chosen().datapath {
        Datapath::Ebpf => (
            FlowCounters::read(&member.config.node.bpffs_dir)?,
            member.config.metrics.sampling,
        ),
        Datapath::Ipvs => (traffic::read_sandbox_counters(&sandbox_paths(member))?, 1),
    };

    let mut rows = name_counters(member, counters);
    for (netns, key) in local_backends(member) {
        rows.insert(key, traffic::read_task_counters(&netns)?);
    }
    add_multicast_drops(member, &mut rows)?;
    rows.retain(|_, counts| *counts != FlowCounts::default());

    Ok(NodeFlows {
        hostname: member.hostname.clone(),
        clock_ms,
        sampling,
        rows: rows.into_iter().map(|(key, counts)| FlowRow { key, counts }).collect(),
    })
}

/// Adds the packets that each local task has sent beyond the rate limit of multicast.
fn add_multicast_drops(member: &ClusterMember, rows: &mut Rows) -> Result<(), TrafficError> {
    let drops = match member.datapath().chosen().datapath {
        Datapath::Ebpf => bpf::multicast::read_rate_drops(&member.config.node.bpffs_dir)?,
        Datapath::Ipvs => bpf::ipvs_flows::read_multicast_rate_drops(&member.config.ipvs_pin_dir())?,
    };

    let intent = member.intent();
    for (id, endpoint) in member.endpoints().all() {
        if let Some((_, network)) = intent.network_by_vni(endpoint.vni)
            && let Some(dropped) = drops.get(&network.v4(endpoint.offset))
        {
            let key = FlowKey {
                service: endpoint.service.clone(),
                backend: Some(id.clone()),
                backend_node: Some(member.me),
                ingress: None,
            };
            let counts = rows.entry(key).or_default();
            counts.drops.insert("multicast_rate_limit".to_owned(), *dropped);
        }
    }
    Ok(())
}

/// Lists the network namespaces in which IPVS balances, one for each network.
fn sandbox_paths(member: &ClusterMember) -> Vec<PathBuf> {
    let intent = member.intent();
    let directory = member.config.netns_dir();
    let networks = intent.networks.values();
    networks
        .map(|network| overlay::names::sandbox(&directory, network.vni))
        .collect()
}

/// Maps the kernel's service indexes and backend addresses to names. Omits those that have just been removed.
fn name_counters(member: &ClusterMember, mut counters: FlowCounters) -> Rows {
    let intent = member.intent();
    let facts = member.facts();
    let key = |service| FlowKey {
        service,
        ingress: Some(member.me),
        ..FlowKey::default()
    };

    let mut rows = Rows::from([(key(None), counters.node)]);
    for (name, service) in intent.services.iter() {
        if let Some(counts) = counters.services.remove(&service.index) {
            rows.insert(key(Some(name.clone())), counts);
        }
    }

    for endpoint in view::endpoints(&intent, &facts) {
        let addresses = [endpoint.row.v4.map(IpAddr::from), endpoint.row.v6.map(IpAddr::from)];
        for counts in addresses
            .iter()
            .flatten()
            .filter_map(|address| counters.backends.remove(address))
        {
            let backend = FlowKey {
                backend: Some(endpoint.id.clone()),
                backend_node: Some(endpoint.node),
                ..key(endpoint.row.service.clone())
            };
            *rows.entry(backend).or_default() += &counts;
        }
    }
    rows
}

/// Maps the namespace of each backend on this node to the key of its row.
fn local_backends(member: &ClusterMember) -> BTreeMap<PathBuf, FlowKey> {
    let mut backends = BTreeMap::new();
    for (id, endpoint) in member.endpoints().all() {
        if endpoint.service.is_some() && endpoint.primary.is_none() && !endpoint.ended {
            backends.entry(endpoint.netns.clone()).or_insert_with(|| FlowKey {
                service: endpoint.service.clone(),
                backend: Some(id.clone()),
                backend_node: Some(member.me),
                ingress: None,
            });
        }
    }
    backends
}
