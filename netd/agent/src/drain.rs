//! Drains an endpoint: no new flows, and time for the established ones.
//!
//! An *endpoint* is a task's connection to a network. Draining takes it out of load balancing before the task
//! stops. The node gossips the new state, waits until the other nodes acknowledge it, and then waits for the
//! open connections to end.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use kernel::{
    netns::{self, Netns},
    sockdiag,
};
use model::{
    ApiError, Code, EndpointId, Proto, ServiceSpec,
    api::{EndpointDrain, EndpointDrained, EndpointView},
};

use crate::{Agent, attach::check_membership, endpoints::Endpoint};

/// Drain timeout if no service sets one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper limit of any drain timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Poll interval for a draining endpoint's connections.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A drain whose endpoints have been marked.
struct StartedDrain {
    /// The endpoint and its secondary endpoints.
    group: Vec<EndpointId>,
    /// The ports whose connections to wait for.
    ports: BTreeSet<(Proto, u16)>,
    timeout: Duration,
}

/// The ports on which clients can be connected: all listening ones, since the service's virtual IP forwards
/// to each, and the targets of published ports.
fn served_ports(endpoint: &Endpoint, spec: Option<&ServiceSpec>) -> BTreeSet<(Proto, u16)> {
    let mut ports = endpoint.listening.clone();
    if let Some(spec) = spec {
        for port in model::spec::PortList::of(spec).expanded() {
            if port.proto != Proto::Udp {
                ports.insert((port.proto, port.target));
            }
        }
    }
    ports
}

/// Counts inbound connections to these ports. Returns 0 if the namespace cannot be read.
async fn count_connections(netns: PathBuf, ports: BTreeSet<(Proto, u16)>) -> usize {
    let counted = netd_sync::spawn_blocking(move || {
        let netns = Netns::open(&netns).ok()?;
        netns::run_in(&netns, || sockdiag::connections(&ports)).ok()?.ok()
    });
    counted.await.ok().flatten().unwrap_or(0)
}

impl Agent {
    /// Stops new connections to an endpoint and its secondary endpoints on every live node. Then waits for established
    /// TCP and SCTP connections, up to the drain timeout; UDP has no visible end. See docs/design/contracts.md,
    /// "Draining".
    pub async fn drain(&self, id: &EndpointId, req: &EndpointDrain) -> Result<EndpointDrained, ApiError> {
        let endpoint = self.endpoints.require_primary(id)?;
        let mut changes = self.endpoints.changes();
        // Unlike the flag `draining`, the counter also reveals a cancellation after which another drain has begun.
        let is_cancelled = || {
            self.endpoints()
                .get(id)
                .is_some_and(|current| current.cancelled_drains > endpoint.cancelled_drains)
        };
        let cancelled = async { while !is_cancelled() && changes.changed().await.is_ok() {} };
        let drained = tokio::select! {
            () = cancelled => None,
            drained = self.drain_flows(id, &endpoint, req) => Some(drained?),
        };

        // A cancellation also ends `drain_flows`, which may win the race above.
        if let Some(drained) = drained
            && !is_cancelled()
        {
            return Ok(drained);
        }
        let message = format!("the drain of endpoint {id} was taken back");
        let error = ApiError::new(Code::Conflict, message, format!("netctl endpoint drain {id}"));
        Err(error.because("drain_cancelled").about("endpoint", id))
    }

    /// Cancels a drain. Fails if the endpoint's task no longer belongs on this node, or is being replaced.
    pub fn undrain(&self, id: &EndpointId) -> Result<EndpointView, ApiError> {
        let endpoint = self.endpoints.require_primary(id)?;
        let intent = self.intent();
        check_membership(
            &intent,
            self.me,
            &endpoint.network,
            endpoint.service.as_ref(),
            endpoint.slot,
        )?;
        if endpoint.draining && endpoint.is_outdated(&intent) {
            let message = format!("endpoint {id} must go on draining: an update is replacing its task");
            let refusal = ApiError::new(Code::Conflict, message, "netctl task ls");
            return Err(refusal.because("wrong_state").about("endpoint", id));
        }

        let view = self.change_endpoint(id, |endpoint| {
            if endpoint.draining {
                endpoint.draining = false;
                endpoint.cancelled_drains += 1;
            }
        })?;
        self.endpoints.notify_changed();
        Ok(view)
    }

