//! Creates and shows attachments: endpoints with a chosen interface, names and port mappings.
//!
//! An *endpoint* connects a network namespace to an overlay network. Container runtimes create attachments
//! through netd-cni. They take the same path as other endpoints, and this module adds the extra checks.

use std::{net::IpAddr, path::Path};

use cluster::{addresses::AddressSpace, endpoint_names::NameCheck};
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

const MAX_OWNER_BYTES: usize = 255;

impl Agent {
    /// Creates an attachment, replacing one with the same id in another namespace. Idempotent, and
    /// all-or-nothing.
    pub async fn create_attachment(
        &self,
        id: EndpointId,
        request: AttachmentCreate,
    ) -> Result<AttachmentView, ApiError> {
        if request.owner.len() > MAX_OWNER_BYTES {
            let message = format!("the owner of endpoint {id} has more than {MAX_OWNER_BYTES} bytes");
            return Err(ApiError::new(Code::Invalid, message, "a shorter name"));
        }
        port_mappings::validate(&request.ports)?;

        let pid = pid_from_netns_path(&request.netns);
        let endpoint = EndpointCreate {
            network: request.network.clone(),
            netns: pid.is_none().then(|| request.netns.clone()),
            pid,
            ephemeral: pid.is_some(),
            service: request.service.clone(),
            slot: None,
            further: Vec::new(),
            weight: None,
            healthy: None,
            address: None,
            docker: false,
        };

        self.attach_with(id.clone(), endpoint, Some(&request)).await?;
        self.rows().publish_now(&id);
        self.announce(&id).await;
        self.attachment(&id)
    }

