//! Drains an endpoint: no new flows, and time for the established ones.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use kernel::{
    netns::{self, Netns},
    sockdiag,
};
use model::{
    ApiError, Code, EndpointId, Proto,
    api::{EndpointDrain, EndpointDrained, EndpointView},
};

use crate::{Agent, attach::check_membership, endpoints::Endpoint};

/// Drain timeout if no service sets one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper limit of any drain timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Poll interval for a draining endpoint's connections.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Counts inbound connections to these ports. Returns 0 if the namespace cannot be read.
async fn count_connections(netns: PathBuf, ports: BTreeSet<(Proto, u16)>) -> usize {
    let counted = tokio::task::spawn_blocking(move || {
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
        let e = self.endpoints.require_primary(id)?;
        let mut changes = self.endpoints.changes();
        let is_cancelled = || {
            self.endpoints()
                .get(id)
                .is_some_and(|now| now.cancelled_drains > e.cancelled_drains)
        };
        let cancelled = async { while !is_cancelled() && changes.changed().await.is_ok() {} };
        let drained = tokio::select! {
            () = cancelled => None,
            drained = self.drain_flows(id, &e, req) => Some(drained?),
        };
        drained.filter(|_| !is_cancelled()).ok_or_else(|| {
            let message = format!("the drain of endpoint {id} was taken back");
            ApiError::new(Code::Conflict, message, format!("netctl endpoint drain {id}"))
                .because("drain_cancelled")
                .about("endpoint", id)
        })
    }

    /// Takes a drain back, unless the log no longer wants the endpoint.
    pub fn undrain(&self, id: &EndpointId) -> Result<EndpointView, ApiError> {
        let e = self.endpoints.require_primary(id)?;
        let intent = self.intent();
        check_membership(&intent, self.me, &e.network, e.service.as_ref(), e.slot)?;
        if e.draining && e.is_outdated(&intent) {
            let message = format!("endpoint {id} must go on draining: an update is replacing its task");
            let refusal = ApiError::new(Code::Conflict, message, "netctl task ls");
            return Err(refusal.because("wrong_state").about("endpoint", id));
        }
        let view = self.change_endpoint(id, |e| e.cancelled_drains += u64::from(std::mem::take(&mut e.draining)))?;
        self.endpoints.notify_changed();
        Ok(view)
    }

    /// A proxy that polls the tasks opens connections until its next poll, so a moment without any proves nothing.
    async fn wait_for_drain_delay(&self, id: &EndpointId, e: &Endpoint) {
        let began = tokio::time::Instant::now();
        // Read anew each time: removing the service, or shortening its delay, ends the wait.
        let delay = || {
            Some(Duration::from_millis(
                self.intent()
                    .services
                    .get(e.service.as_ref()?)?
                    .spec
                    .fields
                    .drain_delay_ms,
            ))
        };
        let listens = || self.endpoints().get(id).is_some_and(|e| !e.listening.is_empty());
        while delay().is_some_and(|delay| began.elapsed() < delay) && listens() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn drain_flows(
        &self,
        id: &EndpointId,
        e: &Endpoint,
        req: &EndpointDrain,
    ) -> Result<EndpointDrained, ApiError> {
        let (group, netns, ports, limit) = {
            let mut table = self.endpoints();
            let mut group = table.group(id);
            group.values_mut().for_each(|e| e.draining = true);
            let intent = self.intent();
            let spec = e.service.as_ref().and_then(|s| intent.services.get(s));
            let spec = spec.map(|s| e.slot.map_or(&s.spec, |slot| s.template(slot).0));
            let limit = req.timeout_ms.or(spec.map(|s| s.drain_timeout_ms));
            let limit = limit.map_or(DEFAULT_TIMEOUT, |ms| Duration::from_millis(ms).min(MAX_TIMEOUT));
            // The VIP forwards to every listening port.
            let targets = spec.map(|s| {
                model::spec::PortList::of(s)
                    .expanded()
                    .filter(|p| p.proto != Proto::Udp)
                    .map(|p| (p.proto, p.target))
                    .collect()
            });
            let targets: Vec<(Proto, u16)> = targets.unwrap_or_default();
            let ports: BTreeSet<(Proto, u16)> = e.listening.iter().chain(&targets).copied().collect();
            let netns = e.netns.clone();
            // Operators drain a node because its disk is full. The next write of the table saves the drain.
            if let Err(error) = table.put(group.clone()) {
                tracing::warn!("cannot save the drain of {id}, so a restart of netd would end it: {error}");
                for id in group.keys() {
                    table.update_volatile(id, |e| e.draining = true);
                }
            }
            (group, netns, ports, limit)
        };
        let version = group.keys().map(|id| self.rows().publish_row(id)).max().unwrap_or(0);
        self.endpoints.notify_changed();
        let acknowledged = self
            .to_manager
            .wait_for_ack(version, self.intent().settings.drain_ack_timeout())
            .await;
        self.wait_for_drain_delay(id, e).await;
        let end = tokio::time::Instant::now() + limit;
        let cut = loop {
            // Stop waiting if the endpoint was detached meanwhile.
            if self.endpoints().get(id).is_none_or(|e| !e.draining) {
                break 0;
            }
            let left = count_connections(netns.clone(), ports.clone()).await;
            if left == 0 || tokio::time::Instant::now() >= end {
                break left;
            }
            tokio::time::sleep_until(end.min(tokio::time::Instant::now() + POLL_INTERVAL)).await;
        };
        Ok(EndpointDrained { acknowledged, cut })
    }
}
