//! Decides what `netctl setup` does, from the observed state and without any I/O.
//!
//! The planner of `netctl node add` decides each host's steps. This module adds to them, and plans the cluster.
//!
//! The daemon gives a new cluster its defaults, as for `netctl cluster init`. Setup passes on only the user's settings.
//!
//! A repeated run must not undo what the operator has chosen since the first one. So each choice is made at a moment
//! that never comes again: the settings when the cluster is created, and Docker's options before a host joins. For
//! the managers, see [`choose_managers`].

use std::{collections::BTreeMap, net::IpAddr};

use ::cluster::settings::{Founder, NewCluster as FirstSettings};
use model::{
    ApiError, ClusterSettings, TunnelAbilities,
    api::{DoctorVerdict, Finding},
    hint::inline,
    intent::Role,
};
use netd_doctor::{Check, safety::SAFE_MANAGERS};
use netd_util::shell::Word;
use serde::Serialize;

use super::options::{DATA_PATH_PORT_KEY, EMAIL_KEY, Request, SetupOptions};
use crate::provision::{
    cluster::{Cluster, DEFAULT_DATA_PATH_PORT, DEFAULT_GOSSIP_PORT, Encryption, Node, manager_port_in},
    host::{Docker, DockerSocket, Host},
    plan::{HostPlan, NewCluster, Observed, OwnFiles, Planner, Step},
    release::Release,
    verify,
};

/// The cluster has this annotation from before its third node joins until setup has promoted the managers.
pub(super) const PROMOTION_PENDING: &str = "netd.setup.promotion-pending";

/// The ratios are those of "Counted instructions" in docs/reference/benchmarks.md.
const ENCRYPTION_COST: &str = "between nodes, encryption about doubles the CPU cost of a request, and multiplies that \
    of a download by up to 18; --no-encryption declines it";
const EMAIL_NEEDED: &str = "certificates from Let's Encrypt need --email, which a later run can add";
const LOOPBACK_PORTS: &str = "with netctl, a stack's port such as 127.0.0.1:5432:5432 stays private. `docker stack \
    deploy` drops the address before netd sees it, and so opens the port, unless the service has the label \
    netd.publish.address";

