//! Reads netd's socket, and remembers what rates and trends need.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use model::{
    ApiError, Code, Name,
    api::{AddressView, Flows, ServiceView, Status, TaskView},
};
use netd_client::{Client, Target};

use crate::overview::{Address, Overview, Service, Talk, Traffic};

/// Readings in a service's history. `page/marks.js` has the same number.
const HISTORY: usize = 30;
/// With more services that lack backends, one list of all tasks replaces a request for each.
const MAX_TASK_LISTS: usize = 8;
/// Longer than netd waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Tasks only add detail, so they may not delay an overview for long.
const TASKS_TIMEOUT: Duration = Duration::from_secs(3);

/// Needs the role `read`.
#[derive(Debug)]
pub struct Monitor {
    client: Client,
    before: Option<Flows>,
    history: BTreeMap<Name, Vec<f32>>,
}

impl Monitor {
    pub fn new(target: Target) -> Monitor {
        Monitor {
            client: Client::to(target).with_timeout(TIMEOUT),
            before: None,
            history: BTreeMap::new(),
        }
    }

    /// The cluster now, with the rates since the last call. Fails only if netd gives no status of a cluster.
    pub async fn read(&mut self) -> Result<Overview, ApiError> {
        let before = self.before.take();
        let (state, flows, policy) = tokio::join!(self.state(), self.flows(), self.client.get("/v1/policy"));
        let (status, tasks) = state?;
        let traffic = match &flows {
            Ok(now) => Traffic::between(before.as_ref(), now, &status.nodes),
            Err(e) => Traffic::unknown(&e.message),
        };
        self.before = flows.ok();
        let mut overview = Overview::new(&status, &tasks, &traffic);
        // The rest of the page is of use without them.
        let addresses: Vec<AddressView> = self.client.get("/v1/addresses").await.unwrap_or_default();
        overview.addresses = addresses.iter().map(Address::new).collect();
        if status.converged.is_some()
            && status
                .services
                .iter()
                .any(|view| !view.service.spec.fields.https.is_empty())
        {
            overview.https = self.client.get("/v1/https").await.unwrap_or_default();
        }
        overview.policy = policy.ok().as_ref().and_then(Talk::new);
        self.add_history(&mut overview);
        Ok(overview)
    }

    async fn flows(&self) -> Result<Flows, ApiError> {
        match self.client.get("/v1/flows?task_bytes=true").await {
            // Release 0.3 refuses the parameter.
            Err(e) if e.code == Code::Invalid => self.client.get("/v1/flows").await,
            answer => answer,
        }
    }

    async fn state(&self) -> Result<(Status, Vec<TaskView>), ApiError> {
        let status: Status = self.client.get("/v1/status").await?;
        if status.me.is_none() {
            return Err(ApiError::new(
                Code::NoCluster,
                "this node is in no cluster",
                "netctl cluster init",
            ));
        }
        let tasks = match status.converged {
            Some(_) => self.tasks_of_short(&status.services).await,
            // Only the leader knows tasks.
            None => Vec::new(),
        };
        Ok((status, tasks))
    }

    /// The tasks of services that lack backends. If a request fails, the service's own problem gives the first reason.
    async fn tasks_of_short(&self, services: &[ServiceView]) -> Vec<TaskView> {
        let short = services
            .iter()
            .filter(|s| s.wanted > 0 && Service::wanted_backends(s) > s.ready as usize);
        let mut paths: Vec<String> = short.map(|s| format!("/v1/services/{}/tasks", s.name)).collect();
        if paths.len() > MAX_TASK_LISTS {
            paths = vec!["/v1/tasks".to_owned()];
        }
        let client = self.client.clone().with_timeout(TASKS_TIMEOUT);
        let requests: Vec<_> = paths.iter().map(|path| client.get::<Vec<TaskView>>(path)).collect();
        join_all(requests).await.into_iter().flatten().flatten().collect()
    }

    /// A reading without rates starts every history anew.
    fn add_history(&mut self, overview: &mut Overview) {
        let mut former = std::mem::take(&mut self.history);
        if !overview.measured {
            return;
        }
        for service in &mut overview.services {
            service.history = former.remove(&service.name).unwrap_or_default();
            if service.history.len() == HISTORY {
                service.history.remove(0);
            }
            service
                .history
                .push((service.rates.connections as f32 * 10.0).round() / 10.0);
            self.history.insert(service.name.clone(), service.history.clone());
        }
    }
}
