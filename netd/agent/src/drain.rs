//! Drains an endpoint: no new flows, and time for the established ones.
//!
//! An *endpoint* is a task's connection to a network. Draining takes it out of load balancing before the task
//! stops. The node gossips the new state, waits until the other nodes acknowledge it, and then waits for the
//! open connections to end.
//!
//! The [last task](cluster::last_task) of a service first waits for its open connections, and takes new ones meanwhile.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use cluster::last_task::{self, DrainingTask};
use kernel::{
    netns::{self, Netns},
    sockdiag::{self, ConnectionId},
};
use model::{
    ApiError, Code, EndpointId, Proto, ServiceSpec,
    api::{EndpointDrain, EndpointDrained, EndpointView},
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{Agent, attach::check_membership, endpoints::Endpoint};

/// Drain timeout if no service sets one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper limit of any drain timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Poll interval for a draining endpoint's connections.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Connections = BTreeSet<ConnectionId>;

/// A drain in progress.
struct Drain<'a> {
    id: &'a EndpointId,
    /// The endpoint as it was when the drain began.
    endpoint: &'a Endpoint,
    /// The ports whose connections to wait for.
    ports: BTreeSet<(Proto, u16)>,
    timeout: Duration,
}

impl Drain<'_> {
    async fn connections(&self) -> Connections {
        list_connections(self.endpoint.netns.clone(), self.ports.clone()).await
    }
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

/// Lists inbound connections to these ports. Returns none if the namespace cannot be read.
async fn list_connections(netns: PathBuf, ports: BTreeSet<(Proto, u16)>) -> Connections {
    let listed = netd_support::sync::spawn_blocking(move || {
        let netns = Netns::open(&netns).ok()?;
        netns::run_in(&netns, || sockdiag::connections(&ports)).ok()?.ok()
    });
    listed.await.ok().flatten().unwrap_or_default()
}

