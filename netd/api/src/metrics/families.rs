//! The metrics that netd reads from its own memory.
//!
//! Each function writes the metric families of one subsystem.

use std::collections::BTreeMap;

use cluster::{floating, view};
use model::{
    api::{BackendView, NodeHealth, ServiceView},
    encryption::EncryptionPhase,
    row::{Datapath, EndpointState},
};
use netd_gossip::facts;
use netd_lifecycle::{ClusterMember, Daemon};
use netd_util::clock::since_epoch;

use super::{catalog, exposition::Exposition};
use crate::handlers::{cluster::quorum_of, problems};

/// Writes the metrics that exist even outside a cluster.
pub(super) fn write_daemon(out: &mut Exposition, daemon: &Daemon) {
    out.family(&catalog::BUILD_INFO)
        .sample(&[("version", env!("CARGO_PKG_VERSION"))], 1);

    let member = daemon.cluster_now();
    out.family(&catalog::CLUSTER_JOINED).flag(member.is_some());

    let problems = member.map_or_else(|| daemon.problems(), |member| problems::of_this_node(daemon, &member));
    out.family(&catalog::PROBLEMS)
        .value(problems.iter().filter(|problem| problem.is_error()).count());
}

/// Writes the metrics of a node that is in a cluster.
pub(super) fn write_member(out: &mut Exposition, member: &ClusterMember) {
    write_node(out, member);
    write_peer_health(out, member);
    write_floating_addresses(out, member);
    write_raft(out, member);
    write_reconciler(out, member);
    write_backends(out, member);
    write_address_usage(out, member);
    write_dns(out, member);
    write_encryption(out, member);
}

fn write_node(out: &mut Exposition, member: &ClusterMember) {
    let datapath = match member.datapath().chosen().datapath {
        Datapath::Ebpf => "ebpf",
        Datapath::Ipvs => "ipvs",
    };
    out.family(&catalog::NODE_INFO)
        .sample(&[("node", &member.hostname), ("datapath", datapath)], 1);
    out.family(&catalog::MANAGER_CONNECTED)
        .flag(*member.to_manager.connected().borrow());

    let (issued, expiry) = member.credentials().tls().validity();
    let [issued, expiry] = [issued, expiry].map(|time| since_epoch(time).as_secs());
    out.family(&catalog::CERTIFICATE_ISSUE_TIMESTAMP_SECONDS).value(issued);
    out.family(&catalog::CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS).value(expiry);
}

/// Writes how this node judges the cluster's nodes: each fault that it has found, and the totals by health.
fn write_peer_health(out: &mut Exposition, member: &ClusterMember) {
    let intent = member.intent();
    let facts = member.facts();
    let health = |id| view::shown_health(&facts, member.me, id);

    out.family(&catalog::NODE_FINDING);
    let unreached = facts.unreached.iter().filter(|id| {
        facts::is_forwarding(&facts, **id) && !netd_gossip::nat::are_both_behind_nat(&intent, member.me, **id)
    });
    let findings = facts
        .verdicts
        .iter()
        .flat_map(|(id, verdict)| verdict.words().map(move |word| (id, word)));
    let findings = findings
        .chain(unreached.map(|id| (id, model::verdict::Fault::Cut.as_str())))
        .chain(facts.suspected.iter().map(|id| (id, "suspected")));
    for (id, finding) in findings {
        let peer = intent.nodes.get(id).map_or("", |node| &node.hostname);
        out.sample(&[("peer", peer), ("peer_id", &id.to_string()), ("finding", finding)], 1);
    }

    out.family(&catalog::MEMBERS);
    for (state, wanted) in [
        ("ready", NodeHealth::Ready),
        ("daemon_down", NodeHealth::DaemonDown),
        ("down", NodeHealth::Down),
        ("unknown", NodeHealth::Unknown),
    ] {
        let nodes = intent.nodes.keys().filter(|id| health(**id) == wanted);
        out.sample(&[("state", state)], nodes.count());
    }
}

fn write_floating_addresses(out: &mut Exposition, member: &ClusterMember) {
    let views = floating::views(&member.intent(), &member.facts());
    out.family(&catalog::ADDRESS_HELD);
    for view in &views {
        out.sample(
            &[("address", &view.address.to_string())],
            usize::from(view.is_held_by(member.me)),
        );
    }

    out.family(&catalog::ADDRESS_NODES);
    for view in &views {
        for (state, count) in [
            ("holding", view.holder.iter().count()),
            ("standby", view.standbys().count()),
        ] {
            out.sample(&[("address", &view.address.to_string()), ("state", state)], count);
        }
    }
}

