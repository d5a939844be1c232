//! Drives one run of `netctl node add`.
//!
//! netctl calls [`Run::prepare`], shows the plan to the user, and then calls [`Run::apply`].

use std::time::Duration;

use model::ApiError;
use netd_client::{Client, Target};

use crate::provision::{
    apply::Applier,
    cluster::Cluster,
    host::{Docker, Host},
    login::log_in,
    options::Options,
    outcome::Outcome,
    own_files,
    plan::{HostPlan, Plan, Planner, refusal},
    release::Release,
    shell::Shell,
    user::User,
};

/// A plan, with the open connections to its hosts.
pub struct Run<'a> {
    client: &'a Client,
    release: Release,
    plan: Plan,
    /// The shell of each host in the plan. A host that could not be reached has none.
    shells: Vec<Option<Shell>>,
}

impl<'a> Run<'a> {
    /// Observes and plans, and changes nothing. Logs in to one host at a time, since ssh and sudo may ask questions.
    pub async fn prepare(client: &'a Client, options: &Options, user: &mut dyn User) -> Result<Run<'a>, ApiError> {
        let mut cluster = Cluster::observe(client).await?;
        cluster.check_reachable()?;
        options.check()?;

        let mut hosts = Vec::new();
        let mut shells = Vec::new();
        for destination in options.destinations() {
            let (shell, observed) = log_in(destination, options, user).await;
            shells.push(shell);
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
                shells.push(Some(shell));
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
        if let Some(refusal) = self.refusal() {
            return Outcome::refused(refusal);
        }

        let applier = Applier {
            client: self.client,
            release: self.release,
            timeout,
        };
        let hosts = self.plan.hosts.iter().zip(std::mem::take(&mut self.shells));

        let mut outcome = Outcome::default();
        let nodes = outcome.apply_to_hosts(&applier, hosts, user).await;
        if !nodes.is_empty() {
            outcome.verify(&applier, &nodes, user).await;
        }
        outcome
    }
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
    if !host.lacks_docker_setup() {
        return Ok(None);
    }

    shell.become_root(user).await?;
    let mut plan = HostPlan {
        host: shell.name.clone(),
        ..HostPlan::default()
    };
    // Root sees more, such as the membership in a swarm.
    plan.add_missing_docker_setup(&Host::observe(&mut shell).await?);
    Ok(Some((shell, plan)))
}