/// The state before the run.
pub(super) struct Observation {
    /// The host of the netd that netctl talks to. It is, or becomes, the first manager.
    pub(super) first_host: Host,
    pub(super) further_hosts: Vec<Observed>,
    /// `None` if the first host is in no cluster.
    pub(super) cluster: Option<Cluster>,
    /// The cluster's floating addresses.
    pub(super) addresses: Vec<IpAddr>,
    /// The report of `netctl doctor` on a first host that is in no cluster.
    pub(super) findings: Vec<Finding>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct SetupPlan {
    /// The first host, and then the further ones in the order of the command line.
    pub hosts: Vec<HostPlan>,
    /// The user's settings for a new cluster, or those that an existing one gets.
    pub settings: BTreeMap<String, String>,
    /// The names of the nodes that become managers once they have joined.
    pub promotions: Vec<String>,
    /// The floating addresses to add.
    pub addresses: Vec<IpAddr>,
    pub notes: Vec<String>,
}

impl SetupPlan {
    pub fn changes_nothing(&self) -> bool {
        self.hosts.iter().all(|host| host.steps.is_empty())
            && self.settings.is_empty()
            && self.promotions.is_empty()
            && self.addresses.is_empty()
    }
}

/// Returns the release that new nodes get: that of the cluster, or for a new cluster the newest one at hand.
pub(super) fn release_to_install(observed: &Observation, own_files: &OwnFiles) -> Release {
    if let Some(cluster) = &observed.cluster {
        return cluster.release;
    }
    let installed = observed.first_host.netd.as_ref().and_then(|netd| netd.release);
    installed.max(own_files.release).unwrap_or_default()
}

pub(super) fn plan(observed: &Observation, request: &Request<'_>, own_files: &OwnFiles) -> SetupPlan {
    let first_host = &observed.first_host;
    let mut hosts = vec![(first_host.name.clone(), Ok(first_host.clone()))];
    hosts.extend(observed.further_hosts.iter().cloned());

    let mut plan = SetupPlan::default();
    let mut refused_settings = None;
    let mut cluster = match &observed.cluster {
        Some(cluster) => {
            plan_existing_settings(cluster, request, &mut plan);
            cluster.clone()
        }
        None => {
            plan.settings = request.all_settings();
            let predicted = predict_settings(first_host, request.options, &plan.settings);
            let cluster = future_cluster(observed, request.options, predicted.as_ref().ok(), own_files);
            refused_settings = predicted.err();
            if matches!(cluster.encryption, Encryption::On { .. }) {
                plan.notes.push(ENCRYPTION_COST.into());
            }
            if !plan.settings.contains_key(EMAIL_KEY) {
                plan.notes.push(EMAIL_NEEDED.into());
            }
            cluster
        }
    };
    // In a young cluster the runner may not have described its engine yet.
    cluster.has_docker |= first_host.docker != Docker::Absent;
    plan.promotions = choose_managers(observed);

    let planner = Planner {
        cluster: &cluster,
        options: &request.options.for_further_hosts(),
        own_files,
        future_managers: &[plan.promotions.as_slice(), std::slice::from_ref(&first_host.name)].concat(),
    };
    let planned = planner.plan(&hosts);
    plan.hosts = planned.hosts;
    plan.notes.extend(planned.notes);

    for (host_plan, (_, host)) in plan.hosts.iter_mut().zip(&hosts) {
        if let Ok(host) = host {
            add_docker_socket(host, own_files, host_plan);
        }
    }
    if observed.cluster.is_none() {
        create_instead_of_joining(request.options, &plan.settings, &mut plan.hosts[0]);
        add_findings(&observed.findings, request, &mut plan.hosts[0]);
        if cluster.has_docker && !request.options.no_docker {
            plan.notes.push(LOOPBACK_PORTS.into());
        }
    }

    if let Some(refusal) = refused_settings {
        plan.hosts[0].block(inline(&refusal.message, &refusal.hint));
    }

    // Adding an address again would replace the constraints that it may have got since.
    for address in request.addresses {
        if !observed.addresses.contains(address) && !plan.addresses.contains(address) {
            plan.addresses.push(*address);
        }
    }
    plan
}

/// Plans the only setting that an existing cluster can get, which is its first mail address.
fn plan_existing_settings(cluster: &Cluster, request: &Request<'_>, plan: &mut SetupPlan) {
    for (key, wanted) in request.all_settings() {
        match cluster.settings.get(&key).map(String::as_str) {
            Some(current) if current == wanted => {}
            Some("none") if key == EMAIL_KEY => {
                plan.settings.insert(key, wanted);
            }
            _ => {
                // A certificate has many lines.
                let value = if wanted.contains('\n') { "FILE" } else { &wanted };
                plan.notes.push(format!(
                    "the cluster exists and keeps its {key}; to change that: netctl cluster update {key}={value}",
                    key = Word(&key),
                    value = Word(&value)
                ));
            }
        }
    }

    let flags = request.options.first_host_flags().join(" ");
    if !flags.is_empty() {
        plan.notes.push(format!(
            "{} is a member already, so {flags} changes nothing",
            cluster.manager_name
        ));
    }
}

/// Computes what the daemon will make of `settings` on the first host, with the daemon's own function.
fn predict_settings(
    host: &Host,
    options: &SetupOptions,
    settings: &BTreeMap<String, String>,
) -> Result<FirstSettings, ApiError> {
    let is_on_loopback = options.is_on_loopback();
    let founder = Founder {
        hostname: &host.name,
        settings: ClusterSettings::default(),
        encrypt: !host.declines_encryption,
        abilities: TunnelAbilities {
            // Off loopback, WireGuard changes no setting. The planner then names every host that lacks it.
            has_wireguard: host.has_wireguard || !is_on_loopback,
            is_on_named_vpn: host.names_vpn(options.data_path_addr.as_deref(), options.advertise_addr.as_deref()),
            is_on_loopback,
        },
    };
    FirstSettings::plan(settings.clone(), &founder)
}

/// Describes the cluster as it will be once it is created, so that the hosts can be planned before that.
///
/// `predicted` is `None` if the daemon would refuse the settings.
fn future_cluster(
    observed: &Observation,
    options: &SetupOptions,
    predicted: Option<&FirstSettings>,
    own_files: &OwnFiles,
) -> Cluster {
    let encryption = match predicted.map(|first| &first.fields) {
        Some(fields) if fields.encryption => Encryption::On {
            port: fields.encryption_port.unwrap_or(model::encryption::DEFAULT_PORT),
        },
        Some(fields) if fields.encryption_waived => Encryption::Waived,
        _ => Encryption::Off,
    };
    Cluster {
        id: String::new(),
        nodes: Vec::new(),
        settings: BTreeMap::new(),
        encryption,
        annotations: BTreeMap::new(),
        data_path_port: predicted.map_or(DEFAULT_DATA_PATH_PORT, |first| first.settings.data_path_port),
        manager_name: observed.first_host.name.clone(),
        // The planner reads only the port.
        manager: ([0, 0, 0, 0], manager_port_in(options.listen_addr.as_deref())).into(),
        gossip_port: options.gossip_port.unwrap_or(DEFAULT_GOSSIP_PORT),
        release: release_to_install(observed, own_files),
        has_docker: false,
    }
}

/// Returns the names of the nodes to promote, so that the cluster has three managers.
///
/// Only the run that brings the cluster to three nodes promotes, or one that repeats it after a failure. A larger
/// cluster with fewer managers is its operator's choice. All hosts join as workers first, because a host that failed
/// to join would otherwise leave two managers, which are less safe than one.
fn choose_managers(observed: &Observation) -> Vec<String> {
    let mut nodes: &[Node] = &[];
    let mut managers = 1;
    if let Some(cluster) = &observed.cluster {
        if cluster.nodes.len() >= SAFE_MANAGERS && !cluster.annotations.contains_key(PROMOTION_PENDING) {
            return Vec::new();
        }
        nodes = &cluster.nodes;
        managers = nodes.iter().filter(|node| node.role == Role::Manager).count();
    }

    // The hosts of the command line come first, in its order.
    let named = observed.further_hosts.iter().filter_map(|(_, host)| host.as_ref().ok());
    let names = named.map(|host| &host.name).chain(nodes.iter().map(|node| &node.name));
    let mut candidates = Vec::new();
    for name in names {
        let member = nodes.iter().find(|node| node.name == *name);
        if member.is_none_or(|node| node.is_promotable) && !candidates.contains(name) {
            candidates.push(name.clone());
        }
    }

    let missing = SAFE_MANAGERS.saturating_sub(managers);
    candidates.get(..missing).unwrap_or_default().to_vec()
}

/// Adds netd's Docker socket, if the host's Docker is about to be set up.
fn add_docker_socket(host: &Host, own_files: &OwnFiles, plan: &mut HostPlan) {
    let is_docker_step = |step: &Step| matches!(step, Step::SetUpDocker { .. });
    let Some(position) = plan.steps.iter().position(is_docker_step) else {
        return;
    };

    let gets_docker_programs = plan.steps.iter().any(|step| match step {
        Step::Install { package, .. } => package.is_some() || own_files.has_docker_programs,
        _ => false,
    });
    match host.docker_socket {
        DockerSocket::On => {}
        DockerSocket::Masked => plan
            .notes
            .push("netd's Docker socket stays off, because one of its units is masked".into()),
        DockerSocket::NoUnits if !gets_docker_programs => plan.notes.push(
            "netd's Docker socket has no unit there; for the docker command, run netd-docker-driver and netd-docker-api"
                .into(),
        ),
        DockerSocket::NoUnits | DockerSocket::Off => plan.steps.insert(position + 1, Step::EnableDockerSocket),
    }
}

fn create_instead_of_joining(options: &SetupOptions, settings: &BTreeMap<String, String>, plan: &mut HostPlan) {
    for step in &mut plan.steps {
        if matches!(step, Step::Join { .. }) {
            *step = Step::CreateCluster(NewCluster {
                advertise_addr: options.advertise_addr.clone(),
                listen_addr: options.listen_addr.clone(),
                data_path_addr: options.data_path_addr.clone(),
                gossip_port: options.gossip_port,
                settings: settings.clone(),
            });
        }
    }
}

/// Blocks the first host if `netctl doctor` finds a failure there, and notes its warnings.
fn add_findings(findings: &[Finding], request: &Request<'_>, plan: &mut HostPlan) {
    let options = request.options;
    let chooses_ports = options.listen_addr.is_some()
        || options.gossip_port.is_some()
        || request.all_settings().contains_key(DATA_PATH_PORT_KEY);
    let sets_up_docker = plan.steps.iter().any(|step| matches!(step, Step::SetUpDocker { .. }));

    let mut failures = Vec::new();
    for finding in findings {
        // The doctor tries the default ports. netd checks the chosen ones when it creates the cluster.
        let is_about_other_ports = finding.check == Check::LISTENERS.name() && chooses_ports;
        let is_mended_by_plan = finding.check == Check::RUNNER.name() && sets_up_docker;
        if finding.verdict < DoctorVerdict::Warning || is_about_other_ports || is_mended_by_plan {
            continue;
        }

        let text = inline(&finding.reason, &finding.fix).replace(char::is_control, " ");
        if verify::is_failure(finding) {
            failures.push(text);
        } else {
            plan.notes.push(text);
        }
    }

    if !failures.is_empty() && plan.blocked.is_none() {
        plan.block(failures.join("\n  blocked: "));
    }
}