    /// Adds the requested aliases and port mappings to a new endpoint. The caller holds the attach lock.
    pub(super) async fn complete_attachment(
        &self,
        endpoint: &mut Endpoint,
        request: &AttachmentCreate,
    ) -> Result<(), ApiError> {
        let intent = self.intent();
        confinement::check_aliases(&intent, &NameCheck::default(), self.me, endpoint, &request.aliases)?;
        endpoint.extras.aliases = request.aliases.clone();

        let is_duplicate = |other: &Endpoint| other.netns == endpoint.netns && other.vni == endpoint.vni;
        if let Some((id, _)) = self.endpoints().all().iter().find(|(_, other)| is_duplicate(other)) {
            let message = format!(
                "{} is on network {} already, as the endpoint {id}",
                request.netns, endpoint.network
            );
            return Err(ApiError::new(Code::Conflict, message, format!("netctl endpoint rm {id}")).because("exists"));
        }

        let register = if request.ports.is_empty() {
            None
        } else {
            Some(PortRegister::for_mapping(&intent, self.me))
        };
        let ports = port_mappings::allocate(&self.endpoints(), &endpoint.netns, &request.ports)?;
        let owner = request.owner.clone();
        let request = request.clone();
        let checked = netd_support::sync::spawn_blocking(move || {
            if let Some(register) = register {
                port_mappings::check_free(&register, &request.ports)?;
            }
            identify_namespace(&request)
        });
        let namespace = checked.await.map_err(namespace_error)??;

        endpoint.attachment = Some(Box::new(Attachment {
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
            .filter_map(|(id, endpoint)| self.attachment_view(id, endpoint))
            .collect()
    }

    /// Returns an attachment after inspecting its namespace. A missing interface, address or route shows as
    /// its `problem`, and makes the reconciler read the namespace again.
    pub async fn check_attachment(&self, id: &EndpointId) -> Result<AttachmentView, ApiError> {
        let mut view = self.attachment(id)?;
        let checked = netd_support::sync::spawn_blocking(move || {
            if view.endpoint.problem.is_none()
                && let Err(error) = check_interface(&view)
            {
                view.endpoint.problem = Some(kernel::explain(&*error).to_string());
            }
            view
        });
        let view = checked.await.map_err(namespace_error)?;
        if view.endpoint.problem.is_some() {
            self.datapath.resync();
        }
        Ok(view)
    }

    fn attachment(&self, id: &EndpointId) -> Result<AttachmentView, ApiError> {
        self.endpoints()
            .get(id)
            .and_then(|endpoint| self.attachment_view(id, endpoint))
            .ok_or_else(|| not_found(id))
    }

    /// Describes an endpoint for the API. Returns `None` if it is not an attachment.
    fn attachment_view(&self, id: &EndpointId, endpoint: &Endpoint) -> Option<AttachmentView> {
        let attachment = endpoint.attachment.as_ref()?;
        let intent = self.intent();
        let view = self.endpoint_view(id, endpoint);

        let mut ips = Vec::from_iter(view.v4.map(IpAddr::V4));
        if let Some(v6) = view.v6
            && has_ipv6()
        {
            ips.push(IpAddr::V6(v6));
        }
        let addresses = ips.into_iter().filter_map(|ip| {
            let (_, network) = intent.network_by_vni(endpoint.vni)?;
            Some(InterfaceAddress {
                address: network.with_prefix(ip),
                gateway: overlay::names::gateway(ip),
            })
        });

        Some(AttachmentView {
            endpoint: view,
            owner: attachment.owner.clone(),
            addresses: addresses.collect(),
            ports: attachment.ports.values().copied().collect(),
        })
    }
}

/// Returns the position of the requested address in its network, or `None` if any address will do.
pub(super) fn fixed_offset(intent: &Intent, request: &AttachmentCreate) -> Result<Option<u32>, ApiError> {
    let Some((first, others)) = request.addresses.split_first() else {
        return Ok(None);
    };
    let space = AddressSpace::new(intent, &request.network, find_network(intent, &request.network)?);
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

/// Accepts a repeated request if it asks for exactly what `existing` has.
pub(super) fn check_repeated(
    intent: &Intent,
    id: &EndpointId,
    existing: &Endpoint,
    request: &AttachmentCreate,
) -> Result<(), ApiError> {
    let same_owner_and_ports = existing
        .attachment
        .as_ref()
        .is_some_and(|attachment| attachment.owner == request.owner && attachment.ports.values().eq(&request.ports));
    let same_names = existing.interface == request.interface && existing.extras.aliases == request.aliases;
    if same_owner_and_ports
        && same_names
        && fixed_offset(intent, request)?.is_none_or(|offset| offset == existing.offset)
    {
        return Ok(());
    }

    let message = format!("endpoint {id} exists already, with another interface, address, name or port");
    Err(
        ApiError::new(Code::Conflict, message, format!("netctl endpoint rm {id}"))
            .because("exists")
            .about("endpoint", id),
    )
}

fn pid_from_netns_path(netns: &str) -> Option<u32> {
    netns.strip_prefix("/proc/")?.strip_suffix("/ns/net")?.parse().ok()
}

/// Identifies the requested namespace. Fails if the interface's name is taken there. Blocking.
fn identify_namespace(request: &AttachmentCreate) -> Result<NamespaceIdentity, ApiError> {
    let netns = Netns::open(Path::new(&request.netns)).map_err(namespace_error)?;
    let links = netns
        .rtnl()
        .map_err(namespace_error)?
        .links()
        .map_err(namespace_error)?;
    if links.iter().any(|link| link.name == request.interface) {
        let message = format!("{} has an interface {} already", request.netns, request.interface);
        return Err(ApiError::new(Code::Conflict, message, "another name for the interface").because("exists"));
    }
    NamespaceIdentity::of(&netns).map_err(namespace_error)
}

/// Checks that the interface is up, and has its addresses and routes. Blocking.
fn check_interface(view: &AttachmentView) -> Result<(), Box<dyn std::error::Error>> {
    let name = &view.endpoint.interface;
    let mut rtnl = Netns::open(Path::new(&view.endpoint.netns))?.rtnl()?;
    let link = rtnl
        .link(name)?
        .filter(|link| link.up)
        .ok_or_else(|| format!("its interface {name} is missing or down"))?;

    let addresses = rtnl.addresses()?;
    let routes = rtnl.routes()?;
    for InterfaceAddress { address, .. } in &view.addresses {
        if !addresses
            .iter()
            .any(|assigned| assigned.index == link.index && assigned.net == *address)
        {
            return Err(format!("its interface {name} lacks the address {address}").into());
        }
        if !routes
            .iter()
            .any(|route| route.index == link.index && route.to == address.trunc())
        {
            return Err(format!("its interface {name} lacks the route to {}", address.trunc()).into());
        }
    }
    Ok(())
}

fn namespace_error(error: impl std::error::Error + 'static) -> ApiError {
    ApiError::internal("the namespace", kernel::explain(&error))
}