fn write_raft(out: &mut Exposition, member: &ClusterMember) {
    out.family(&catalog::RAFT_IS_LEADER).flag(member.leading().is_some());

    let Some(manager) = member.manager_now() else { return };
    let quorum = quorum_of(member, &manager);
    out.family(&catalog::RAFT_TERM).value(quorum.term);
    out.family(&catalog::RAFT_VOTERS).value(quorum.voters);
    out.family(&catalog::RAFT_REACHABLE_VOTERS).value(quorum.reachable);
}

fn write_reconciler(out: &mut Exposition, member: &ClusterMember) {
    let reconciled = member.reconciled();
    out.family(&catalog::INTENT_REVISION).value(member.intent().revision);
    out.family(&catalog::RECONCILE_REVISION).value(reconciled.applied);
    out.family(&catalog::RECONCILE_PASSES_TOTAL)
        .value(reconciled.writes.runs);
    out.family(&catalog::RECONCILE_WRITES_TOTAL)
        .value(reconciled.writes.total);
}

fn write_address_usage(out: &mut Exposition, member: &ClusterMember) {
    let intent = member.intent();
    out.family(&catalog::NETWORK_ADDRESSES);
    for (name, usage) in cluster::addresses::usage(&intent, &member.facts(), |name| !intent.fields.is_removed(name)) {
        for (state, count) in [("used", usage.used), ("free", usage.capacity - usage.used)] {
            out.sample(&[("network", name.as_str()), ("state", state)], count);
        }
    }
}

fn write_encryption(out: &mut Exposition, member: &ClusterMember) {
    let view = member.encryption().unwrap_or_default();
    out.family(&catalog::ENCRYPTION_ON)
        .flag(view.phase == EncryptionPhase::On);

    // Host names may repeat, so each series also has the node's id.
    let peers = Vec::from_iter(view.peers.iter().map(|peer| (peer.node.to_string(), peer)));
    out.family(&catalog::ENCRYPTION_PEER_UP);
    for (id, peer) in &peers {
        out.sample(&[("peer", &peer.hostname), ("peer_id", id)], u8::from(peer.reached));
    }

    out.family(&catalog::ENCRYPTION_HANDSHAKE_AGE_SECONDS);
    for (id, peer) in &peers {
        if let Some(age) = peer.handshake_age_s {
            out.sample(&[("peer", &peer.hostname), ("peer_id", id)], age);
        }
    }
}

fn write_backends(out: &mut Exposition, member: &ClusterMember) {
    let intent = member.intent();
    let facts = member.facts();
    let mut backends = view::backends(&intent, &facts, |_| true);
    let view = |name| {
        netd_leader::service_views::service_view(
            &intent,
            &facts,
            name,
            backends.remove(name).unwrap_or_default(),
            &BTreeMap::new(),
        )
    };
    let service_views: Vec<ServiceView> = intent.services.keys().filter_map(view).collect();

    out.family(&catalog::VIP_BACKENDS);
    for service in &service_views {
        for state in ["ready", "starting", "draining", "down"] {
            let backends = service
                .backends
                .iter()
                .filter(|backend| backend_state(backend) == state);
            out.sample(
                &[("service", service.name.as_str()), ("state", state)],
                backends.count(),
            );
        }
    }

    out.family(&catalog::SERVICE_TASKS);
    for service in service_views.iter().filter(|view| view.service.spec.job.is_none()) {
        for (state, count) in [("desired", service.wanted), ("ready", service.ready)] {
            out.sample(&[("service", service.name.as_str()), ("state", state)], count);
        }
    }
}

fn backend_state(backend: &BackendView) -> &'static str {
    match backend.state {
        EndpointState::Ready if backend.in_use => "ready",
        EndpointState::Ready => "down",
        EndpointState::Starting => "starting",
        EndpointState::Draining => "draining",
    }
}

fn write_dns(out: &mut Exposition, member: &ClusterMember) {
    let mut stats = member.names().server().stats();
    // Export the usual codes even while their count is zero.
    for usual in ["NOERROR", "NXDOMAIN", "SERVFAIL"] {
        stats.replies.entry(usual).or_default();
    }

    out.family(&catalog::DNS_REQUESTS_TOTAL);
    for (rcode, count) in stats.replies {
        out.sample(&[("rcode", rcode)], count);
    }
    out.family(&catalog::DNS_UPSTREAM_FAILURES_TOTAL).value(stats.failed);
}
