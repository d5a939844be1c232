//! Attaches and detaches endpoints of this node.

mod address;
mod announcement;
mod attachments;
mod host_ports;
mod orphans;
mod port_mappings;
mod rate_limits;
mod reaper;
mod request;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster::addresses::Want;
use kernel::netns::{self, Netns};
use model::{
    ApiError, Code, EndpointId, Name,
    api::{AttachmentCreate, EndpointCreate, EndpointView, Reservation},
    reasons::ErrorReason,
    row::EndpointExtras,
};

use crate::{
    Agent,
    endpoints::{Endpoint, EndpointProcess, TaskOrigin},
};
use address::Addresses;
use request::RequestedEndpoint;

pub(crate) use orphans::remove_orphaned_namespaces;
pub(crate) use reaper::reap_attachments;
pub(crate) use request::check_membership;

/// Longest wait for the kernel to hold a new endpoint.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);
/// Added for each node. The first endpoint of a network waits for all its backends.
const KERNEL_TIMEOUT_PER_NODE: Duration = Duration::from_millis(3);
/// Clients wait 30 s, and must still get the reason.
const KERNEL_TIMEOUT_LIMIT: Duration = Duration::from_secs(25);

impl Agent {
    /// Holds this address, or any free one, for a coming endpoint.
    pub async fn reserve(&self, network: &Name, address: Option<IpAddr>) -> Result<Reservation, ApiError> {
        self.endpoint_addresses().reserve(network, address).await
    }

