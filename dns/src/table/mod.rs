//! The table of all cluster names, and the views that limit what a client sees.
//!
//! The node's agent builds the table from the *intent* (the networks and services that the managers store) and from
//! the *rows* by which nodes announce their endpoints. An *endpoint* is a task's interface on one network, and a
//! *VIP* is a service's virtual address. Later changes update only the affected names. [`crate::lookup`] reads it.

mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use ipnet::IpNet;
use model::{EndpointRow, EndpointState, Intent, Map, Name, PublishMode, Vni, intent::Service, spec::EndpointMode};
use serde::{Deserialize, Serialize};

use crate::name_buffer::NameBuffer;
pub(crate) use service::ServiceNames;
use service::{Member, Suspects};

/// The networks that a namespace may see. A short name resolves in the first one that has it. Without any, it sees
/// only names outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct View {
    pub networks: Vec<Vni>,
    /// Whether names outside the cluster are denied too, as they are on an internal network.
    pub is_shut_in: bool,
    /// Whether its queries take the way out of its service. A gateway leads outside from an internal network too.
    pub has_way_out: bool,
}

/// Addresses of a name, each family ascending, without duplicates.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Addresses {
    pub v4: Vec<Ipv4Addr>,
    pub v6: Vec<Ipv6Addr>,
}

impl Addresses {
    pub(crate) fn merge(&mut self, other: &Addresses) {
        self.v4.extend(&other.v4);
        self.v6.extend(&other.v6);
        self.sort_and_dedup();
    }

    fn add(&mut self, v4: Option<Ipv4Addr>, v6: Option<Ipv6Addr>) {
        self.v4.extend(v4);
        self.v6.extend(v6);
    }

    fn sort_and_dedup(&mut self) {
        self.v4.sort_unstable();
        self.v4.dedup();
        self.v6.sort_unstable();
        self.v6.dedup();
    }

    /// Adds an endpoint's addresses to those of an alias. Duplicates stay, so that each endpoint can remove its own.
    fn add_endpoint(&mut self, row: &EndpointRow) {
        self.add(row.v4, advertised_v6(row));
        self.v4.sort_unstable();
        self.v6.sort_unstable();
    }

    fn remove_endpoint(&mut self, row: &EndpointRow) {
        remove_one(&mut self.v4, row.v4.as_ref());
        remove_one(&mut self.v6, advertised_v6(row).as_ref());
    }
}

/// A label in lower case.
pub(crate) type Label = Arc<[u8]>;
/// See [`NameBuffer::alias_key`].
type AliasKey = Arc<[u8]>;

/// Every name of the cluster at one moment. Clones share unchanged parts, and services can be updated singly.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NameTable {
    pub(crate) networks: BTreeMap<Label, Vni>,
    pub(crate) by_vni: BTreeMap<Vni, NetworkNames>,
    pub(crate) services: Map<Label, ServiceNames>,
    /// Names of single endpoints, with dots. An address appears once for each endpoint that claims it.
    pub(crate) aliases: Map<AliasKey, Addresses>,
    /// How many endpoints that are not ready or not reached have each alias.
    unready_aliases: Map<AliasKey, usize>,
    /// The addresses in `aliases` that must not resolve as `ALIAS.NETWORK`. See [`NameTable::set_untrusted`].
    pub(crate) short_only: Map<AliasKey, Addresses>,
    /// The services that have each alias.
    pub(crate) service_aliases: Map<AliasKey, BTreeSet<Label>>,
    /// The names that claim each address, sorted. PTR queries get the first.
    reverse: Map<IpAddr, Vec<Pointer>>,
    /// The suspected endpoints of each service. See [`NameTable::set_suspected`].
    suspected: Map<Label, Suspects>,
    /// All networks, ordered by name.
    pub(crate) host_view: View,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkNames {
    pub(crate) name: Label,
    pub(crate) internal: bool,
    pub(crate) subnets: Vec<IpNet>,
}

/// The reverse name of an address. VIPs sort first, so an endpoint that claims a VIP's address cannot take over its
/// name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pointer {
    pub(crate) form: Form,
    pub(crate) vni: Vni,
    /// The service's name, or with [`Form::Alias`] the alias.
    pub(crate) service: Label,
}

