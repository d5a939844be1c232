//! Drives one run of `netctl node add`.
//!
//! netctl calls [`Run::prepare`], shows the plan to the user, and then calls [`Run::apply`].

use std::{collections::BTreeMap, time::Duration};

use model::{
    ApiError, Code, NodeId,
    api::{Finding, MemberView},
    hint::inline,
};
use netd_client::{Client, Target};
use serde::Serialize;

use crate::{
    apply::Applier,
    cluster::Cluster,
    destination::Destination,
    host::{Docker, Host},
    options::Options,
    own_files,
    plan::{HostPlan, Plan, Planner, missing_docker_setup, refusal},
    release::Release,
    shell::Shell,
    user::User,
    verify,
};

/// A plan, with the open connections to its hosts.
pub struct Run<'a> {
    client: &'a Client,
    release: Release,
    plan: Plan,
    /// The shells, by the host's index in the plan. A host that could not be reached has none.
    shells: BTreeMap<usize, Shell>,
}

/// The result of applying a plan.
#[derive(Debug, Default, Serialize)]
pub struct Outcome {
    /// The nodes that are ready, and against which no check has failed.
    pub ready: Vec<MemberView>,
    pub warnings: Vec<String>,
    pub errors: Vec<ApiError>,
}

impl<'a> Run<'a> {
    /// Observes and plans, and changes nothing. Logs in to one host at a time, since ssh and sudo may ask questions.
    pub async fn prepare(client: &'a Client, options: &Options, user: &mut dyn User) -> Result<Run<'a>, ApiError> {
        let mut cluster = Cluster::observe(client).await?;
        cluster.check_reachable()?;
        options.check()?;

        let mut hosts = Vec::new();
        let mut shells = BTreeMap::new();
        for destination in options.destinations() {
            user.progress(&format!("{destination}: log in ..."));
            let observed = match observe_as_root(destination, options, user).await {
                Ok((shell, host)) => {
                    shells.insert(hosts.len(), shell);
                    Ok(host)
                }
                Err(e) => Err(inline(&e.message, &e.hint)),
            };
            hosts.push((destination.to_string(), observed));
        }

        // This comes first, because it corrects `cluster.has_docker` for the planner.
        let manager = plan_for_manager(client.target(), &mut cluster, options, user).await;
        let planner = Planner {
            cluster: &cluster,
            options,
            own_files: &own_files::observe(),
            future_managers: &[],
        };
        let mut plan = planner.plan(&hosts);
        match manager {
            Ok(None) => {}
            Ok(Some((shell, host))) => {
                shells.insert(plan.hosts.len(), shell);
                plan.hosts.push(host);
            }
            Err(e) => plan.notes.push(format!(
                "Docker on {} stays as it is: {}; hint: run `netd-run setup-docker` there as root",
                cluster.manager_name, e.message
            )),
        }

        Ok(Run {
            client,
            release: cluster.release,
            plan,
            shells,
        })
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns an error that names the blocked hosts, if there are any.
    pub fn refusal(&self) -> Option<ApiError> {
        refusal(&self.plan.hosts, "add")
    }

    /// Applies the plan, unless a host is blocked. A host that fails does not stop the others.
    pub async fn apply(&mut self, timeout: Duration, user: &mut dyn User) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(refusal) = self.refusal() {
            outcome.errors.push(refusal);
            return outcome;
        }

        let applier = Applier {
            client: self.client,
            release: self.release,
            timeout,
        };
        let mut nodes = Vec::new();
        for (index, mut shell) in std::mem::take(&mut self.shells) {
            match applier.apply(&self.plan.hosts[index], &mut shell, user).await {
                Ok(node) => nodes.extend(node),
                Err(e) => outcome.errors.push(e),
            }
        }

        if !nodes.is_empty() {
            user.progress("check the nodes ...");
            outcome.verify(self.client, &nodes, timeout).await;
        }
        outcome
    }
}

impl Outcome {
    /// Waits until the nodes are ready, and records what `netctl doctor` finds on them.
    pub(crate) async fn verify(&mut self, client: &Client, nodes: &[NodeId], timeout: Duration) {
        for id in nodes {
            match verify::wait_until_ready(client, *id, timeout).await {
                Ok(member) => self.ready.push(member),
                Err(e) => self.errors.push(e),
            }
        }

        match verify::doctor_findings(client, nodes).await {
            Ok(findings) => findings.iter().for_each(|finding| self.record(finding)),
            Err(e) => {
                self.ready.clear();
                let message = format!("the nodes have joined, but cannot be checked: {}", e.message);
                self.errors.push(ApiError::new(e.code, message, "netctl doctor"));
            }
        }
    }

    /// Records a finding of `netctl doctor` as an error, which also takes its node out of `ready`, or as a warning.
    fn record(&mut self, finding: &Finding) {
        let text = format!("on {}: {}", finding.node, inline(&finding.reason, &finding.fix));
        let text = text.replace(char::is_control, " ");
        if verify::is_failure(finding) {
            self.ready.retain(|member| Some(member.id) != finding.node_id);
            let message = format!("joined, but the check `{}` fails {text}", finding.check);
            self.errors
                .push(ApiError::new(Code::Degraded, message, "netctl doctor"));
        } else {
            self.warnings.push(text);
        }
    }
}

pub(crate) async fn observe_as_root(
    destination: &Destination,
    options: &Options,
    user: &mut dyn User,
) -> Result<(Shell, Host), ApiError> {
    let mut shell = Shell::over_ssh(destination, &options.ssh_options).await?;
    shell.become_root(user).await?;
    let host = Host::observe(&mut shell).await?;
    Ok((shell, host))
}

/// Plans the Docker setup of the manager's own host, which was not added by this command and may still lack it.
///
/// Returns `None` if nothing is to be done, or if `target` does not show which host that is.
/// Sets `cluster.has_docker` if it finds Docker there.
async fn plan_for_manager(
    target: &Target,
    cluster: &mut Cluster,
    options: &Options,
    user: &mut dyn User,
) -> Result<Option<(Shell, HostPlan)>, ApiError> {
    if options.no_docker {
        return Ok(None);
    }
    let Some(mut shell) = Shell::on_host_of(target, &cluster.manager_name).await? else {
        return Ok(None);
    };

    let host = Host::observe(&mut shell).await?;
    // In a new cluster the runner may not have described its engine yet.
    cluster.has_docker |= host.docker != Docker::Absent;
    let Some(step) = missing_docker_setup(&host) else {
        return Ok(None);
    };

    shell.become_root(user).await?;
    let plan = HostPlan {
        host: shell.name.clone(),
        steps: vec![step],
        ..HostPlan::default()
    };
    Ok(Some((shell, plan)))
}
