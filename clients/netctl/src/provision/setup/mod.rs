//! Drives one run of `netctl setup`, which makes a cluster from this host and further ones.
//!
//! netctl calls [`Setup::prepare`], shows the plan, asks the user, and calls [`Setup::apply`]. It adds the floating
//! addresses itself, as `netctl address add` does. The hosts' steps are those of `netctl node add`.

mod observe;
mod options;
mod plan;
#[cfg(test)]
mod tests;
mod text;

use std::{collections::BTreeMap, time::Duration};

use model::{
    ApiError, Code, NodeId,
    api::{ChangeAnswer, ClusterUpdate},
};
use netd_client::Client;

use self::plan::PROMOTION_PENDING;
pub use self::{
    options::{Request, SetupOptions},
    plan::SetupPlan,
};
use crate::provision::{
    apply::Applier, cluster::Cluster, outcome::Outcome, own_files, plan::refusal, release::Release, shell::Shell,
    user::User, verify,
};

/// A plan, with the open connections to its hosts.
pub struct Setup<'a> {
    client: &'a Client,
    release: Release,
    plan: SetupPlan,
    /// The shell of each host in the plan.
    shells: Vec<Option<Shell>>,
    /// The cluster as it was before the run, if there was one.
    cluster: Option<Cluster>,
}

impl<'a> Setup<'a> {
    /// Observes and plans, and changes nothing.
    pub async fn prepare(client: &'a Client, request: &Request<'_>, user: &mut dyn User) -> Result<Self, ApiError> {
        request.check()?;
        let (observed, shells) = observe::observe(client, &request.options.for_further_hosts(), user).await?;
        let own_files = own_files::observe();
        Ok(Setup {
            client,
            release: plan::release_to_install(&observed, &own_files),
            plan: plan::plan(&observed, request, &own_files),
            shells,
            cluster: observed.cluster,
        })
    }

    pub fn plan(&self) -> &SetupPlan {
        &self.plan
    }

    /// Returns an error that names the blocked hosts, if there are any.
    pub fn refusal(&self) -> Option<ApiError> {
        refusal(&self.plan.hosts, "set up")
    }

    /// Applies the plan except for its addresses, unless a host is blocked.
    ///
    /// A failure on the first host ends the run. One on a further host does not stop the others.
    pub async fn apply(&mut self, timeout: Duration, user: &mut dyn User) -> Outcome {
        if let Some(refusal) = self.refusal() {
            return Outcome::refused(refusal);
        }

        let applier = Applier {
            client: self.client,
            release: self.release,
            timeout,
        };
        let mut hosts = self.plan.hosts.iter().zip(std::mem::take(&mut self.shells));

        let mut outcome = Outcome::default();
        let mut nodes = outcome.apply_to_hosts(&applier, hosts.by_ref().take(1), user).await;
        if outcome.errors.is_empty() {
            outcome.errors.extend(self.prepare_cluster(user).await.err());
        }
        if !outcome.errors.is_empty() {
            return outcome;
        }

        nodes.extend(outcome.apply_to_hosts(&applier, hosts, user).await);
        if let Err(e) = self.promote_managers(&applier, user).await {
            outcome.errors.push(e);
        }
        outcome.verify(&applier, &nodes, user).await;
        outcome
    }

    /// Gives an existing cluster its new settings, and records that promotions are to follow the joins.
    async fn prepare_cluster(&self, user: &mut dyn User) -> Result<(), ApiError> {
        let mut update = ClusterUpdate::default();
        // A new cluster was created with its settings.
        if self.cluster.is_some() && !self.plan.settings.is_empty() {
            user.progress("change the cluster's settings ...");
            update.set = self.plan.settings.clone();
        }
        if !self.plan.promotions.is_empty() {
            update.annotations = BTreeMap::from([(PROMOTION_PENDING.to_owned(), Some("true".to_owned()))]);
        }

        if update.set.is_empty() && update.annotations.is_empty() {
            return Ok(());
        }
        self.update_cluster(&update).await
    }

    /// Promotes all planned nodes, or none if one of them has failed to join or is not ready.
    async fn promote_managers(&self, applier: &Applier<'_>, user: &mut dyn User) -> Result<(), ApiError> {
        let cluster = Cluster::observe(self.client).await?;
        let mut workers: Vec<(&str, NodeId)> = Vec::new();
        for name in &self.plan.promotions {
            let Some(node) = cluster.nodes.iter().find(|node| node.name == *name) else {
                let message = format!("no node was promoted, because {name} has not joined");
                return Err(ApiError::new(Code::Unavailable, message, ""));
            };
            verify::wait_until_ready(self.client, node.id, applier.timeout).await?;
            workers.push((name, node.id));
        }

        for (name, id) in workers {
            user.progress(&format!("{name}: promote to a manager ..."));
            let promoted = applier.promote(id).await;
            promoted.map_err(|e| ApiError::new(e.code, format!("cannot promote {name}: {}", e.message), e.hint))?;
            verify::wait_until_ready(self.client, id, applier.timeout).await?;
        }

        // The annotation also ends if the operator has chosen the managers since a failed run.
        let is_settled = !self.plan.promotions.is_empty() || cluster.has_safe_managers();
        if is_settled && cluster.annotations.contains_key(PROMOTION_PENDING) {
            let update = ClusterUpdate {
                annotations: BTreeMap::from([(PROMOTION_PENDING.to_owned(), None)]),
                ..ClusterUpdate::default()
            };
            self.update_cluster(&update).await?;
        }
        Ok(())
    }

    async fn update_cluster(&self, update: &ClusterUpdate) -> Result<(), ApiError> {
        let changed = self.client.post::<ChangeAnswer>("/v1/cluster/update", update).await;
        changed.map(drop)
    }
}
