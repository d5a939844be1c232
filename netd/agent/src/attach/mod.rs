//! Attaches and detaches endpoints of this node.
//!
//! An *endpoint* connects a network namespace to one overlay network. A request that names several networks
//! creates a *group*: a primary endpoint with the request's id, and a secondary one for each further network.
//! An *attachment* is an endpoint for which a container runtime chose the interface, names and ports.
//!
//! Attaching validates the request (`request`), allocates addresses (`address`), saves the endpoints, and
//! waits until the reconciler has programmed the kernel. The *attach lock* serialises attaching and
//! detaching. `reaper` and `orphans` clean up after clients that have gone.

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
    time::{Duration, Instant},
};

use cluster::addresses::Want;
use kernel::netns::{self, Netns};
use model::{
    ApiError, Code, EndpointId, Name,
    api::{AttachmentCreate, EndpointCreate, EndpointView, Reservation},
    problem::{Cause, Explain},
    reasons::ErrorReason,
    row::EndpointExtras,
};

use crate::{
    Agent,
    datapath::Reconciled,
    endpoints::{Endpoint, EndpointProcess, TaskOrigin},
};
use address::{Addresses, ChosenAddress};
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
/// How many interface names, from `eth0` upwards, are tried in a namespace.
const MAX_INTERFACES: usize = 1_000;

/// A validated request whose addresses and namespace are ready.
struct PreparedGroup<'a> {
    id: &'a EndpointId,
    req: &'a EndpointCreate,
    attachment: Option<&'a AttachmentCreate>,
    /// The endpoints to create, the primary one first.
    wanted: &'a [RequestedEndpoint],
    /// One for each of `wanted`.
    addresses: Vec<ChosenAddress>,
    netns: PreparedNamespace,
    runner: Option<Name>,
    process: Option<EndpointProcess>,
}

/// The namespace that a request attaches.
struct PreparedNamespace {
    path: PathBuf,
    /// Whether netd owns it, and so deletes it on detach.
    is_owned: bool,
    /// Whether it was created for this request.
    is_new: bool,
}

impl Agent {
    /// Reserves `address`, or any free address, for an endpoint that a later request creates.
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

    /// Creates the group `id`, or refreshes it if the request is a repetition. `attachment` holds a container
    /// runtime's choices, if one asks.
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

        let mut attach_guard = self.endpoints.lock_attach().await;
        let wanted = request::validate(&self.intent(), self.me, &id, &req)?;
        let process = request::identify_process(&req)?;
        if let Some(ended) = self.remove_if_ended(&id).await? {
            self.endpoint_addresses().pass_on(&ended, req.address)?;
        }

        let task = req.service.as_ref().zip(req.slot);
        let mut address_want = task.map_or(Want::Any, |(service, slot)| Want::Task(service.clone(), slot));
        if let Some(attachment) = attachment {
            if let Some(offset) = attachments::fixed_offset(&self.intent(), attachment)? {
                address_want = Want::At(offset);
            }
            self.remove_stale_attachments(&id, attachment).await?;
        }

        let allocator = self.endpoint_addresses();
        if self.endpoints().get(&id).is_none() {
            // An explicit address is for the primary endpoint, which comes first.
            let unaddressed = wanted.iter().skip(usize::from(req.address.is_some()));
            let wants: Vec<_> = unaddressed.map(|part| (part.vni, address_want.clone())).collect();
            attach_guard = allocator.obtain(attach_guard, &wants).await?;
        }
        let _attach_guard = attach_guard;

        // `obtain` may have released the lock, so look the endpoint up again.
        let group = self.endpoints().group(&id);
        if let Some(existing) = group.get(&id) {
            request::check_repeated(&id, existing, &group, &req, &wanted, &self.intent())?;
            if let Some(attachment) = attachment {
                attachments::check_repeated(&self.intent(), &id, existing, attachment)?;
            }
            request::check_addresses_kept(&group, &self.intent(), self.me)?;
            self.refresh_existing(&id, &req).await?;
            return self.wait_until_usable(&wanted).await;
        }

        self.check_ids_unused(&wanted)?;
        let mut runner = None;
        if let Some((service, slot)) = task {
            self.check_host_ports(service, slot).await?;
            runner = self.tasks.acting_runner(&EndpointId::task(service, slot));
        }
        let addresses = wanted
            .iter()
            .map(|part| match req.address {
                Some(address) if part.id == id => allocator.claim(&part.network, address),
                _ => allocator.choose(part.vni, &address_want),
            })
            .collect::<Result<Vec<_>, _>>()?;

        let netns = self.open_or_create_namespace(&req, &id).await?;
        if task.is_none() && attachment.is_none() && !req.docker {
            request::check_single_path(&netns.path, self.endpoints().all())?;
        }