    fn endpoint_addresses(&self) -> Addresses<'_> {
        Addresses {
            endpoints: &self.endpoints,
            view: &self.view,
            to_manager: &self.to_manager,
        }
    }

    /// Attaches a namespace to its networks, and returns once the kernel is programmed. Idempotent, and all-or-nothing.
    pub async fn attach(&self, id: EndpointId, req: EndpointCreate) -> Result<EndpointView, ApiError> {
        let view = self.attach_with(id.clone(), req, None).await?;
        self.announce(&id).await;
        Ok(view)
    }

    async fn attach_with(
        &self,
        id: EndpointId,
        req: EndpointCreate,
        attachment: Option<&AttachmentCreate>,
    ) -> Result<EndpointView, ApiError> {
        self.wait_for_encryption(&req.network).await?;
        for network in &req.further {
            self.wait_for_encryption(network).await?;
        }
        let mut turn = self.endpoints.lock_attach().await;
        let wanted = request::validate(&self.intent(), self.me, &id, &req)?;
        let process = request::identify_process(&req)?;
        self.remove_if_ended(&id).await?;
        let addresses = self.endpoint_addresses();
        let mut want = req
            .service
            .clone()
            .zip(req.slot)
            .map_or(Want::Any, |(service, slot)| Want::Task(service, slot));
        if let Some(attachment) = attachment {
            want = attachments::fixed_offset(&self.intent(), attachment)?.map_or(want, Want::At);
            self.make_way(&id, attachment).await?;
        }
        if self.endpoints().get(&id).is_none() {
            let unaddressed = wanted.iter().skip(usize::from(req.address.is_some()));
            let wants: Vec<_> = unaddressed.map(|w| (w.vni, want.clone())).collect();
            turn = addresses.obtain(turn, &wants).await?;
        }
        let _turn = turn;
        let known = self.endpoints().group(&id);
        if let Some(e) = known.get(&id) {
            request::check_repeated((&id, e), &known, &req, &wanted, &self.intent())?;
            attachment.map_or(Ok(()), |a| attachments::check_repeated(&self.intent(), &id, e, a))?;
            request::check_addresses_kept(&known, &self.intent(), self.me)?;
            if let Some(weight) = req.weight {
                self.set_weight(&id, weight)?;
            }
            if e.owns_netns {
                self.open_namespace(&req, &id).await?;
            }
            self.datapath.resync();
            return self.wait_until_usable(&wanted).await;
        }
        if let Some(w) = wanted.iter().find(|w| self.endpoints().get(&w.id).is_some()) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("endpoint {} exists already", w.id),
                format!("netctl endpoint rm {}", w.id),
            )
            .because("exists")
            .about("endpoint", &w.id));
        }
        let extras = EndpointExtras {
            weight: req.weight.unwrap_or_default(),
            healthy: req.healthy,
            ephemeral: req.ephemeral,
            ..EndpointExtras::default()
        };
        let task = req.service.as_ref().zip(req.slot);
        if let Some((service, slot)) = task {
            self.check_host_ports(service, slot).await?;
        }
        let runner = task.and_then(|(service, slot)| self.tasks.acting_runner(&EndpointId::task(service, slot)));
        let choose = |w: &RequestedEndpoint| match req.address {
            Some(address) if w.id == id => addresses.claim(&w.network, address),
            _ => addresses.choose(w.vni, &want),
        };
        let offsets = wanted.iter().map(choose).collect::<Result<Vec<_>, _>>()?;
        let (path, owns_netns) = self.open_namespace(&req, &id).await?;
        if task.is_none() && attachment.is_none() && !req.docker {
            request::check_single_path(&path, self.endpoints().all())?;
        }
        let added = async {
            let chosen = Vec::from_iter(wanted.iter().map(|w| match attachment {
                Some(attachment) => Some(attachment.interface.clone()),
                None => request::chosen_interface(&self.intent(), &req, &w.network),
            }));
            let interfaces = self
                .free_interface_names(&path, if req.docker { "netd" } else { "eth" }, &chosen)
                .await?;
            let mut group = BTreeMap::new();
            for ((w, interface), (offset, chosen_at)) in wanted.iter().zip(interfaces).zip(offsets) {
                let mut endpoint = Endpoint {
                    vni: w.vni,
                    network: w.network.clone(),
                    netns: path.clone(),
                    owns_netns,
                    interface,
                    offset,
                    chosen_at,
                    service: req.service.clone(),
                    slot: req.slot,
                    primary: (w.id != id).then(|| id.clone()),
                    extras: extras.clone(),
                    runner: runner.clone(),
                    process: process.clone(),
                    docker: req.docker,
                    dns: request::dns_servers(&self.intent(), &req).unwrap_or_default(),
                    ended: false,
                    draining: false,
                    cancelled_drains: 0,
                    attachment: None,
                    healthy: None,
                    running: self.tasks.is_running(&id),
                    origin: TaskOrigin::now(&self.intent(), req.service.as_ref(), req.slot),
                    listening: Default::default(),
                    ipv4_only: false,
                    awaits_ack: false,
                    served: false,
                    loopback: Default::default(),
                    names: Default::default(),
                    follows_swarm: request::follows_swarm(&self.intent(), &req),
                    attached: false,
                    problem: None,
                };
                if let Some(attachment) = attachment {
                    self.complete_attachment(&mut endpoint, attachment).await?;
                }
                group.insert(w.id.clone(), endpoint);
            }
            self.endpoints()
                .put(group)
                .map_err(|e| ApiError::internal("cannot save the endpoint to disk", e))?;
            self.endpoints.notify_changed();
            let view = self.wait_until_usable(&wanted).await?;
            self.endpoints()
                .consume_reservation(&id)
                .map_err(|e| ApiError::internal("cannot save the endpoint to disk", e))?;
            Ok(view)
        };
        match added.await {
            Ok(view) => Ok(view),
            Err(e) => {
                // Roll back the partial attachment.
                if let Err(undo) = self.remove_endpoint(&id).await {
                    tracing::warn!(endpoint = %id, "undoing an attach: {}", undo.message);
                }
                if owns_netns {
                    self.remove_namespace(path).await;
                }
                Err(e)
            }
        }
    }

    /// Returns the requested namespace or creates one. The flag is `true` if netd owns it.
    async fn open_namespace(&self, req: &EndpointCreate, id: &EndpointId) -> Result<(PathBuf, bool), ApiError> {
        let (path, owns_netns) = match (&req.netns, req.pid) {
            (Some(_), Some(_)) => {
                return Err(ApiError::new(
                    Code::Invalid,
                    "netns and pid are mutually exclusive",
                    "--netns PATH or --pid PID",
                ));
            }
            (Some(path), None) => (PathBuf::from(path), false),
            (None, Some(pid)) => (PathBuf::from(format!("/proc/{pid}/ns/net")), false),
            (None, None) => (self.config.netns_dir().join(id.as_str()), true),
        };
        if !path.is_absolute() {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{} is not an absolute path", path.display()),
                "--netns /run/netns/NAME",
            ));
        }
        let opened = {
            let path = path.clone();
            tokio::task::spawn_blocking(move || {
                if owns_netns {
                    netns::open_or_create(&path)
                } else {
                    Netns::open(&path)
                }
            })
        };
        let opened = opened.await.map_err(|e| ApiError::internal("the namespace", e))?;
        let host = Netns::current().map_err(|e| ApiError::internal("the host's namespace", e))?;
        match opened {
            Ok(ns) if ns.id() == host.id() => Err(ApiError::new(
                Code::Invalid,
                format!("{} is the host's own namespace", path.display()),
                "ip netns add NAME",
            )),
            Ok(ns) if req.ephemeral => Ok((self.path_of_task(&ns).unwrap_or(path), false)),
            Ok(_) => Ok((path, owns_netns)),
            Err(e) if e.is_absent() => Err(ApiError::new(Code::NotFound, e.to_string(), "lsns -t net")),
            Err(e) => Err(ApiError::internal("the namespace", e)),
        }
    }

    /// The reconciler tells namespaces apart by their paths, so an endpoint that joins a task must use the task's.
    fn path_of_task(&self, ns: &Netns) -> Option<PathBuf> {
        let of_task = |e: &Endpoint| (e.slot.is_some() && e.primary.is_none()).then(|| e.netns.clone());
        let paths: Vec<PathBuf> = self.endpoints().all().values().filter_map(of_task).collect();
        paths
            .into_iter()
            .find(|path| Netns::open(path).is_ok_and(|other| other.id() == ns.id()))
    }

    /// Fills the gaps of `chosen` with the first free interface names in the namespace, such as `eth0`.
    async fn free_interface_names(
        &self,
        path: &Path,
        prefix: &str,
        chosen: &[Option<String>],
    ) -> Result<Vec<String>, ApiError> {
        if let Some(all) = chosen.iter().cloned().collect() {
            return Ok(all);
        }
        let existing = {
            let path = path.to_owned();
            tokio::task::spawn_blocking(move || -> Result<Vec<String>, String> {
                let ns = Netns::open(&path).map_err(|e| e.to_string())?;
                let mut rtnl = ns.rtnl().map_err(|e| e.to_string())?;
                Ok(rtnl
                    .links()
                    .map_err(|e| e.to_string())?
                    .into_iter()
                    .map(|l| l.name)
                    .collect())
            })
        };
        let mut taken = existing
            .await
            .map_err(|e| ApiError::internal("the namespace", e))?
            .map_err(|e| ApiError::internal("the namespace's devices", e))?;
        let table = self.endpoints();
        taken.extend(
            table
                .all()
                .values()
                .filter(|e| e.netns == path)
                .map(|e| e.interface.clone()),
        );
        taken.extend(chosen.iter().flatten().cloned());
        let mut free = (0..1_000)
            .map(|i| format!("{prefix}{i}"))
            .filter(|n| !taken.contains(n));
        let names: Option<Vec<String>> = chosen.iter().map(|name| name.clone().or_else(|| free.next())).collect();
        names.ok_or_else(|| {
            ApiError::new(
                Code::Conflict,
                "the namespace has a thousand devices",
                "another namespace",
            )
        })
    }

    /// Waits until an endpoint is programmed in the kernel.
    async fn wait_until_attached(&self, id: &EndpointId) -> Result<EndpointView, ApiError> {
        self.datapath.hurry();
        let mut status = self.reconcile_changes();
        let wait = status.wait_for(|s| s.attached.contains_key(id) || s.endpoints.contains_key(id));
        let nodes = self.intent().nodes.len() as u32;
        let limit = (KERNEL_TIMEOUT + KERNEL_TIMEOUT_PER_NODE * nodes).min(KERNEL_TIMEOUT_LIMIT);
        let mut reason = "";
        let problem = match tokio::time::timeout(limit, wait).await {
            Ok(Ok(pass)) => {
                if pass.unguarded.contains(id) {
                    reason = ErrorReason::CannotEnforce.as_str();
                }
                pass.endpoints.get(id).cloned()
            }
            Ok(Err(_)) => Some("netd is stopping".to_owned()),
            Err(_) => Some(format!("it was not set up in the kernel within {} s", limit.as_secs())),
        };
        if let Some(why) = problem {
            return Err(
                ApiError::new(Code::Internal, format!("endpoint {id}: {why}"), "netctl status").because(reason),
            );
        }
        let table = self.endpoints();
        let e = table
            .get(id)
            .ok_or_else(|| ApiError::internal("the endpoint", "it was removed meanwhile"))?;
        Ok(self.endpoint_view(id, e))
    }

    /// Waits until all endpoints are attached and their namespace has DNS, so that a task can resolve names at once.
    /// Returns the view of the first.
    async fn wait_until_usable(&self, parts: &[RequestedEndpoint]) -> Result<EndpointView, ApiError> {
        let mut first = None;
        for part in parts {
            let view = self.wait_until_attached(&part.id).await?;
            first.get_or_insert(view);
        }
        self.names.sync_namespaces(&self.endpoints, &self.datapath).await;
        if let Some(view) = first.as_mut().filter(|v| v.problem.is_none()) {
            view.problem = self.names.namespace_problem(Path::new(&view.netns));
        }
        first.ok_or_else(|| ApiError::internal("the endpoint", "no network was named"))
    }

    /// Detaches an endpoint and its secondary endpoints. Returns `false` if it did not exist.
    pub async fn detach(&self, id: &EndpointId) -> Result<bool, ApiError> {
        let _turn = self.endpoints.lock_attach().await;
        let Some(e) = self.endpoints.find_primary(id)? else {
            return Ok(false);
        };
        self.remove_endpoint(id).await?;
        // Those that have joined an ended task must not keep its namespace.
        let shares = |(id, other): (&EndpointId, &Endpoint)| {
            (other.extras.ephemeral && other.netns == e.netns).then(|| id.clone())
        };
        let guests: Vec<EndpointId> = self.endpoints().all().iter().filter_map(shares).collect();
        for guest in guests {
            self.remove_if_ended(&guest).await?;
        }
        if e.owns_netns && !self.endpoints().all().values().any(|o| o.netns == e.netns) {
            self.remove_namespace(e.netns).await;
        }
        Ok(true)
    }

    /// Frees the id of an endpoint whose process has ended, for its successor.
    async fn remove_if_ended(&self, id: &EndpointId) -> Result<(), ApiError> {
        let ended = |e: &Endpoint| e.primary.is_none() && e.process.as_ref().is_some_and(EndpointProcess::has_ended);
        let due = self.endpoints().get(id).is_some_and(ended);
        if due { self.remove_endpoint(id).await } else { Ok(()) }
    }

    pub(crate) async fn remove_endpoint(&self, id: &EndpointId) -> Result<(), ApiError> {
        let removed = self
            .endpoints()
            .remove(id)
            .map_err(|e| ApiError::internal("the endpoints on disk", e))?;
        if removed.is_empty() {
            return Ok(());
        }
        self.endpoints.notify_changed();
        self.datapath.hurry();
        let mut status = self.reconcile_changes();
        let gone = status.wait_for(|s| {
            removed
                .keys()
                .all(|id| !s.attached.contains_key(id) && !s.endpoints.contains_key(id))
        });
        if tokio::time::timeout(KERNEL_TIMEOUT, gone).await.is_err() {
            // The next pass may see a successor in its place.
            self.datapath.resync();
        }
        Ok(())
    }

    async fn remove_namespace(&self, path: PathBuf) {
        // Close the DNS sockets first: they would keep the namespace alive.
        self.names.sync_namespaces(&self.endpoints, &self.datapath).await;
        let done = tokio::task::spawn_blocking(move || netns::remove(&path)).await;
        if let Ok(removed) = done {
            netd_config::failures::note("remove the namespace of an endpoint", "", &removed);
        }
    }
}