/// The forms of a name, shown for a service `web`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    /// `web`
    Vip,
    /// `tasks.web`
    Tasks,
    /// `<slot>.web`
    Slot(u32),
    /// An endpoint's alias, in place of the service.
    Alias,
}

/// The endpoints that leave and join one service.
#[derive(Default)]
struct EndpointChanges<'a> {
    gone: Vec<&'a EndpointRow>,
    new: Vec<&'a EndpointRow>,
}

fn to_label(name: &Name) -> Label {
    name.as_str().as_bytes().into()
}

fn alias_key(vni: Vni, alias: &str) -> AliasKey {
    (*NameBuffer::alias_key(vni, &[alias.as_bytes()])).into()
}

/// The aliases that resolve to an endpoint. It has none unless it is ready.
fn active_aliases(row: &EndpointRow) -> impl Iterator<Item = &String> {
    let names = match row.state {
        EndpointState::Ready => row.extras.aliases.names(),
        _ => &[],
    };
    names.iter()
}

/// The address in the AAAA records of an endpoint's aliases.
fn advertised_v6(row: &EndpointRow) -> Option<Ipv6Addr> {
    if row.ipv4_only { None } else { row.v6 }
}

/// The reverse names that lead from an endpoint's addresses to its first alias.
fn alias_pointers(row: &EndpointRow) -> impl Iterator<Item = (IpAddr, Pointer)> {
    let addresses = [row.v4.map(IpAddr::V4), row.v6.map(IpAddr::V6)];
    addresses.into_iter().flatten().filter_map(|ip| {
        let alias = active_aliases(row).next()?;
        let pointer = Pointer {
            form: Form::Alias,
            vni: row.vni,
            service: alias.as_bytes().into(),
        };
        Some((ip, pointer))
    })
}

/// Whether a label could be a public top-level domain: those are alphabetic, or internationalised.
pub(crate) fn may_be_top_level_domain(label: &[u8]) -> bool {
    label.iter().all(u8::is_ascii_alphabetic) || label.starts_with(b"xn--")
}

/// Removes the first occurrence of `item`, if there is one.
fn remove_one<T: PartialEq>(all: &mut Vec<T>, item: Option<&T>) {
    if let Some(index) = all.iter().position(|other| Some(other) == item) {
        all.remove(index);
    }
}

