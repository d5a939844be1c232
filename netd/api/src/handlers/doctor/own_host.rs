//! The checks of this host, with the knowledge of its netd.

use std::{collections::BTreeSet, time::Duration};

use cluster::view::node_row;
use kernel::sockdiag;
use model::{
    ApiError, Code, Proto, PublishMode,
    api::{CheckVerdict, Finding, RunnerRequest, TaskCheck},
    intent::Availability,
    row::Datapath,
};
use netd_agent::{
    address::{RequiredPorts, check_ports_free, check_range},
    dns_server::read_resolv_conf,
    host::local_addresses,
    runner_socket,
};
use netd_doctor::{
    Check, assign,
    host::{self, address, firewall, listeners, resolvers, tunnel_source},
};
use netd_lifecycle::{ClusterMember, Daemon};
use netd_rpc::message::NodeAnswer;

use super::{blocking, floating};
use crate::{ApiState, handlers::cluster::quorum_of};

/// Addresses that a node in no cluster tests, since it has chosen none yet.
const MAX_ADDRESSES: usize = 4;
/// Naming the holder of a port reads all of /proc.
const MAX_CONFLICTS: usize = 16;
/// Time for netd-run to try the runtime of containers.
const TRIAL: Duration = Duration::from_secs(8);

pub(super) async fn examine(d: ApiState) -> Result<Vec<Finding>, ApiError> {
    let engine = container_runtime(&d).await;
    blocking(move || {
        let cluster = d.cluster();
        let mut findings = match &cluster {
            Ok(c) => as_member(&d, c),
            Err(why) => alone(&d, why),
        };
        findings.extend(engine);
        let file = &d.config.dns.resolv_conf;
        findings.push(resolvers::examine(file, &read_resolv_conf(file).servers));
        assign(findings, &d.hostname, cluster.ok().map(|c| c.me))
    })
    .await
}

fn alone(d: &Daemon, why: &ApiError) -> Vec<Finding> {
    let config = &d.config;
    let mut findings = host::examine(config, None, 1);
    findings.push(match why.code {
        Code::NoCluster => Check::NETD.ok("netd answers, and is in no cluster"),
        _ => Check::NETD.failed(&why.message, &why.hint),
    });
    let ports = RequiredPorts {
        rpc: Some(config.cluster.listen),
        gossip: config.cluster.gossip_port,
        vxlan: Some(config.datapath.port),
        sandboxes: config.netns_dir(),
    };
    findings.extend((why.code == Code::NoCluster).then(|| match check_ports_free(&ports) {
        Ok(()) => listeners::free(),
        Err(e) => Check::LISTENERS.failed(
            e.message.replace('\n', "; "),
            format!("stop that program, or create or join the cluster with {}", e.hint),
        ),
    }));
    let addresses = local_addresses().unwrap_or_default();
    findings.extend(
        addresses
            .iter()
            .take(MAX_ADDRESSES)
            .map(|local| address::examine(local.address)),
    );
    findings.extend(firewall::examine(config, None));
    findings.push(runner(d));
    findings.extend(status(&d.problems()));
    findings
}

fn as_member(d: &Daemon, c: &ClusterMember) -> Vec<Finding> {
    let intent = c.intent();
    let mut findings = host::examine(&c.config, Some(c.datapath().chosen().datapath), intent.nodes.len());
    let own = c.addresses();
    match &own.problem {
        Some(lost) => findings.push(Check::ADDRESS.problem(lost)),
        None => findings.extend(
            BTreeSet::from([own.advertise, own.source])
                .into_iter()
                .map(address::examine),
        ),
    }
    findings.extend(floating::examine(c));
    findings.push(listeners::free());
    findings.extend(listeners::held(
        Proto::Udp,
        intent.settings.data_path_port,
        "data-path-port",
    ));
    findings.extend(published_ports(c));
    findings.extend(c.names().problems().iter().map(|text| Check::NAMES.problem(text)));

    let reconciled = c.reconciled();
    let mut problems = [reconciled.problems.clone(), d.problems(), control_problems(c)].concat();
    let of_runners = c.tasks().runner_problems();
    problems.retain(|text| !reconciled.obstacles.contains(text) && !of_runners.contains(text));
    if let Some((status, view)) = reconciled.encryption.as_ref().zip(c.encryption()) {
        problems.retain(|text| !status.problems.contains(text) && !status.apart.contains(text));
        let apart = status.apart.iter().map(|text| model::hint::split(text));
        findings.extend(apart.map(|(reason, fix)| Check::ENCRYPTION.warning(reason, fix)));
        findings.extend(Check::ENCRYPTION.problems(&status.problems, Check::ENCRYPTION.ok(view.summary())));
    }
    findings.extend(status(&problems));
    findings.extend(firewall::examine(&c.config, Some(&reconciled.obstacles)));
    if c.datapath().chosen().datapath == Datapath::Ebpf {
        findings.extend(limits_of_ebpf(d, c));
    }
    let active = intent
        .nodes
        .get(&c.me)
        .is_some_and(|node| node.availability == Availability::Active);
    let otherwise = if active {
        runner(d)
    } else {
        Check::RUNNER.ok("the node takes no new tasks")
    };
    findings.extend(Check::RUNNER.problems(&of_runners, otherwise));
    findings
}