impl Agent {
    /// Stops new connections to an endpoint and its secondary endpoints on every live node. Then waits for established
    /// TCP and SCTP connections, up to the drain timeout; UDP has no visible end. See docs/design/contracts.md,
    /// "Draining".
    ///
    /// With `serve_for`, a runner says that the task has ignored its stop signal after an earlier drain. The last task of
    /// a service then takes connections again for that long, before it is drained anew.
    pub async fn drain(
        &self,
        id: &EndpointId,
        req: &EndpointDrain,
        serve_for: Option<Duration>,
    ) -> Result<EndpointDrained, ApiError> {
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
            drained = self.drain_flows(self.plan_drain(id, &endpoint, req), serve_for) => Some(drained),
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
        let started = Instant::now();
        // Read anew each time: removing the service, or shortening its delay, ends the wait.
        while self
            .drain_delay(endpoint)
            .is_some_and(|delay| started.elapsed() < delay)
            && self.is_listening(id)
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn drain_delay(&self, endpoint: &Endpoint) -> Option<Duration> {
        let intent = self.intent();
        let service = intent.services.get(endpoint.service.as_ref()?)?;
        Some(Duration::from_millis(service.spec.drain_delay_ms))
    }

    fn is_listening(&self, id: &EndpointId) -> bool {
        self.endpoints()
            .get(id)
            .is_some_and(|endpoint| !endpoint.listening.is_empty())
    }

    fn plan_drain<'a>(&self, id: &'a EndpointId, endpoint: &'a Endpoint, req: &EndpointDrain) -> Drain<'a> {
        let intent = self.intent();
        let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
        let spec = service.map(|service| match endpoint.slot {
            Some(slot) => service.template(slot).0,
            None => &service.spec,
        });

        let timeout_ms = req.timeout_ms.or(spec.map(|spec| spec.drain_timeout_ms));
        Drain {
            id,
            endpoint,
            ports: served_ports(endpoint, spec),
            timeout: timeout_ms.map_or(DEFAULT_TIMEOUT, |ms| Duration::from_millis(ms).min(MAX_TIMEOUT)),
        }
    }

    async fn drain_flows(&self, drain: Drain<'_>, serve_for: Option<Duration>) -> EndpointDrained {
        if let Some(time) = serve_for {
            self.serve_again(&drain, time).await;
            return self.finish_drain(&drain, &Connections::new(), drain.timeout).await;
        }

        // An endpoint that was draining already stays out of use, since the operator may have drained it.
        let may_serve = !drain.endpoint.draining;
        let must_serve = || may_serve && self.is_last_task(&drain);

        let is_last_from_start = must_serve();
        let acknowledged = !is_last_from_start && self.withdraw(drain.id).await;
        self.wait_for_drain_delay(drain.id, drain.endpoint).await;
        let deadline = Instant::now() + drain.timeout;

        if !is_last_from_start {
            // The siblings may fail meanwhile, or begin to drain at the same moment.
            let open = self
                .wait_for_connections(&drain, &Connections::new(), deadline, must_serve)
                .await;
            if open == 0 || Instant::now() >= deadline {
                return EndpointDrained {
                    acknowledged,
                    cut: open,
                };
            }
        }

        let streams = self.serve_until_older_connections_end(&drain, deadline).await;
        let timeout = last_task::final_wait(drain.timeout, !streams.is_empty());
        self.finish_drain(&drain, &streams, timeout).await
    }

    /// Whether the endpoint still listens, and belongs to the last task of its service.
    fn is_last_task(&self, drain: &Drain<'_>) -> bool {
        let (Some(service), Some(slot)) = (&drain.endpoint.service, drain.endpoint.slot) else {
            return false;
        };

        let intent = self.intent();
        let task = DrainingTask {
            service,
            node: self.me,
            slot,
            is_outdated: drain.endpoint.is_outdated(&intent),
        };
        self.is_listening(drain.id) && task.is_last(&intent, &self.facts())
    }

    /// Keeps the last task in use until the connections that it has now have ended. Returns those that are left.
    async fn serve_until_older_connections_end(&self, drain: &Drain<'_>, deadline: Instant) -> Connections {
        tracing::debug!("{} takes connections while it drains: no other task is ready", drain.id);
        self.readmit(drain.id);

        let mut older = drain.connections().await;
        // A rollback may have made the task current again. It must not count as ready then, since it will stop.
        while !older.is_empty() && Instant::now() < deadline && !self.is_wanted_again(drain) {
            sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
            older = &older & &drain.connections().await;
        }
        older
    }

    fn is_wanted_again(&self, drain: &Drain<'_>) -> bool {
        let intent = self.intent();
        let (Some(service), Some(slot)) = (&drain.endpoint.service, drain.endpoint.slot) else {
            return false;
        };
        let is_placed_here = intent.slots(service, self.me).is_some_and(|slots| slots.contains(slot));
        is_placed_here && !drain.endpoint.is_outdated(&intent)
    }

    /// Puts a last task that has ignored its stop signal back into use, for `time` or until it stops listening.
    async fn serve_again(&self, drain: &Drain<'_>, time: Duration) {
        if !drain.endpoint.drained_as_last || !self.is_last_task(drain) {
            return;
        }

        tracing::debug!(
            "{} takes connections for {time:?}: it ignores its stop signal",
            drain.id
        );
        let deadline = Instant::now() + time.min(MAX_TIMEOUT);
        self.readmit(drain.id);
        while Instant::now() < deadline && self.is_listening(drain.id) && !self.is_wanted_again(drain) {
            sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        }
    }

    /// Lets the last task of a service take new connections, without cancelling its drain.
    fn readmit(&self, id: &EndpointId) {
        let changed = self.change_endpoint(id, |endpoint| {
            endpoint.draining = false;
            endpoint.drained_as_last = true;
        });
        match changed {
            Ok(_) => self.endpoints.notify_changed(),
            Err(error) => tracing::warn!("{id} cannot take connections while it drains: {error}"),
        }
    }

    /// Withdraws the endpoint, and waits up to `timeout` for its connections other than `streams`.
    async fn finish_drain(&self, drain: &Drain<'_>, streams: &Connections, timeout: Duration) -> EndpointDrained {
        let acknowledged = self.withdraw(drain.id).await;
        let deadline = Instant::now() + timeout;
        let cut = self.wait_for_connections(drain, streams, deadline, || false).await;
        EndpointDrained { acknowledged, cut }
    }

    /// Takes the endpoint out of new connections. Returns whether all living nodes have confirmed that in time.
    async fn withdraw(&self, id: &EndpointId) -> bool {
        let group = self.mark_as_draining(id);
        let version = group.iter().map(|id| self.rows().publish_row(id)).max().unwrap_or(0);
        self.endpoints.notify_changed();

        let timeout = self.intent().settings.drain_ack_timeout();
        let is_confirmed = self.to_manager.wait_for_ack(version, timeout).await;
        // With a timeout of zero, the user has asked not to wait.
        if !is_confirmed && !timeout.is_zero() {
            tracing::warn!(endpoint = %id, "not every node has confirmed the drain within {timeout:?}, so the task may get connections until it stops; try: netctl node ls");
        }
        is_confirmed
    }

    /// Marks the endpoint and its secondary endpoints as draining, and returns their ids.
    fn mark_as_draining(&self, id: &EndpointId) -> Vec<EndpointId> {
        let mut table = self.endpoints();
        let mut group = table.group(id);
        for member in group.values_mut() {
            member.draining = true;
        }

        // A failed write must not stop the drain, since a full disk is a reason to drain a node. The next write
        // of the table saves it.
        if let Err(error) = table.put(group.clone()) {
            tracing::warn!("cannot save the drain of {id}, so a restart of netd would end it: {error}");
            for id in group.keys() {
                table.update_volatile(id, |member| member.draining = true);
            }
        }
        group.into_keys().collect()
    }

    /// Waits until only `ignored` connections are left, `deadline` has passed, or `should_stop`. Returns how many
    /// connections are still open, the ignored ones included.
    async fn wait_for_connections(
        &self,
        drain: &Drain<'_>,
        ignored: &Connections,
        deadline: Instant,
        should_stop: impl Fn() -> bool,
    ) -> usize {
        loop {
            // Stop waiting if the endpoint was detached meanwhile, or its drain was cancelled.
            if self.endpoints().get(drain.id).is_none_or(|endpoint| !endpoint.draining) {
                return 0;
            }
            let open = drain.connections().await;
            if open.is_subset(ignored) || Instant::now() >= deadline || should_stop() {
                return open.len();
            }
            sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        }
    }
}