impl NameTable {
    /// Builds the table from the intent and the endpoints of live nodes. Endpoints that are not ready get only reverse
    /// names, so that logs can identify them. Skips endpoints of unknown services or networks.
    pub fn new<'a>(intent: &Intent, endpoints: impl IntoIterator<Item = &'a EndpointRow>) -> Self {
        let mut table = NameTable::default();
        for (name, network) in &intent.networks {
            let name = to_label(name);
            table.networks.insert(name.clone(), network.vni);
            table.by_vni.insert(
                network.vni,
                NetworkNames {
                    name,
                    internal: network.internal,
                    subnets: network.subnets().collect(),
                },
            );
            table.host_view.networks.push(network.vni);
        }

        for (name, service) in &intent.services {
            table.add_service(intent, to_label(name), service);
        }

        let endpoints: Vec<&EndpointRow> = endpoints.into_iter().collect();
        endpoints.iter().for_each(|row| table.add_aliases(row));
        table.replace_endpoints([], endpoints);
        table
    }

    /// Keeps queries for an endpoint's aliases in the cluster while they do not resolve to it.
    pub fn reserve_aliases(&mut self, row: &EndpointRow) {
        for alias in row.extras.aliases.names() {
            *self.unready_aliases.or_default(alias_key(row.vni, alias)) += 1;
        }
    }

    /// Undoes [`NameTable::reserve_aliases`] for the same row.
    pub fn release_aliases(&mut self, row: &EndpointRow) {
        for alias in row.extras.aliases.names() {
            let alias = alias_key(row.vni, alias);
            match self.unready_aliases.get_mut(&alias) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.unready_aliases.remove(&alias);
                }
            }
        }
    }

    /// Adds the aliases of an endpoint on a live node.
    pub fn add_aliases(&mut self, row: &EndpointRow) {
        if row.state != EndpointState::Ready {
            self.reserve_aliases(row);
        }
        for key in active_aliases(row).map(|alias| alias_key(row.vni, alias)) {
            self.aliases.or_default(key).add_endpoint(row);
        }
        alias_pointers(row).for_each(|(ip, pointer)| self.add_reverse_name(ip, pointer));
    }

    /// Undoes [`NameTable::add_aliases`] for the same row.
    pub fn remove_aliases(&mut self, row: &EndpointRow) {
        if row.state != EndpointState::Ready {
            self.release_aliases(row);
        }
        for key in active_aliases(row).map(|alias| alias_key(row.vni, alias)) {
            let addresses = self.aliases.or_default(key.clone());
            addresses.remove_endpoint(row);
            if *addresses == Addresses::default() {
                self.aliases.remove(&key);
            }
        }
        alias_pointers(row).for_each(|(ip, pointer)| self.remove_reverse_name(ip, &pointer));
    }

    /// Hides an untrusted endpoint from the form `ALIAS.NETWORK`, if that could be a public name such as `bank.com`.
    ///
    /// Calling it with `false` for the same row undoes that.
    pub fn set_untrusted(&mut self, row: &EndpointRow, is_untrusted: bool) {
        let Some(network) = self.by_vni.get(&row.vni) else {
            return;
        };
        if !may_be_top_level_domain(&network.name) {
            return;
        }

        for key in active_aliases(row).map(|alias| alias_key(row.vni, alias)) {
            let addresses = self.short_only.or_default(key.clone());
            if is_untrusted {
                addresses.add_endpoint(row);
            } else {
                addresses.remove_endpoint(row);
            }
            if *addresses == Addresses::default() {
                self.short_only.remove(&key);
            }
        }
    }

    /// Leaves endpoints whose node may have failed out of the names that list all tasks of a service, unless no other
    /// address of the family would remain. They keep all other names.
    ///
    /// Calling it with `false` for the same rows undoes that.
    pub fn set_suspected<'a>(&mut self, rows: impl IntoIterator<Item = &'a EndpointRow>, is_suspected: bool) {
        let mut services = BTreeSet::new();
        for row in rows {
            let Some(service) = row.service.as_ref().map(to_label) else {
                continue;
            };
            let suspects = self.suspected.or_default(service.clone());
            let key = (row.vni, row.v4, row.v6);
            let count = suspects.or_default(key);
            *count = if is_suspected {
                *count + 1
            } else {
                count.saturating_sub(1)
            };
            if *count == 0 {
                suspects.remove(&key);
            }
            if suspects.is_empty() {
                self.suspected.remove(&service);
            }
            services.insert(service);
        }

        for service in services {
            if let Some(names) = self.services.get_mut(&service) {
                names.rebuild_addresses(self.suspected.get(&service));
            }
        }
    }

    /// Updates the names of some services. The networks must be unchanged since the table was built. `endpoints` must
    /// include all endpoints of these services on live nodes; others are skipped.
    pub fn update_services<'a>(
        &mut self,
        intent: &Intent,
        services: &BTreeSet<Name>,
        endpoints: impl IntoIterator<Item = &'a EndpointRow>,
    ) {
        for name in services {
            let label = to_label(name);
            self.remove_service(&label);
            if let Some(service) = intent.services.get(name) {
                self.add_service(intent, label, service);
            }
        }

        let is_affected = |row: &&EndpointRow| row.service.as_ref().is_some_and(|service| services.contains(service));
        self.replace_endpoints([], endpoints.into_iter().filter(is_affected));
    }

    fn remove_service(&mut self, name: &Label) {
        let Some(names) = self.services.remove(&**name) else {
            return;
        };
        names.starting_rows.iter().for_each(|row| self.remove_aliases(row));
        for key in names.aliases {
            let services = self.service_aliases.or_default(key.clone());
            services.remove(name);
            if services.is_empty() {
                self.service_aliases.remove(&key);
            }
        }

        for ip in names
            .members
            .iter()
            .flat_map(|member| member.addresses())
            .chain(names.vips)
        {
            if let Some(claims) = self.reverse.get_mut(&ip) {
                // An alias belongs to its endpoint, and stays even if it is spelt like the service.
                claims.retain(|pointer| pointer.service != *name || pointer.form == Form::Alias);
                if claims.is_empty() {
                    self.reverse.remove(&ip);
                }
            }
        }
    }

    fn add_service(&mut self, intent: &Intent, name: Label, service: &Service) {
        let published = service.published();
        let mut names = ServiceNames {
            ports: published
                .places()
                .filter(|place| place.mode == PublishMode::Ingress)
                .collect(),
            resolves_to_tasks: service.spec.endpoint_mode == EndpointMode::Dnsrr,
            includes_starting: service.spec.names_before_ready,
            points_to_containers: service.spec.follows_swarm(),
            ..ServiceNames::default()
        };

        for network in BTreeSet::from_iter(service.spec.networks.iter().chain(service.vips.keys())) {
            let Some(vni) = intent.networks.get(network).map(|network| network.vni) else {
                continue;
            };
            let on_network = names.by_network.entry(vni).or_default();
            // In the mode dnsrr, a VIP is for the HTTPS proxy alone.
            let Some(vip) = service.vips.get(network).filter(|_| !names.resolves_to_tasks) else {
                continue;
            };
            on_network.vip.v4 = vec![vip.v4];
            on_network.vip_v6 = vip.v6;

            let pointer = Pointer {
                vni,
                service: name.clone(),
                form: Form::Vip,
            };
            for ip in vip.v6.map(IpAddr::V6).into_iter().chain([vip.v4.into()]) {
                self.add_reverse_name(ip, pointer.clone());
                names.vips.push(ip);
            }
        }

        names.aliases = self.add_service_aliases(intent, &name, service);

        names.rebuild_addresses(self.suspected.get(&name));
        self.services.insert(name, names);
    }

    /// Registers a service's aliases on each of its networks, and returns their keys.
    fn add_service_aliases(&mut self, intent: &Intent, name: &Label, service: &Service) -> Vec<AliasKey> {
        let spec = &service.spec;
        let mut keys = Vec::new();
        for network_name in service.networks() {
            let Some(network) = intent.networks.get(network_name) else {
                continue;
            };
            let plain = spec.aliases.get(network_name).into_iter().flat_map(|all| all.names());
            let literal = spec.literal_aliases.get(network_name).into_iter().flatten();
            for alias in plain.chain(literal) {
                let key = alias_key(network.vni, alias);
                self.service_aliases.or_default(key.clone()).insert(name.clone());
                keys.push(key);
            }
        }
        keys
    }

    /// Takes the rows `gone`, which the table has, out of their services, and adds `new`.
    ///
    /// Rows of unknown services, or on a network that their service lacks, are skipped. The caller updates the
    /// aliases of ready endpoints, with [`Self::add_aliases`] and [`Self::remove_aliases`].
    pub fn replace_endpoints<'a>(
        &mut self,
        gone: impl IntoIterator<Item = &'a EndpointRow>,
        new: impl IntoIterator<Item = &'a EndpointRow>,
    ) {
        let mut by_service: BTreeMap<&Name, EndpointChanges<'_>> = BTreeMap::new();
        for row in gone {
            if let Some(service) = &row.service {
                by_service.entry(service).or_default().gone.push(row);
            }
        }
        for row in new {
            if let Some(service) = &row.service {
                by_service.entry(service).or_default().new.push(row);
            }
        }

        for (service, changes) in by_service {
            let label = to_label(service);
            // Taken out during the update, because the reverse names borrow the same table.
            let Some(mut names) = self.services.get_mut(&*label).map(std::mem::take) else {
                continue;
            };

            for row in changes.gone {
                if names.by_network.contains_key(&row.vni) {
                    self.remove_endpoint(&label, &mut names, row);
                }
            }
            for row in changes.new {
                if names.by_network.contains_key(&row.vni) {
                    self.add_endpoint(&label, &mut names, row);
                }
            }
            names.rebuild_addresses(self.suspected.get(&label));
            self.services.insert(label, names);
        }
    }

    fn add_endpoint(&mut self, name: &Label, names: &mut ServiceNames, row: &EndpointRow) {
        let member = Member::new(row, names.includes_starting);
        names.members.push(member);
        member
            .addresses()
            .for_each(|ip| self.add_reverse_name(ip, member.pointer(name)));
        if let Some(row) = names.starting_row(row) {
            self.add_aliases(&row);
            names.starting_rows.push(row);
        }
    }

    fn remove_endpoint(&mut self, name: &Label, names: &mut ServiceNames, row: &EndpointRow) {
        let member = Member::new(row, names.includes_starting);
        remove_one(&mut names.members, Some(&member));
        member
            .addresses()
            .for_each(|ip| self.remove_reverse_name(ip, &member.pointer(name)));
        if let Some(row) = names.starting_row(row) {
            self.remove_aliases(&row);
            remove_one(&mut names.starting_rows, Some(&row));
        }
    }

    /// Adds a reverse name. Duplicates stay, so that each endpoint that claims the address can remove its own.
    fn add_reverse_name(&mut self, ip: IpAddr, pointer: Pointer) {
        let claims = self.reverse.or_default(ip);
        // Most addresses have one name, so avoid the spare capacity of `push`.
        claims.reserve_exact(1);
        claims.push(pointer);
        claims.sort_unstable();
    }

    fn remove_reverse_name(&mut self, ip: IpAddr, pointer: &Pointer) {
        let claims = self.reverse.or_default(ip);
        remove_one(claims, Some(pointer));
        if claims.is_empty() {
            self.reverse.remove(&ip);
        }
    }

    /// The name for a PTR query: the first that claims `ip`, except that a container's name may replace its slot's.
    pub(crate) fn reverse_name(&self, ip: IpAddr) -> Option<&Pointer> {
        let claims = self.reverse.get(&ip)?;
        let first = claims.first()?;
        let service = self.services.get(&*first.service);
        let is_container =
            matches!(first.form, Form::Slot(_)) && service.is_some_and(|service| service.points_to_containers);
        if is_container && let Some(alias) = claims.iter().find(|pointer| pointer.form == Form::Alias) {
            return Some(alias);
        }
        Some(first)
    }

    /// Whether an endpoint in the view has this alias, but is not ready or not reached.
    pub(crate) fn has_unready_alias(&self, view: &View, alias: &[u8]) -> bool {
        let mut keys = view.networks.iter().map(|vni| NameBuffer::alias_key(*vni, &[alias]));
        keys.any(|key| self.unready_aliases.contains_key(&*key))
    }

    /// Whether an address lies in one of the cluster's networks.
    pub fn is_inside(&self, ip: IpAddr) -> bool {
        self.subnets().any(|subnet| subnet.contains(&ip))
    }

    pub(crate) fn subnets(&self) -> impl Iterator<Item = &IpNet> {
        self.by_vni.values().flat_map(|network| &network.subnets)
    }

    /// Whether external names are forwarded: true unless the view is shut in, or has only internal networks and no
    /// gateway.
    pub(crate) fn forwards(&self, view: &View) -> bool {
        let mut networks = view.networks.iter().filter_map(|vni| self.by_vni.get(vni));
        !view.is_shut_in && (view.has_way_out || view.networks.is_empty() || networks.any(|network| !network.internal))
    }

    /// Whether every network of a view is in the table.
    pub(crate) fn knows(&self, view: &View) -> bool {
        view.networks.iter().all(|vni| self.by_vni.contains_key(vni))
    }

    /// A name qualified with its network, in wire form: `1.web.app.`
    pub(crate) fn qualified_name(&self, vni: Vni, service: &[u8], form: Form) -> Option<NameBuffer> {
        let network = &self.by_vni.get(&vni)?.name;
        Some(encode_name(service, form, Some(network)))
    }
}

/// A name in wire form, with its network or without.
pub(crate) fn encode_name(service: &[u8], form: Form, network: Option<&[u8]>) -> NameBuffer {
    let mut name = NameBuffer::new();
    match form {
        Form::Vip | Form::Alias => {}
        Form::Tasks => name.push_label(b"tasks"),
        Form::Slot(slot) => name.push_number(slot),
    }
    for label in service.split(|byte| *byte == b'.').chain(network) {
        name.push_label(label);
    }
    name.push_label(b"");
    name
}