fn limits_of_ebpf(d: &Daemon, c: &ClusterMember) -> Vec<Finding> {
    let (intent, facts) = (c.intent(), c.facts());
    let bypassed = firewall::bypassed_rules(&intent, &d.hostname, &c.reconciled().bypassed);
    let peers = intent
        .nodes
        .keys()
        .filter(|id| **id != c.me && !cluster::nat::is_between(&intent, c.me, **id));
    let peers = Vec::from_iter(peers.filter_map(|id| Some(node_row(&facts, *id)?.datapath_addr)));
    let wrong_source = tunnel_source::examine(c.addresses().source, &peers);
    bypassed.into_iter().chain(wrong_source).collect()
}

fn status(problems: &[String]) -> Vec<Finding> {
    Check::STATUS.problems(problems, Check::STATUS.ok("netd reports no other problem"))
}

fn control_problems(c: &ClusterMember) -> Vec<String> {
    let managers = match c.manager_now() {
        Some(m) => quorum_of(c, &m).problem,
        None if *c.to_manager.connected().borrow() => None,
        None => Some("this worker reaches no manager; try: netctl node ls".to_owned()),
    };
    [
        managers,
        c.credentials().renewal_problem(),
        c.role_problem(),
        c.gossip.tunnel_problem(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn runner(d: &Daemon) -> Finding {
    if d.runners.any_connected() {
        return Check::RUNNER.ok("a runner is connected");
    }
    Check::RUNNER.warning(
        "netd-run is not connected, so this node can start no task",
        "systemctl start netd-run",
    )
}

/// Only a warning, since a node with Docker may be meant for processes alone.
async fn container_runtime(d: &Daemon) -> Option<Finding> {
    let trial = RunnerRequest::Check(Box::new(TaskCheck {
        engine_only: true,
        ..TaskCheck::default()
    }));
    let CheckVerdict::Refused { why } = runner_socket::ask::<CheckVerdict>(&d.config, None, &trial, TRIAL)
        .await
        .ok()?
    else {
        return None;
    };
    let (reason, fix) = model::hint::split(&why);
    Some(Check::RUNNER.warning(reason, fix))
}

/// Finds programs that began to listen on a port after it was published.
fn published_ports(c: &ClusterMember) -> Vec<Finding> {
    let listening: BTreeSet<(Proto, u16)> = match sockdiag::listeners() {
        Ok(all) => all.iter().map(|l| (l.proto, l.at.port())).collect(),
        Err(e) => return vec![Check::LISTENERS.unobserved(&e)],
    };
    let intent = c.intent();
    let ports = intent
        .services
        .iter()
        .flat_map(|(name, s)| Vec::from_iter(s.published().places().map(|port| (name, port))));
    let contested = ports.filter(|(name, port)| {
        listening
            .range((port.proto, port.first)..=(port.proto, port.last))
            .next()
            .is_some()
            && (port.mode != PublishMode::Host || intent.tasks_on(c.me).any(|(service, ..)| service == *name))
    });
    let findings = contested
        .take(MAX_CONFLICTS)
        .filter_map(|(name, port)| match check_range(&port, &[]) {
            NodeAnswer::Taken { owner, .. } => Some(Check::LISTENERS.failed(
                format!(
                    "service {name} publishes {}, so {owner} gets no new connections",
                    port.key()
                ),
                "move that program or the service to another port",
            )),
            _ => None,
        });
    findings.collect()
}
