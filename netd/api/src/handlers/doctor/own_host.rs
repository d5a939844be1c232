//! The doctor's checks of this node's own host.
//!
//! They combine the generic checks of `netd-doctor` with what only the running daemon knows: its addresses, its
//! published ports, and the problems of its subsystems.

use std::{collections::BTreeSet, time::Duration};

use kernel::sockdiag;
use model::{
    ApiError, Code, Proto, PublishMode,
    api::{CheckVerdict, Finding, RunnerRequest, TaskCheck},
    intent::Availability,
    problem::{Cause, Explain, Problem},
    reasons::problem_lines,
    row::Datapath,
};
use netd_agent::{
    address::{RequiredPorts, check_ports_free, check_range},
    dns_server::read_resolv_conf,
    host::local_addresses,
    runner_socket,
};
use netd_doctor::{
    Check, assign_to_node,
    host::{self, address, firewall, listeners, resolvers, tunnel_source},
};
use netd_gossip::facts::node_row;
use netd_lifecycle::{ClusterMember, Daemon};
use netd_rpc::message::NodeAnswer;

use super::{blocking, floating, nat64, safety};
use crate::{ApiState, handlers::cluster::find_quorum_problem};

/// Addresses that a node in no cluster tests, since it has chosen none yet.
const MAX_ADDRESSES: usize = 4;
/// The most port conflicts that are examined. Naming the holder of a port reads all of /proc.
const MAX_CONFLICTS: usize = 16;
/// Time for netd-run to try the runtime of containers.
const RUNTIME_CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs all checks of this host.
pub(super) async fn examine(daemon: ApiState) -> Result<Vec<Finding>, ApiError> {
    let (engine, engine_warnings) = tokio::join!(check_container_runtime(&daemon), safety::examine_engine(&daemon));
    blocking(move || {
        let cluster = daemon.cluster();
        let mut findings = match &cluster {
            Ok(member) => [examine_member(&daemon, member), engine_warnings].concat(),
            Err(why) => examine_standalone(&daemon, why),
        };
        findings.extend(engine);

        let file = &daemon.config.dns.resolv_conf;
        findings.push(resolvers::examine(file, &read_resolv_conf(file).servers));
        assign_to_node(findings, &daemon.hostname, cluster.ok().map(|member| member.me))
    })
    .await
}

/// Checks a host whose netd is in no cluster, or cannot enter it for the reason `why`.
fn examine_standalone(daemon: &Daemon, why: &ApiError) -> Vec<Finding> {
    let config = &daemon.config;
    let mut findings = host::examine(config, None, 1);
    if why.code == Code::NoCluster {
        findings.push(Check::NETD.ok("netd answers, and is in no cluster"));
        findings.push(check_required_ports(config));
    } else {
        findings.push(Check::NETD.failed(&why.message, &why.hint));
    }

    let addresses = local_addresses().unwrap_or_default();
    findings.extend(
        addresses
            .iter()
            .take(MAX_ADDRESSES)
            .map(|local| address::examine(local.address)),
    );
    findings.extend(firewall::examine(config, None));
    findings.push(check_runner(daemon));
    findings.extend(status_findings(&daemon.problems()));
    findings
}

/// Checks that the ports which a member of a cluster needs are free.
fn check_required_ports(config: &netd_config::Config) -> Finding {
    let ports = RequiredPorts {
        rpc: Some(config.cluster.listen),
        gossip: config.cluster.gossip_port,
        vxlan: Some(config.datapath.port),
        sandboxes: config.netns_dir(),
        wireguard_namespace: config.tunnel_namespace(),
    };
    match check_ports_free(&ports) {
        Ok(()) => listeners::no_conflict(),
        Err(e) => Check::LISTENERS.failed(
            e.message.replace('\n', "; "),
            format!("stop that program, or create or join the cluster with {}", e.hint),
        ),
    }
}

/// Checks a host that is in a cluster.
fn examine_member(daemon: &Daemon, member: &ClusterMember) -> Vec<Finding> {
    let intent = member.intent();
    let mut findings = host::examine(
        &member.config,
        Some(member.datapath().chosen().datapath),
        intent.nodes.len(),
    );

    findings.extend(check_own_addresses(member));
    findings.extend(floating::examine(member));

    findings.push(listeners::no_conflict());
    findings.extend(listeners::find_conflict(
        Proto::Udp,
        intent.settings.data_path_port,
        "data-path-port",
    ));
    findings.extend(check_published_ports(member));
    findings.extend(nat64::examine(member));

    // Each specific check takes the problems of its cause, and the check `status` gets the rest.
    let mut problems = daemon.problems();
    problems.extend(find_manager_problem(member));
    let mut take = |cause: Cause| Vec::from_iter(problems.extract_if(.., |problem| problem.cause == cause));
    let obstacles = take(Cause::Firewall);
    let runner_problems = take(Cause::Runner);
    findings.extend(
        take(Cause::FloatingAddress)
            .iter()
            .map(|problem| Check::ADDRESS.problem(problem)),
    );
    findings.extend(take(Cause::Dns).iter().map(|problem| Check::NAMES.problem(problem)));
    if let Some(view) = member.encryption() {
        // Peers behind another NAT are expected to be silent.
        let apart = take(Cause::Nat).into_iter().map(Problem::into_warning);
        findings.extend(apart.map(|warning| Check::ENCRYPTION.problem(&warning)));
        findings.extend(Check::ENCRYPTION.problems(&take(Cause::Encryption), Check::ENCRYPTION.ok(view.summary())));
    }
    problems.retain(|problem| !has_own_check(member, problem));
    findings.extend(status_findings(&problems));

    findings.extend(firewall::examine(&member.config, Some(&obstacles)));
    if member.datapath().chosen().datapath == Datapath::Ebpf {
        findings.extend(check_ebpf_limits(daemon, member));
    }

    let is_active = intent
        .nodes
        .get(&member.me)
        .is_some_and(|node| node.availability == Availability::Active);
    let if_no_problem = if is_active {
        check_runner(daemon)
    } else {
        Check::RUNNER.ok("the node takes no new tasks")
    };
    findings.extend(Check::RUNNER.problems(&runner_problems, if_no_problem));
    findings
}

