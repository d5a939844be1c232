//! Finds the address and the port that a trace leads to.

use std::{collections::BTreeSet, net::IpAddr};

use cluster::{floating, view};
use model::{
    ApiError, Code, Name, NodeId, Proto, PublishAddress,
    api::{Hop, HopKind},
    intent::Service,
};
use netd_util::text::and_more;

use crate::{
    hop::{failed, passed},
    plan::vip_owner,
    source::{Source, View, address_of},
    step::{Nodes, Resolved, Step},
};

#[derive(Default)]
pub(crate) struct Destination {
    /// `None` if `hop` failed.
    pub address: Option<IpAddr>,
    /// The node that has the address, if the name tells.
    pub node: Option<NodeId>,
    /// `None` if the request gave an address.
    pub hop: Option<Hop>,
}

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
    pub(crate) async fn address(&self) -> Result<Destination, ApiError> {
        if let Ok(address) = self.name.parse::<IpAddr>() {
            return Ok(Destination {
                address: Some(address.to_canonical()),
                ..Destination::default()
            });
        }
        match self.service() {
            Some(_) if self.source.task().is_some() => return self.resolve().await,
            Some(service) => return self.published(service).await,
            None => {}
        }
        match self.view.task_or_host(self.nodes, self.name)? {
            Some(Source::Host(node)) => self.node(node, "a node").await,
            Some(Source::Task(node, id)) => {
                let (group, own) = (self.view.group(node, &id), self.view.networks_of(self.source));
                let shared = group.iter().find(|e| own.contains(&e.row.vni)).or(group.first());
                let what = format!("a task on {}", self.view.name(node));
                Ok(self.known(shared.and_then(|e| address_of(e, self.ipv6)), &what))
            }
            _ => self.resolve().await,
        }
    }

    /// Leads to the holder, if `found` is a floating address. Returns the hop that says so.
    pub(crate) fn find_holder(&self, found: &mut Destination) -> Option<Hop> {
        let view = floating::view(self.view.intent, self.view.facts, found.address?)?;
        let node = self.view.name(self.view.me);
        let Some(holder) = view.holder else {
            found.address = None;
            let problem = floating::describe_vacancy(view.address, &view.others);
            return Some(failed(
                HopKind::Name,
                &node,
                "no_holder",
                problem.message,
                &problem.hint,
            ));
        };
        found.node = Some(holder.id);
        let detail = format!(
            "{} is an address of the cluster, held by {}",
            view.address, holder.hostname
        );
        Some(passed(HopKind::Name, &node, detail))
    }

    /// The requested port, or the only one that the destination offers.
    pub(crate) fn port(&self, address: IpAddr) -> Result<u16, ApiError> {
        if let Some(port) = self.port {
            return Ok(port);
        }
        let behind = vip_owner(self.view.intent, address);
        let tasks = self.view.endpoints().filter(|e| match behind {
            Some((name, _)) => e.row.service.as_ref() == Some(name),
            None => address_of(e, address.is_ipv6()) == Some(address),
        });
        let listening = tasks
            .flat_map(|e| &e.row.listening)
            .filter(|(proto, _)| *proto == self.proto);
        let mut ports: BTreeSet<u16> = listening.map(|(_, port)| *port).collect();
        if ports.is_empty() {
            let published = self.service().map(Service::published).unwrap_or_default();
            ports.extend(
                published
                    .places()
                    .filter(|p| p.proto == self.proto)
                    .flat_map(|p| [p.first, p.last]),
            );
        }
        let (name, proto) = (self.name, self.proto);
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

    fn asker(&self) -> NodeId {
        self.source.node().unwrap_or(self.view.me)
    }

    /// Outside of tasks, a service's name stands for its published port.
    async fn published(&self, service: &Service) -> Result<Destination, ApiError> {
        let port = service
            .published()
            .places()
            .find(|p| p.has(self.proto, self.port.unwrap_or(p.first)));
        let (name, node) = (self.name, self.view.name(self.asker()));
        match port.map(|p| p.on) {
            Some(PublishAddress::Address(address)) => Ok(self.known(Some(address), "published")),
            Some(_) => self.node(self.asker(), &format!("published on {node}")).await,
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

    async fn node(&self, node: NodeId, what: &str) -> Result<Destination, ApiError> {
        let fits = |address: &IpAddr| address.is_ipv6() == self.ipv6;
        let known = view::node_row(self.view.facts, node).map(|row| row.gossip.ip());
        let mut address = known.filter(fits);
        if address.is_none() {
            let all: Vec<IpAddr> = self.nodes.ask(node, Step::Addresses {}).await?;
            // A node with IPv6 alone needs no flag.
            address = all.into_iter().find(fits).or(known.filter(IpAddr::is_ipv6));
        }
        Ok(Destination {
            node: Some(node),
            ..self.known(address, what)
        })
    }

    fn known(&self, address: Option<IpAddr>, what: &str) -> Destination {
        let (name, node) = (self.name, self.view.name(self.view.me));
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

    async fn resolve(&self) -> Result<Destination, ApiError> {
        let (name, task, node) = (self.name, self.source.task(), self.view.name(self.asker()));
        let resolver = task
            .as_ref()
            .map_or("the host's resolver".to_owned(), |id| format!("DNS query in {id}"));
        let step = Step::Resolve {
            task,
            name: name.to_owned(),
            ipv6: self.ipv6,
        };
        let kind = if self.ipv6 { "AAAA" } else { "A" };
        let (address, mut hop) = match self.nodes.ask(self.asker(), step).await? {
            Resolved::Failed(why) => (
                None,
                failed(HopKind::Name, &node, "resolver_failed", why, "netctl doctor"),
            ),
            Resolved::Records(records) => match records[..] {
                [] => {
                    let detail = format!("{name} has no {kind} record{}", self.why_no_record());
                    (
                        None,
                        failed(HopKind::Name, &node, "no_record", detail, "netctl service ls"),
                    )
                }
                [first, ref rest @ ..] => {
                    let records = and_more(first, rest.len());
                    (
                        Some(first),
                        passed(HopKind::Name, &node, format!("{name} has the {kind} record {records}")),
                    )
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

    fn why_no_record(&self) -> &'static str {
        let Some(service) = self.service() else { return "" };
        let own = self.view.networks_of(self.source);
        let networks = service
            .networks()
            .filter_map(|name| self.view.intent.networks.get(name));
        let shared: Vec<_> = networks.filter(|n| own.contains(&n.vni)).collect();
        if shared.is_empty() {
            ": the service shares no network with the client"
        } else if self.ipv6 && shared.iter().all(|n| n.subnet6.is_none()) {
            ": the network has no IPv6"
        } else if service.vips.is_empty() {
            ": no task of the service is ready"
        } else {
            ""
        }
    }
}

/// Refuses addresses that name no single host, and link-local ones, which include the clouds' metadata service.
pub(crate) fn check(address: IpAddr, source: &Source) -> Result<(), ApiError> {
    let address = address.to_canonical();
    let special = match address {
        IpAddr::V4(a) => a.is_link_local() || a.is_broadcast(),
        IpAddr::V6(a) => a.is_unicast_link_local(),
    };
    let why = match source {
        _ if special || address.is_multicast() || address.is_unspecified() => "it is no routable address of one host",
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