        let prepared = PreparedGroup {
            id: &id,
            req: &req,
            attachment,
            wanted: &wanted,
            addresses,
            netns,
            runner,
            process,
        };
        let result = self.create_group(&prepared).await;
        if result.is_err() {
            self.roll_back(prepared).await;
        }
        result
    }

    /// Applies a repeated request: updates the weight, and restores whatever the kernel has lost.
    async fn refresh_existing(&self, id: &EndpointId, req: &EndpointCreate) -> Result<(), ApiError> {
        self.open_or_create_namespace(req, id).await?;
        if let Some(weight) = req.weight {
            self.set_weight(id, weight)?;
        }
        self.datapath.resync();
        Ok(())
    }

    fn check_ids_unused(&self, wanted: &[RequestedEndpoint]) -> Result<(), ApiError> {
        if let Some(part) = wanted.iter().find(|part| self.endpoints().get(&part.id).is_some()) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("endpoint {} exists already", part.id),
                format!("netctl endpoint rm {}", part.id),
            )
            .because("exists")
            .about("endpoint", &part.id));
        }
        Ok(())
    }

    /// Saves the new endpoints, and waits until they are usable. The caller rolls back on failure.
    async fn create_group(&self, prepared: &PreparedGroup<'_>) -> Result<EndpointView, ApiError> {
        let chosen = Vec::from_iter(prepared.wanted.iter().map(|part| match prepared.attachment {
            Some(attachment) => Some(attachment.interface.clone()),
            None => request::chosen_interface(&self.intent(), prepared.req, &part.network),
        }));
        let prefix = if prepared.req.docker { "netd" } else { "eth" };
        let interfaces = self.free_interface_names(&prepared.netns.path, prefix, &chosen).await?;

        // netd yields to the routes of a container runtime anyway, and its own namespaces begin empty.
        let is_made_by_hand = !prepared.netns.is_owned && !prepared.req.docker && prepared.attachment.is_none();
        let has_own_default_route = is_made_by_hand && has_foreign_default_route(prepared.netns.path.clone()).await?;

        let mut group = BTreeMap::new();
        for ((part, interface), address) in prepared.wanted.iter().zip(interfaces).zip(&prepared.addresses) {
            let mut endpoint = self.build_endpoint(prepared, part, interface, address);
            endpoint.has_own_default_route = has_own_default_route;
            if let Some(attachment) = prepared.attachment {
                self.complete_attachment(&mut endpoint, attachment).await?;
            }
            group.insert(part.id.clone(), endpoint);
        }
        self.endpoints()
            .put(group)
            .map_err(|e| ApiError::internal("cannot save the endpoint to disk", e))?;
        self.endpoints.notify_changed();

        let view = self.wait_until_usable(prepared.wanted).await?;
        self.endpoints()
            .consume_reservation(prepared.id)
            .map_err(|e| ApiError::internal("cannot save the endpoint to disk", e))?;
        Ok(view)
    }

    fn build_endpoint(
        &self,
        prepared: &PreparedGroup<'_>,
        part: &RequestedEndpoint,
        interface: String,
        address: &ChosenAddress,
    ) -> Endpoint {
        let PreparedGroup { id, req, .. } = *prepared;
        Endpoint {
            vni: part.vni,
            network: part.network.clone(),
            netns: prepared.netns.path.clone(),
            owns_netns: prepared.netns.is_owned,
            interface,
            offset: address.offset,
            chosen_at: address.revision,
            service: req.service.clone(),
            slot: req.slot,
            primary: (part.id != *id).then(|| id.clone()),
            extras: EndpointExtras {
                weight: req.weight.unwrap_or_default(),
                healthy: req.healthy,
                ephemeral: req.ephemeral,
                ..EndpointExtras::default()
            },
            runner: prepared.runner.clone(),
            process: prepared.process.clone(),
            docker: req.docker,
            dns: request::dns_servers(&self.intent(), req).unwrap_or_default(),
            ended: false,
            draining: false,
            cancelled_drains: 0,
            drained_as_last: false,
            attachment: None,
            healthy: None,
            running: self.tasks.is_running(id),
            origin: TaskOrigin::now(&self.intent(), req.service.as_ref(), req.slot),
            listening: Default::default(),
            ipv4_only: false,
            listeners_by_family: Default::default(),
            closed_listeners: Default::default(),
            bound_only: Default::default(),
            awaits_ack: false,
            served: false,
            was_ready: false,
            loopback: Default::default(),
            names: Default::default(),
            follows_swarm: request::follows_swarm(&self.intent(), req),
            has_own_default_route: false,
            impairment: Default::default(),
            attached: false,
            problem: None,
        }
    }

    /// Removes what a failed attach has created.
    async fn roll_back(&self, prepared: PreparedGroup<'_>) {
        if let Err(error) = self.remove_endpoint(prepared.id).await {
            tracing::warn!(endpoint = %prepared.id, "undoing an attach: {}", error.message);
        }
        // An older namespace may hold a running task. A new one is still in use if its endpoint could not be removed.
        if prepared.netns.is_new && !self.is_namespace_in_use(&prepared.netns.path) {
            self.remove_namespace(prepared.netns.path).await;
        }
    }

    /// Returns the requested namespace or creates one.
    async fn open_or_create_namespace(
        &self,
        req: &EndpointCreate,
        id: &EndpointId,
    ) -> Result<PreparedNamespace, ApiError> {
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
            netd_support::sync::spawn_blocking(move || match Netns::open(&path) {
                Err(e) if owns_netns && e.is_absent() => (netns::create(&path), true),
                opened => (opened, false),
            })
        };
        let (opened, is_new) = opened.await.map_err(|e| ApiError::internal("the namespace", e))?;

        let host = Netns::current().map_err(|e| ApiError::internal("the host's namespace", e.explain()))?;
        match opened {
            Ok(ns) if ns.id() == host.id() => Err(ApiError::new(
                Code::Invalid,
                format!("{} is the host's own namespace", path.display()),
                "ip netns add NAME",
            )),
            // An ephemeral endpoint always names a process, so netd never owns its namespace.
            Ok(ns) if req.ephemeral => Ok(PreparedNamespace {
                path: self.task_namespace_path(&ns).unwrap_or(path),
                is_owned: false,
                is_new,
            }),
            Ok(_) => Ok(PreparedNamespace {
                path,
                is_owned: owns_netns,
                is_new,
            }),
            Err(e) if e.is_absent() => Err(e.explain().into_error(Code::NotFound)),
            Err(e) => Err(ApiError::internal("the namespace", e.explain())),
        }
    }

    /// Returns the path under which a task uses `ns`, if one does.
    ///
    /// The reconciler tells namespaces apart by their paths, so an endpoint that joins a task must use the task's.
    fn task_namespace_path(&self, ns: &Netns) -> Option<PathBuf> {
        let paths: Vec<PathBuf> = self
            .endpoints()
            .all()
            .values()
            .filter(|endpoint| endpoint.slot.is_some() && endpoint.primary.is_none())
            .map(|endpoint| endpoint.netns.clone())
            .collect();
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

        let netns_path = path.to_owned();
        let mut taken = netd_support::sync::spawn_blocking(move || list_interfaces(&netns_path))
            .await
            .map_err(|e| ApiError::internal("the namespace", e))?
            .map_err(|e| ApiError::internal("the namespace's devices", e.explain()))?;
        let table = self.endpoints();
        taken.extend(
            table
                .all()
                .values()
                .filter(|endpoint| endpoint.netns == path)
                .map(|endpoint| endpoint.interface.clone()),
        );
        taken.extend(chosen.iter().flatten().cloned());

        let mut free = (0..MAX_INTERFACES)
            .map(|i| format!("{prefix}{i}"))
            .filter(|name| !taken.contains(name));
        let names: Option<Vec<String>> = chosen.iter().map(|name| name.clone().or_else(|| free.next())).collect();
        names.ok_or_else(|| {
            ApiError::new(
                Code::Conflict,
                format!("the namespace has no free interface name below {prefix}{MAX_INTERFACES}"),
                "another namespace",
            )
        })
    }

    /// Waits until an endpoint is programmed in the kernel.
    async fn wait_until_attached(&self, id: &EndpointId) -> Result<EndpointView, ApiError> {
        let asked = Instant::now();
        self.datapath.hurry();
        let mut status = self.reconcile_changes();
        // A pass lists each endpoint either as attached, or under `endpoints` with its problem. One whose task
        // has deleted its interface is in neither.
        let is_impaired = self
            .endpoints()
            .get(id)
            .is_some_and(|endpoint| endpoint.impairment.fault.is_some());
        // The problem of an earlier pass may be gone: after a reboot, each pass misses the namespace until a repeated
        // request brings it back.
        let has_failed = |pass: &Reconciled| pass.began > Some(asked) && pass.endpoints.contains_key(id);
        let wait = status.wait_for(|pass| is_impaired || pass.attached.contains_key(id) || has_failed(pass));
        let nodes = self.intent().nodes.len() as u32;
        let limit = (KERNEL_TIMEOUT + KERNEL_TIMEOUT_PER_NODE * nodes).min(KERNEL_TIMEOUT_LIMIT);

        let mut reason = "";
        let problem = match tokio::time::timeout(limit, wait).await {
            Ok(Ok(pass)) => {
                if pass.unguarded.contains(id) {
                    reason = ErrorReason::CannotEnforce.as_str();
                }
                pass.endpoints.get(id).map(ToString::to_string)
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
        let endpoint = table
            .get(id)
            .ok_or_else(|| ApiError::internal("the endpoint", "it was removed meanwhile"))?;
        Ok(self.endpoint_view(id, endpoint))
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
        if let Some(view) = first.as_mut().filter(|view| view.problem.is_none()) {
            view.problem = self
                .names
                .namespace_problem(Path::new(&view.netns))
                .map(|problem| problem.to_string());
        }
        first.ok_or_else(|| ApiError::internal("the endpoint", "no network was named"))
    }

    /// Detaches an endpoint and its secondary endpoints. Returns `false` if it did not exist.
    pub async fn detach(&self, id: &EndpointId) -> Result<bool, ApiError> {
        let _attach_guard = self.endpoints.lock_attach().await;
        let Some(endpoint) = self.endpoints.find_primary(id)? else {
            return Ok(false);
        };
        self.remove_endpoint(id).await?;

        // Ephemeral endpoints that joined the task's namespace must not keep it alive once they have ended.
        let guests: Vec<EndpointId> = self
            .endpoints()
            .all()
            .iter()
            .filter(|(_, other)| other.extras.ephemeral && other.netns == endpoint.netns)
            .map(|(id, _)| id.clone())
            .collect();
        for guest in guests {
            self.remove_if_ended(&guest).await?;
        }

        if endpoint.owns_netns && !self.is_namespace_in_use(&endpoint.netns) {
            self.remove_namespace(endpoint.netns).await;
        }
        Ok(true)
    }

    fn is_namespace_in_use(&self, path: &Path) -> bool {
        self.endpoints().all().values().any(|endpoint| endpoint.netns == path)
    }

    /// Removes and returns an endpoint whose process has ended, which frees its id for a successor.
    async fn remove_if_ended(&self, id: &EndpointId) -> Result<Option<Endpoint>, ApiError> {
        let ended = self.endpoints().get(id).cloned().filter(|endpoint| {
            endpoint.primary.is_none() && endpoint.process.as_ref().is_some_and(EndpointProcess::has_ended)
        });
        if ended.is_some() {
            self.remove_endpoint(id).await?;
        }
        Ok(ended)
    }

    /// Removes an endpoint's group from the table, and waits until it has left the kernel.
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
        let gone = status.wait_for(|pass| {
            removed.keys().all(|id| {
                !pass.attached.contains_key(id) && !pass.impaired.contains_key(id) && !pass.endpoints.contains_key(id)
            })
        });
        if tokio::time::timeout(KERNEL_TIMEOUT, gone).await.is_err() {
            // The next pass may find a new endpoint under the same id, and miss the removal.
            self.datapath.resync();
        }
        Ok(())
    }

    /// Deletes a namespace that netd created. A failure is recorded rather than returned.
    async fn remove_namespace(&self, path: PathBuf) {
        // Close the DNS sockets first: they would keep the namespace alive.
        self.names.sync_namespaces(&self.endpoints, &self.datapath).await;
        let done = netd_support::sync::spawn_blocking(move || netns::remove(&path)).await;
        if let Ok(removed) = done {
            let failure = removed.err().map(|e| e.explain().caused_by(Cause::Kernel));
            netd_support::problems::record_failure("remove the namespace of an endpoint", failure);
        }
    }
}

/// Whether the namespace has a default route that netd has not written.
async fn has_foreign_default_route(path: PathBuf) -> Result<bool, ApiError> {
    let routes = netd_support::sync::spawn_blocking(move || {
        let mut rtnl = Netns::open(&path)?.rtnl()?;
        rtnl.routes_of_any_kind().map_err(netns::NetnsError::Rtnl)
    });
    let routes = routes
        .await
        .map_err(|e| ApiError::internal("the namespace", e))?
        .map_err(|e| ApiError::internal("the namespace's routes", e.explain()))?;
    Ok(routes
        .iter()
        .any(|route| route.is_default() && route.protocol != kernel::rtnl::PROTOCOL))
}

/// Lists the names of the interfaces in a namespace. Blocking.
fn list_interfaces(path: &Path) -> Result<Vec<String>, netns::NetnsError> {
    let links = Netns::open(path)?.rtnl()?.links().map_err(netns::NetnsError::Rtnl)?;
    Ok(links.into_iter().map(|link| link.name).collect())
}