    /// Waits for the service's drain delay, or until the endpoint stops listening.
    ///
    /// A proxy that polls for tasks keeps opening connections until its next poll. Before then, a moment
    /// without connections does not mean that the endpoint is idle.
    async fn wait_for_drain_delay(&self, id: &EndpointId, endpoint: &Endpoint) {
        let started = tokio::time::Instant::now();
        // Read anew each time: removing the service, or shortening its delay, ends the wait.
        while self
            .drain_delay(endpoint)
            .is_some_and(|delay| started.elapsed() < delay)
            && self.is_listening(id)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn drain_delay(&self, endpoint: &Endpoint) -> Option<Duration> {
        let intent = self.intent();
        let service = intent.services.get(endpoint.service.as_ref()?)?;
        Some(Duration::from_millis(service.spec.fields.drain_delay_ms))
    }

    fn is_listening(&self, id: &EndpointId) -> bool {
        self.endpoints()
            .get(id)
            .is_some_and(|endpoint| !endpoint.listening.is_empty())
    }

    /// Marks the endpoint and its secondary endpoints as draining.
    fn start_drain(&self, id: &EndpointId, endpoint: &Endpoint, req: &EndpointDrain) -> StartedDrain {
        let mut table = self.endpoints();
        let mut group = table.group(id);
        for member in group.values_mut() {
            member.draining = true;
        }

        let intent = self.intent();
        let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
        let spec = service.map(|service| match endpoint.slot {
            Some(slot) => service.template(slot).0,
            None => &service.spec,
        });
        let timeout_ms = req.timeout_ms.or(spec.map(|spec| spec.drain_timeout_ms));
        let timeout = timeout_ms.map_or(DEFAULT_TIMEOUT, |ms| Duration::from_millis(ms).min(MAX_TIMEOUT));
        let ports = served_ports(endpoint, spec);

        // A failed write must not stop the drain, since a full disk is a reason to drain a node. The next write
        // of the table saves it.
        if let Err(error) = table.put(group.clone()) {
            tracing::warn!("cannot save the drain of {id}, so a restart of netd would end it: {error}");
            for id in group.keys() {
                table.update_volatile(id, |member| member.draining = true);
            }
        }
        StartedDrain {
            group: group.into_keys().collect(),
            ports,
            timeout,
        }
    }

    async fn drain_flows(
        &self,
        id: &EndpointId,
        endpoint: &Endpoint,
        req: &EndpointDrain,
    ) -> Result<EndpointDrained, ApiError> {
        let StartedDrain { group, ports, timeout } = self.start_drain(id, endpoint, req);
        let version = group.iter().map(|id| self.rows().publish_row(id)).max().unwrap_or(0);
        self.endpoints.notify_changed();

        let acknowledged = self
            .to_manager
            .wait_for_ack(version, self.intent().settings.drain_ack_timeout())
            .await;
        self.wait_for_drain_delay(id, endpoint).await;
        let cut = self.wait_for_connections(id, endpoint, &ports, timeout).await;
        Ok(EndpointDrained { acknowledged, cut })
    }

    /// Waits for the connections on `ports` to end. Returns how many are still open after `timeout`.
    async fn wait_for_connections(
        &self,
        id: &EndpointId,
        endpoint: &Endpoint,
        ports: &BTreeSet<(Proto, u16)>,
        timeout: Duration,
    ) -> usize {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            // Stop waiting if the endpoint was detached meanwhile, or its drain was cancelled.
            if self.endpoints().get(id).is_none_or(|endpoint| !endpoint.draining) {
                return 0;
            }
            let open = count_connections(endpoint.netns.clone(), ports.clone()).await;
            if open == 0 || tokio::time::Instant::now() >= deadline {
                return open;
            }
            tokio::time::sleep_until(deadline.min(tokio::time::Instant::now() + POLL_INTERVAL)).await;
        }
    }
}
