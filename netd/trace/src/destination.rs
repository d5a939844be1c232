//! Resolves the destination of a trace to an address and a port.
//!
//! The user may name an address, a service, a task, a node or any DNS name. The lookup itself becomes the first hop of
//! the trace, so a name that does not resolve gives a failed hop and no error.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use cluster::floating;
use model::{
    ApiError, Code, Name, NodeId, Proto, PublishAddress,
    api::{Hop, HopKind},
    intent::Service,
};
use netd_gossip::facts;
use netd_util::{shell::Word, text::and_more};

use crate::{
    hop::{failed, passed},
    plan::{are_all_internal, vip_owner},
    rules::blame_policy_for_name,
    source::{Source, View, address_of},
    step::{Nodes, Resolved, Step},
    way_out::{blame_gateway_for_name, leaves_through_gateway},
};

/// The result of a lookup.
#[derive(Default)]
pub(crate) struct Destination {
    /// `None` if `hop` failed.
    pub address: Option<IpAddr>,
    /// The node that has the address, if the name tells.
    pub node: Option<NodeId>,
    /// `None` if the request gave an address.
    pub hop: Option<Hop>,
}

/// The destination as the user has named it, and the client from whose position it is resolved.
pub(crate) struct Lookup<'a, N> {
    pub view: View<'a>,
    pub nodes: &'a N,
    pub source: &'a Source,
    pub name: &'a str,
    pub port: Option<u16>,
    pub proto: Proto,
    pub ipv6: bool,
}

