//! Creates and shows attachments: endpoints with a chosen interface, names and port mappings.

use std::{net::IpAddr, path::Path};

use cluster::{addresses::AddressSpace, rows::names::NameCheck};
use kernel::netns::Netns;
use model::{
    ApiError, Code, EndpointId, Intent,
    api::{AttachmentCreate, AttachmentView, EndpointCreate, InterfaceAddress},
};

use super::{port_mappings, request::find_network};
use crate::{
    Agent, confinement,
    endpoints::{
        Endpoint,
        attachment::{Attachment, NamespaceIdentity},
        not_found,
    },
    host::has_ipv6,
    port_register::PortRegister,
};

/// In bytes.
const MAX_OWNER: usize = 255;

impl Agent {
    /// Idempotent, and all-or-nothing. It replaces an attachment of this id in another namespace.
    pub async fn create_attachment(&self, id: EndpointId, req: AttachmentCreate) -> Result<AttachmentView, ApiError> {
        if req.owner.len() > MAX_OWNER {
            let message = format!("the owner of endpoint {id} has more than {MAX_OWNER} bytes");
            return Err(ApiError::new(Code::Invalid, message, "a shorter name"));
        }
        port_mappings::validate(&req.ports)?;
        let pid = process_in(&req.netns);
        let endpoint = EndpointCreate {
            network: req.network.clone(),
            netns: pid.is_none().then(|| req.netns.clone()),
            pid,
            ephemeral: pid.is_some(),
            service: req.service.clone(),
            slot: None,
            further: Vec::new(),
            weight: None,
            healthy: None,
            address: None,
            docker: false,
        };
        self.attach_with(id.clone(), endpoint, Some(&req)).await?;
        self.rows().publish_now(&id);
        self.announce(&id).await;
        self.attachment(&id)
    }

    /// Makes a new endpoint the requested attachment. The caller holds the attach lock.
    pub(super) async fn complete_attachment(&self, e: &mut Endpoint, req: &AttachmentCreate) -> Result<(), ApiError> {
        let intent = self.intent();
        confinement::check_aliases(&intent, &NameCheck::default(), self.me, e, &req.aliases)?;
        e.extras.aliases = req.aliases.clone();
        let is_twin = |other: &Endpoint| other.netns == e.netns && other.vni == e.vni;
        if let Some((id, _)) = self.endpoints().all().iter().find(|(_, other)| is_twin(other)) {
            let message = format!(
                "{} is on network {} already, as the endpoint {id}",
                req.netns, e.network
            );
            return Err(ApiError::new(Code::Conflict, message, format!("netctl endpoint rm {id}")).because("exists"));
        }
        let register = (!req.ports.is_empty()).then(|| PortRegister::for_mapping(&intent, self.me));
        let ports = port_mappings::allocate(&self.endpoints(), &e.netns, &req.ports)?;
        let (owner, req) = (req.owner.clone(), req.clone());
        let checked = tokio::task::spawn_blocking(move || {
            register.map_or(Ok(()), |register| port_mappings::check_free(&register, &req.ports))?;
            identify_namespace(&req)
        });
        let namespace = checked.await.map_err(unreadable)??;
        e.attachment = Some(Box::new(Attachment {
            owner,
            namespace,
            ports,
        }));
        Ok(())
    }

    pub fn attachments(&self) -> Vec<AttachmentView> {
        self.endpoints()
            .all()
            .iter()
            .filter_map(|(id, e)| self.attachment_view(id, e))
            .collect()
    }

    /// One attachment. Its `problem` also covers what its namespace lacks at this moment.
    pub async fn check_attachment(&self, id: &EndpointId) -> Result<AttachmentView, ApiError> {
        let mut view = self.attachment(id)?;
        let checked = tokio::task::spawn_blocking(move || {
            view.endpoint.problem = view
                .endpoint
                .problem
                .take()
                .or_else(|| check_interface(&view).err().map(|e| e.to_string()));
            view
        });
        let view = checked.await.map_err(unreadable)?;
        if view.endpoint.problem.is_some() {
            self.datapath.resync();
        }
        Ok(view)
    }

    fn attachment(&self, id: &EndpointId) -> Result<AttachmentView, ApiError> {
        self.endpoints()
            .get(id)
            .and_then(|e| self.attachment_view(id, e))
            .ok_or_else(|| not_found(id))
    }

