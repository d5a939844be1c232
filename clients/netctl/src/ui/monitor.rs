//! Builds an [`Overview`] from several requests to netd's socket.
//!
//! netd reports traffic as counters, so the [`Monitor`] keeps the previous reading to compute rates.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use model::{
    ApiError, Code, Name,
    api::{AddressView, Flows, HttpsView, ServiceView, Status, TaskView},
};
use netd_client::Client;

use crate::ui::overview::{Address, Overview, PolicyGraph, Service, Traffic};

/// The number of readings in a service's history. `page/marks.js` has the same number.
const HISTORY_LENGTH: usize = 30;
/// With more services that lack backends, one list of all tasks replaces a request for each.
const MAX_TASK_LISTS: usize = 8;
/// Longer than netd waits for a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Tasks only add detail, so they may not delay an overview for long.
const TASKS_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads a cluster repeatedly. It needs the role `read` on netd's socket.
#[derive(Debug)]
pub(crate) struct Monitor {
    client: Client,
    previous_flows: Option<Flows>,
    /// Each service's recent connection rates, oldest first.
    history: BTreeMap<Name, Vec<f32>>,
}

impl Monitor {
    pub(crate) fn new(client: Client) -> Monitor {
        Monitor {
            client: client.with_timeout(REQUEST_TIMEOUT),
            previous_flows: None,
            history: BTreeMap::new(),
        }
    }

    /// Reads the cluster, with the rates since the last call. Fails only if netd gives no status of a cluster.
    pub(crate) async fn read(&mut self) -> Result<Overview, ApiError> {
        let previous_flows = self.previous_flows.take();
        let (state, flows, policy) = tokio::join!(
            self.state(),
            self.client.get::<Flows>("/v1/flows?task_bytes=true"),
            self.client.get("/v1/policy")
        );
        let (status, tasks) = state?;

        let traffic = match &flows {
            Ok(now) => Traffic::between(previous_flows.as_ref(), now, &status.nodes),
            Err(e) => Traffic::unknown(&e.message),
        };
        self.previous_flows = flows.ok();

        let mut overview = Overview::new(&status, &tasks, &traffic);
        // Failures of the remaining requests are ignored, since the page is useful without these sections.
        let addresses: Vec<AddressView> = self.client.get("/v1/addresses").await.unwrap_or_default();
        overview.addresses = addresses.iter().map(Address::new).collect();
        let has_leader = status.converged.is_some();
        let uses_https = status
            .services
            .iter()
            .any(|view| model::https::has_routes(&view.service.spec));
        if has_leader && uses_https {
            let routes: Vec<HttpsView> = self.client.get("/v1/https").await.unwrap_or_default();
            overview.set_routes(&routes);
        }
        overview.policy = policy.ok().as_ref().and_then(PolicyGraph::new);
        self.add_history(&mut overview);
        Ok(overview)
    }

    async fn state(&self) -> Result<(Status, Vec<TaskView>), ApiError> {
        let status: Status = self.client.get("/v1/status").await?;
        if status.me.is_none() {
            return Err(ApiError::new(
                Code::NoCluster,
                "this node is in no cluster",
                "netctl setup",
            ));
        }

        let tasks = match status.converged {
            Some(_) => self.tasks_of_degraded_services(&status.services).await,
            // Only the leader knows tasks.
            None => Vec::new(),
        };
        Ok((status, tasks))
    }

    /// Fetches the tasks of the services that lack backends. Skips a failed request: the service's own problem still
    /// gives the first reason.
    async fn tasks_of_degraded_services(&self, services: &[ServiceView]) -> Vec<TaskView> {
        let degraded = services
            .iter()
            .filter(|view| view.wanted > 0 && Service::wanted_backends(view) > view.ready as usize);
        let mut paths: Vec<String> = degraded
            .map(|view| format!("/v1/services/{}/tasks", view.name))
            .collect();
        if paths.len() > MAX_TASK_LISTS {
            paths = vec!["/v1/tasks".to_owned()];
        }

        let client = self.client.clone().with_timeout(TASKS_TIMEOUT);
        let requests: Vec<_> = paths.iter().map(|path| client.get::<Vec<TaskView>>(path)).collect();
        join_all(requests).await.into_iter().flatten().flatten().collect()
    }

    /// Appends each service's connection rate, rounded to a tenth, to its history. A reading without rates clears them.
    fn add_history(&mut self, overview: &mut Overview) {
        let mut previous = std::mem::take(&mut self.history);
        if !overview.measured {
            return;
        }

        for service in &mut overview.services {
            service.history = previous.remove(&service.name).unwrap_or_default();
            if service.history.len() == HISTORY_LENGTH {
                service.history.remove(0);
            }
            service
                .history
                .push((service.rates.connections as f32 * 10.0).round() / 10.0);
            self.history.insert(service.name.clone(), service.history.clone());
        }
    }
}