impl<N: Nodes> Lookup<'_, N> {
    /// Resolves the name. A service takes precedence over a task or a node, and those over DNS.
    pub(crate) async fn address(&self) -> Result<Destination, ApiError> {
        if let Ok(address) = self.name.parse::<IpAddr>() {
            return Ok(Destination {
                address: Some(address.to_canonical()),
                ..Destination::default()
            });
        }

        if let Some(destination) = self.address_for_proxy() {
            return Ok(destination);
        }

        match self.service() {
            // A task finds a service through the cluster's DNS. Any other client needs a published port.
            Some(_) if self.source.task().is_some() => return self.query_dns().await,
            Some(service) => return self.published_address(service).await,
            None => {}
        }

        match self.view.task_or_host(self.nodes, self.name)? {
            Some(Source::Host(node)) => self.node_address(node, "a node").await,
            Some(Source::Task(node, id)) => {
                // Prefer the task's endpoint on a network that it shares with the client.
                let group = self.view.task_endpoints(node, &id);
                let client_networks = self.view.networks_of(self.source);
                let shared = group
                    .iter()
                    .find(|endpoint| client_networks.contains(&endpoint.row.vni))
                    .or(group.first());
                let what = format!("a task on {}", self.view.hostname(node));
                Ok(self.known_destination(shared.and_then(|endpoint| address_of(endpoint, self.ipv6)), &what))
            }
            _ => self.query_dns().await,
        }
    }

    /// Finds the VIP that the HTTPS proxy dials, if it is the client. The service's name may not resolve in its tasks.
    fn address_for_proxy(&self) -> Option<Destination> {
        let ports = self.view.proxy_ports(self.source, &self.name.parse().ok()?);
        let service = self.service()?;
        let current = ports.iter().find(|port| service.vips.contains_key(&port.network))?;
        let address = (!self.ipv6).then_some(current.address.into());
        Some(self.known_destination(address, "a service with an HTTPS route"))
    }

    /// If `found` is a floating address, sets its node to the current holder and returns a hop that says so. Without
    /// a holder, the hop is a failure and the address is cleared. A translated address is replaced by the holder's own.
    pub(crate) fn resolve_floating(&self, found: &mut Destination) -> Option<Hop> {
        let view = floating::view(self.view.intent, self.view.facts, found.address?)?;
        let node = self.view.hostname(self.view.me);
        let Some(holder) = view.holder else {
            found.address = None;
            let problem = view
                .problem
                .unwrap_or_else(|| format!("no node holds the address {}", view.address).into());
            let hint = problem.hint();
            return Some(failed(HopKind::Name, &node, "no_holder", problem.message, hint));
        };

        found.node = Some(holder.id);
        let mut detail = format!(
            "{} is an address of the cluster, held by {}",
            view.address, holder.hostname
        );
        if let Some(mover) = &view.moved_by {
            detail += &format!(" and moved by the job {}", mover.job);
            // No packet on the holder has a translated address.
            if let Some(own) = mover.holder_address.filter(|_| mover.translated) {
                detail += &format!("; the provider translates it to {own}, which this trace follows");
                found.address = Some(own);
            }
        }
        Some(passed(HopKind::Name, &node, detail))
    }

    /// Lists the ports on which the tasks behind `address` listen, or else the named service's published ports.
    ///
    /// A range contributes only its ends, which is enough to show that there are several ports.
    fn offered_ports(&self, address: IpAddr) -> BTreeSet<u16> {
        let vip_service = vip_owner(self.view.intent, address);
        let tasks = self.view.endpoints().filter(|endpoint| match vip_service {
            Some((name, _)) => endpoint.row.service.as_ref() == Some(name),
            None => address_of(endpoint, address.is_ipv6()) == Some(address),
        });
        let listening = tasks
            .flat_map(|endpoint| &endpoint.row.listening)
            .filter(|(proto, _)| *proto == self.proto);
        let mut ports: BTreeSet<u16> = listening.map(|(_, port)| *port).collect();

        if ports.is_empty() {
            let published = self.service().map(Service::published).unwrap_or_default();
            ports.extend(
                published
                    .places()
                    .filter(|place| place.proto == self.proto)
                    .flat_map(|place| [place.first, place.last]),
            );
        }
        ports
    }

    /// Returns the requested port, or the only one that the destination offers.
    pub(crate) fn port(&self, address: IpAddr) -> Result<u16, ApiError> {
        if let Some(port) = self.port {
            return Ok(port);
        }

        let ports = self.offered_ports(address);
        let Lookup { name, proto, .. } = *self;
        let message = match Vec::from_iter(&ports)[..] {
            [port] => return Ok(*port),
            [] => format!("netd knows no {proto} port of {name}"),
            ref several => format!("{name} has several {proto} ports: {several:?}"),
        };
        let host = if name.contains(':') {
            format!("[{name}]")
        } else {
            name.to_owned()
        };
        let hint = format!("name a port, such as {host}:{}/{proto}", ports.first().unwrap_or(&80));
        Err(ApiError::new(Code::Invalid, message, hint))
    }

    fn service(&self) -> Option<&Service> {
        self.view.intent.services.get(&self.name.parse::<Name>().ok()?)
    }

    fn client_node(&self) -> NodeId {
        self.source.node().unwrap_or(self.view.me)
    }

    /// Finds an address at which the service is published, which is what its name means outside of tasks.
    async fn published_address(&self, service: &Service) -> Result<Destination, ApiError> {
        let port = service
            .published()
            .places()
            .find(|place| place.has(self.proto, self.port.unwrap_or(place.first)));
        let name = self.name;
        let node = self.view.hostname(self.client_node());

        if port.is_none()
            && let Some(vip) = self.vip_behind_gateway(service)
        {
            return Ok(self.known_destination(Some(vip), "a service on a network with a gateway"));
        }

        match port.map(|place| place.on) {
            Some(PublishAddress::Address(address)) => Ok(self.known_destination(Some(address), "published")),
            Some(_) => {
                self.node_address(self.client_node(), &format!("published on {node}"))
                    .await
            }
            None => {
                let port = self
                    .port
                    .map_or(format!("for {}", self.proto), |port| format!("{port}/{}", self.proto));
                let detail = format!("{name} publishes no port {port}");
                let hop = failed(HopKind::Port, &node, "not_published", detail, "netctl service ls");
                Ok(Destination {
                    hop: Some(hop),
                    ..Destination::default()
                })
            }
        }
    }

    /// Finds a VIP of the service that a real client may reach through a gateway.
    fn vip_behind_gateway(&self, service: &Service) -> Option<IpAddr> {
        if !matches!(self.source, Source::Client(_)) {
            return None;
        }

        let gateways = self.view.intent.services.values().filter(|other| other.spec.gateway);
        let vip = gateways
            .flat_map(|gateway| gateway.networks())
            .find_map(|network| service.vips.get(network))?;
        if self.ipv6 {
            vip.v6.map(IpAddr::V6)
        } else {
            Some(vip.v4.into())
        }
    }

    /// Finds a node's address of the wanted family. Asks the node if the one that it gossips from does not fit.
    async fn node_address(&self, node: NodeId, what: &str) -> Result<Destination, ApiError> {
        let has_wanted_family = |address: &IpAddr| address.is_ipv6() == self.ipv6;
        let known = facts::node_row(self.view.facts, node).map(|row| row.gossip.ip());
        let mut address = known.filter(has_wanted_family);
        if address.is_none() {
            let all: Vec<IpAddr> = self.nodes.ask(node, Step::Addresses {}).await?;
            // A node with IPv6 alone can be traced without asking for IPv6.
            address = all
                .into_iter()
                .find(has_wanted_family)
                .or(known.filter(IpAddr::is_ipv6));
        }
        Ok(Destination {
            node: Some(node),
            ..self.known_destination(address, what)
        })
    }

    /// Builds the result for a name that netd knows without DNS. `what` describes it, such as "a node".
    fn known_destination(&self, address: Option<IpAddr>, what: &str) -> Destination {
        let name = self.name;
        let node = self.view.hostname(self.view.me);
        let hop = match address {
            Some(address) => passed(HopKind::Name, &node, format!("{name} is {what}, at {address}")),
            None => {
                let detail = format!(
                    "{name} is {what}, without an IPv{} address",
                    if self.ipv6 { 6 } else { 4 }
                );
                failed(
                    HopKind::Name,
                    &node,
                    "no_record",
                    detail,
                    "use the other address family",
                )
            }
        };
        Destination {
            address,
            node: None,
            hop: Some(hop),
        }
    }

    /// Resolves the name with a real DNS query from the client's namespace.
    async fn query_dns(&self) -> Result<Destination, ApiError> {
        let name = self.name;
        let task = self.source.task();
        let node = self.view.hostname(self.client_node());
        let resolver = task
            .as_ref()
            .map_or("the host's resolver".to_owned(), |id| format!("DNS query in {id}"));
        let step = Step::Resolve {
            task,
            name: name.to_owned(),
            ipv6: self.ipv6,
        };

        let kind = if self.ipv6 { "AAAA" } else { "A" };
        let mut address = None;
        let mut hop = match self.nodes.ask(self.client_node(), step).await? {
            Resolved::Failed(why) => self.explain_failed_query(&node, why).await,
            Resolved::Records(records) => match records.split_first() {
                None => self.explain_missing_record(&node, kind),
                Some((first, rest)) => {
                    address = Some(*first);
                    let records = and_more(first, rest.len());
                    passed(HopKind::Name, &node, format!("{name} has the {kind} record {records}"))
                }
            },
        };
        hop.evidence.push(resolver);
        Ok(Destination {
            address,
            node: None,
            hop: Some(hop),
        })
    }

    /// Returns the failed hop of a lookup that has ended with the error `why`.
    async fn explain_failed_query(&self, node: &str, why: String) -> Hop {
        // netd answers for a service itself.
        if self.service().is_none()
            && let Some(hop) = blame_gateway_for_name(self.view, self.source, self.name)
        {
            return hop;
        }
        failed(HopKind::Name, node, "resolver_failed", why, self.resolver_hint().await)
    }

    /// Returns the failed hop of a lookup that has found no record of the type `kind`.
    fn explain_missing_record(&self, node: &str, kind: &str) -> Hop {
        let why = self.why_no_record();
        if why.is_empty()
            && self.service().is_none()
            && let Some(hop) = blame_policy_for_name(self.view, self.source, self.name)
        {
            return hop;
        }

        let detail = format!("{} has no {kind} record{why}", self.name);
        failed(HopKind::Name, node, "no_record", detail, "netctl service ls")
    }

    /// Says how to examine the client's resolvers. The doctor checks only those of the hosts.
    async fn resolver_hint(&self) -> String {
        let Source::Task(node, task) = self.source else {
            return "netctl doctor".to_owned();
        };
        let step = Step::OwnResolvers { task: task.clone() };
        let servers: Vec<IpAddr> = self.nodes.ask(*node, step).await.unwrap_or_default();

        // netd answers for a service itself.
        match servers.first().filter(|_| self.service().is_none()) {
            None => "netctl doctor".to_owned(),
            Some(&server) if ensure_traceable(server, self.source).is_ok() => {
                format!("netctl trace {task} {}/udp", Word(SocketAddr::new(server, 53)))
            }
            Some(server) => format!("check the server at {server}, which the --dns of {task} names"),
        }
    }

    /// Returns the end of a message that says why a name has no record. Empty if the cause is unknown.
    fn why_no_record(&self) -> &'static str {
        let client_networks = self.view.networks_of(self.source);
        let Some(service) = self.service() else {
            let is_shut_in =
                are_all_internal(self.view.intent, &client_networks) && !leaves_through_gateway(self.view, self.source);
            return if is_shut_in {
                ": the client is only on internal networks, where no outside name resolves"
            } else {
                ""
            };
        };

        let networks = service
            .networks()
            .filter_map(|name| self.view.intent.networks.get(name));
        let shared: Vec<_> = networks
            .filter(|network| client_networks.contains(&network.vni))
            .collect();

        if shared.is_empty() {
            ": the service shares no network with the client"
        } else if self.ipv6 && shared.iter().all(|network| network.subnet6.is_none()) {
            ": the network has no IPv6"
        } else if service.vips.is_empty() {
            ": no task of the service is ready"
        } else {
            ""
        }
    }
}