    fn attachment_view(&self, id: &EndpointId, e: &Endpoint) -> Option<AttachmentView> {
        let attachment = e.attachment.as_ref()?;
        let (intent, endpoint) = (self.intent(), self.endpoint_view(id, e));
        let both = [
            endpoint.v4.map(IpAddr::V4),
            endpoint.v6.filter(|_| has_ipv6()).map(IpAddr::V6),
        ];
        let describe = |address: IpAddr| {
            Some(InterfaceAddress {
                address: intent.network_by_vni(e.vni)?.1.with_prefix(address),
                gateway: overlay::names::gateway(address),
            })
        };
        Some(AttachmentView {
            endpoint,
            owner: attachment.owner.clone(),
            addresses: both.into_iter().flatten().filter_map(describe).collect(),
            ports: attachment.ports.values().copied().collect(),
        })
    }
}

/// The offset of the fixed address, if the request has one.
pub(super) fn fixed_offset(intent: &Intent, req: &AttachmentCreate) -> Result<Option<u32>, ApiError> {
    let Some((first, others)) = req.addresses.split_first() else {
        return Ok(None);
    };
    let space = AddressSpace::new(intent, &req.network, find_network(intent, &req.network)?);
    let offset = space.fixed_offset(*first)?;
    for other in others {
        if space.fixed_offset(*other)? != offset {
            let message = format!("{first} and {other} are not an IPv4 and an IPv6 address with the same host number");
            return Err(ApiError::new(
                Code::Invalid,
                message,
                "give one of them, and the other follows",
            ));
        }
    }
    Ok(Some(offset))
}

/// Accepts a request for the existing endpoint `e` if it asks for the same.
pub(super) fn check_repeated(
    intent: &Intent,
    id: &EndpointId,
    e: &Endpoint,
    req: &AttachmentCreate,
) -> Result<(), ApiError> {
    let same = e
        .attachment
        .as_ref()
        .is_some_and(|a| a.owner == req.owner && a.ports.values().eq(&req.ports))
        && e.interface == req.interface
        && e.extras.aliases == req.aliases
        && fixed_offset(intent, req)?.is_none_or(|offset| offset == e.offset);
    if same {
        return Ok(());
    }
    let message = format!("endpoint {id} exists already, with another interface, address, name or port");
    Err(
        ApiError::new(Code::Conflict, message, format!("netctl endpoint rm {id}"))
            .because("exists")
            .about("endpoint", id),
    )
}

fn process_in(netns: &str) -> Option<u32> {
    netns.strip_prefix("/proc/")?.strip_suffix("/ns/net")?.parse().ok()
}

/// Refuses a namespace that has the interface already.
fn identify_namespace(req: &AttachmentCreate) -> Result<NamespaceIdentity, ApiError> {
    let netns = Netns::open(Path::new(&req.netns)).map_err(unreadable)?;
    let links = netns.rtnl().map_err(unreadable)?.links().map_err(unreadable)?;
    if links.iter().any(|link| link.name == req.interface) {
        let message = format!("{} has an interface {} already", req.netns, req.interface);
        return Err(ApiError::new(Code::Conflict, message, "another name for the interface").because("exists"));
    }
    NamespaceIdentity::of(&netns).map_err(unreadable)
}

fn check_interface(view: &AttachmentView) -> Result<(), Box<dyn std::error::Error>> {
    let name = &view.endpoint.interface;
    let mut rtnl = Netns::open(Path::new(&view.endpoint.netns))?.rtnl()?;
    let link = rtnl
        .link(name)?
        .filter(|link| link.up)
        .ok_or_else(|| format!("its interface {name} is missing or down"))?;
    let (addresses, routes) = (rtnl.addresses()?, rtnl.routes()?);
    for InterfaceAddress { address, .. } in &view.addresses {
        if !addresses
            .iter()
            .any(|held| (held.index, held.net) == (link.index, *address))
        {
            return Err(format!("its interface {name} lacks the address {address}").into());
        }
        if !routes
            .iter()
            .any(|route| (route.index, route.to) == (link.index, address.trunc()))
        {
            return Err(format!("its interface {name} lacks the route to {}", address.trunc()).into());
        }
    }
    Ok(())
}

fn unreadable(why: impl std::fmt::Display) -> ApiError {
    ApiError::internal("the namespace", why)
}