/// Checks the address that this node advertises and the source address of its tunnel, which may be the same.
fn check_own_addresses(member: &ClusterMember) -> Vec<Finding> {
    let addresses = member.addresses();
    if let Some(lost) = &addresses.problem {
        return vec![Check::ADDRESS.problem(lost)];
    }
    let distinct = BTreeSet::from([addresses.advertise, addresses.source]);
    distinct.into_iter().map(address::examine).collect()
}

/// Finds firewall rules that miss a published port, and checks the source address of the eBPF data path's tunnel.
fn check_ebpf_limits(daemon: &Daemon, member: &ClusterMember) -> Vec<Finding> {
    let intent = member.intent();
    let facts = member.facts();
    let bypassed = firewall::bypassed_rules(&intent, &daemon.hostname, &member.reconciled().bypassed);

    let peers = intent
        .nodes
        .keys()
        .filter(|id| **id != member.me && !netd_gossip::nat::is_either_behind_nat(&intent, member.me, **id));
    let peers = Vec::from_iter(peers.filter_map(|id| Some(node_row(&facts, *id)?.datapath_addr)));
    let wrong_source = tunnel_source::examine(member.addresses().source, &peers);
    bypassed.into_iter().chain(wrong_source).collect()
}

fn status_findings(problems: &[Problem]) -> Vec<Finding> {
    Check::STATUS.problems(problems, Check::STATUS.ok("netd reports no other problem of this node"))
}

/// Returns why this node cannot get changes from the managers.
fn find_manager_problem(member: &ClusterMember) -> Option<Problem> {
    match member.manager_now() {
        Some(manager) => find_quorum_problem(member, &manager),
        None if *member.to_manager.connected().borrow() => None,
        None => Some(Problem::new("this worker reaches no manager", "netctl node ls").caused_by(Cause::Managers)),
    }
}

/// Whether another check examines the matter by itself, and so explains it better. What the probes have found, the
/// checks of the links, the disk and the runner test directly.
fn has_own_check(member: &ClusterMember, problem: &Problem) -> bool {
    let is_low_disk = problem.cause == Cause::Disk && !problem.is_error();
    let is_lost_address = member.addresses().problem.as_ref() == Some(problem);
    is_low_disk || is_lost_address || problem.cause == Cause::Probes
}

fn check_runner(daemon: &Daemon) -> Finding {
    if daemon.runners.any_connected() {
        return Check::RUNNER.ok("a runner is connected");
    }
    Check::RUNNER.warning(
        "netd-run is not connected, so this node can start no task",
        "systemctl start netd-run",
    )
}

/// Asks netd-run to try the container runtime. Returns a finding only if the runtime is refused.
///
/// That is only a warning, since a node with Docker may be meant for processes alone.
async fn check_container_runtime(daemon: &Daemon) -> Option<Finding> {
    let trial = RunnerRequest::Check(Box::new(TaskCheck {
        engine_only: true,
        ..TaskCheck::default()
    }));
    let verdict = runner_socket::ask::<CheckVerdict>(&daemon.config, None, &trial, RUNTIME_CHECK_TIMEOUT).await;
    let Ok(CheckVerdict::Refused { why }) = verdict else {
        return None;
    };
    Some(Check::RUNNER.problem(&problem_lines::decode_line(&why).into_warning()))
}

/// Finds programs that began to listen on a port after it was published.
fn check_published_ports(member: &ClusterMember) -> Vec<Finding> {
    let listening: BTreeSet<(Proto, u16)> = match sockdiag::list_listeners() {
        Ok(all) => all
            .iter()
            .map(|listener| (listener.proto, listener.at.port()))
            .collect(),
        Err(e) => return vec![Check::LISTENERS.unobserved(e.explain())],
    };

    let intent = member.intent();
    let ports = intent
        .services
        .iter()
        .flat_map(|(name, service)| Vec::from_iter(service.published().places().map(|port| (name, port))));
    let contested = ports.filter(|(name, port)| {
        let mut listeners = listening.range((port.proto, port.first)..=(port.proto, port.last));
        if listeners.next().is_none() {
            return false;
        }
        // A port in host mode is published only on the nodes that have a task of the service.
        port.mode != PublishMode::Host || intent.tasks_on(member.me).any(|(service, ..)| service == *name)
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