/// Refuses the clouds' other metadata addresses, which are closed like link-local ones.
pub(crate) fn refuse_closed_metadata(intent: &model::Intent, address: IpAddr) -> Result<(), ApiError> {
    if !model::link_local::closed_metadata(intent).contains(&address) {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Invalid,
        format!(
            "cannot trace {address}: netd sends no probe to a cloud's metadata address, and a \
             task reaches one only with --allow-link-local"
        ),
        "name another destination",
    ))
}

/// Refuses addresses that name no single host, and link-local ones, which include the clouds' metadata service.
pub(crate) fn ensure_traceable(address: IpAddr, source: &Source) -> Result<(), ApiError> {
    let address = address.to_canonical();
    let is_link_scoped = match address {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let why = match source {
        Source::Task(..) if matches!(address, IpAddr::V4(ip) if ip.is_link_local()) => {
            "netd sends no probe to a link-local address, and a task reaches one only with --allow-link-local"
        }
        _ if is_link_scoped || address.is_multicast() || address.is_unspecified() => {
            "it is no routable address of one host"
        }
        Source::Host(_) => return Ok(()),
        _ if address.is_loopback() => "the probe would not leave its client",
        Source::Client(client) if client.is_ipv6() != address.is_ipv6() => "the client has another address family",
        _ => return Ok(()),
    };
    Err(ApiError::new(
        Code::Invalid,
        format!("cannot trace to {address}: {why}"),
        "name a service, a task or a node",
    ))
}
