//! The table of all cluster names, and the views that limit what a client sees.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use ipnet::IpNet;
use model::{
    EndpointRow, EndpointState, Intent, Map, Name, PortRange, PublishMode, Vni, intent::Service, spec::EndpointMode,
};

use crate::name_buffer::NameBuffer;

/// The networks that a namespace may see. A short name resolves in the first one that has it. Without any, it sees
/// foreign names alone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct View {
    pub networks: Vec<Vni>,
    /// Foreign names do not exist, as on an internal network.
    pub is_shut_in: bool,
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
        self.seal();
    }
    fn add(&mut self, v4: Option<Ipv4Addr>, v6: Option<Ipv6Addr>) {
        self.v4.extend(v4);
        self.v6.extend(v6);
    }
    fn seal(&mut self) {
        self.v4.sort_unstable();
        self.v4.dedup();
        self.v6.sort_unstable();
        self.v6.dedup();
    }
}

/// A label in lower case.
pub(crate) type Label = Arc<[u8]>;
/// See [`NameBuffer::alias_key`].
type AliasKey = Arc<[u8]>;

/// Every name of the cluster at one moment. Clones share unchanged parts, and `follow` updates single services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NameTable {
    pub(crate) networks: BTreeMap<Label, Vni>,
    pub(crate) by_vni: BTreeMap<Vni, NetworkNames>,
    pub(crate) services: Map<Label, ServiceNames>,
    /// Names of single endpoints, with dots. An address appears once for each endpoint that claims it.
    pub(crate) aliases: Map<AliasKey, Addresses>,
    /// The part of `aliases` that lacks the form `ALIAS.NETWORK`.
    pub(crate) short_only: Map<AliasKey, Addresses>,
    /// The services that have each alias.
    pub(crate) service_aliases: Map<AliasKey, BTreeSet<Label>>,
    /// The names that claim each address, sorted. PTR queries get the first.
    reverse: Map<IpAddr, Vec<Pointer>>,
    pub(crate) subnets: Vec<IpNet>,
    /// All networks, ordered by name.
    pub(crate) host_view: View,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkNames {
    pub(crate) name: Label,
    pub(crate) internal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServiceNames {
    pub(crate) on: BTreeMap<Vni, ServiceNetworkNames>,
    /// The ports on its VIPs.
    pub(crate) ports: BTreeSet<PortRange>,
    /// The service has no VIP, so its name resolves to its tasks.
    pub(crate) itself: bool,
    /// Names also resolve to tasks that are not ready.
    pub(crate) early: bool,
    /// The reverse name of a task is its container's name.
    points_to_containers: bool,
    /// The tasks whose aliases count only because of `early`, as if they were ready.
    early_rows: Vec<EndpointRow>,
    /// Sorted. The names of tasks and slots follow from them.
    members: Vec<Member>,
    /// The service's VIPs in `NameTable::reverse`, sorted.
    claims: Vec<IpAddr>,
    /// Its keys in `NameTable::service_aliases`.
    pub(crate) aliases: Vec<AliasKey>,
}

/// An endpoint of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    vni: Vni,
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
    slot: Option<u32>,
    /// Without this, it has only its reverse name.
    is_named: bool,
    /// It listens on no port. So it counts as still starting, and appears in `tasks` only if all others do so too.
    is_quiet: bool,
    /// Its names have no AAAA record, because a client that tried only that address would be refused.
    ipv4_only: bool,
}

impl Member {
    fn new(row: &EndpointRow, early: bool) -> Member {
        Member {
            vni: row.vni,
            v4: row.v4,
            v6: row.v6,
            slot: row.slot,
            is_named: row.state == EndpointState::Ready || (early && row.state == EndpointState::Starting),
            is_quiet: row.listening.is_empty() && !early,
            ipv4_only: row.ipv4_only,
        }
    }

    fn addresses(self) -> impl Iterator<Item = IpAddr> {
        [self.v4.map(IpAddr::V4), self.v6.map(IpAddr::V6)].into_iter().flatten()
    }

    fn pointer(self, service: &Label) -> Pointer {
        Pointer {
            vni: self.vni,
            service: service.clone(),
            form: self.slot.map_or(Form::Tasks, Form::Slot),
        }
    }
}

impl ServiceNames {
    /// The entry of `early_rows` for a row, if it has one.
    fn early_row(&self, row: &EndpointRow) -> Option<EndpointRow> {
        let counts = self.early && row.state == EndpointState::Starting && !row.extras.aliases.names().is_empty();
        let state = EndpointState::Ready;
        counts.then(|| EndpointRow { state, ..row.clone() })
    }

    fn seal(&mut self) {
        self.members.sort();
        for (vni, on) in &mut self.on {
            let named = self.members.iter().filter(|m| m.vni == *vni && m.is_named);
            let all_quiet = named.clone().all(|m| m.is_quiet);
            let mut slots: BTreeMap<u32, Addresses> = BTreeMap::new();
            on.tasks = Addresses::default();
            // The balancer may choose any task for the VIP, so one without IPv6 is enough.
            let serves_ipv6 = !named.clone().any(|m| m.ipv4_only);
            on.vip.v6 = Vec::from_iter(on.vip_v6.filter(|_| serves_ipv6));
            for member in named {
                let v6 = member.v6.filter(|_| !member.ipv4_only);
                if all_quiet || !member.is_quiet {
                    on.tasks.add(member.v4, v6);
                }
                if let Some(slot) = member.slot {
                    slots.entry(slot).or_default().add(member.v4, v6);
                }
            }
            on.tasks.seal();
            slots.values_mut().for_each(Addresses::seal);
            on.slots = Arc::new(slots);
        }
        self.early_rows.sort_unstable_by_key(|row| (row.vni, row.v4, row.v6));
        self.claims.sort_unstable();
        self.claims.dedup();
    }
}

/// A service's names on one network.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServiceNetworkNames {
    /// `web`
    pub(crate) vip: Addresses,
    /// The IPv6 VIP, also while `vip` leaves it out.
    vip_v6: Option<Ipv6Addr>,
    /// `tasks.web`
    pub(crate) tasks: Addresses,
    /// `<slot>.web`
    pub(crate) slots: Arc<BTreeMap<u32, Addresses>>,
}

/// The reverse name of an address. VIPs sort first, so an endpoint that claims a VIP's address cannot take over its
/// name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pointer {
    pub(crate) form: Form,
    pub(crate) vni: Vni,
    pub(crate) service: Label,
}

/// Which of a service's names.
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

fn label(name: &Name) -> Label {
    name.as_str().as_bytes().into()
}

fn alias_key(vni: Vni, alias: &str) -> AliasKey {
    (*NameBuffer::alias_key(vni, &[alias.as_bytes()])).into()
}

/// Only a ready endpoint has aliases.
fn aliases(row: &EndpointRow) -> impl Iterator<Item = &String> {
    let names = row.extras.aliases.names().iter();
    names.filter(|_| row.state == EndpointState::Ready)
}

/// The address in the AAAA records of an endpoint's aliases.
fn named_v6(row: &EndpointRow) -> Option<Ipv6Addr> {
    row.v6.filter(|_| !row.ipv4_only)
}

fn alias_pointers(row: &EndpointRow) -> impl Iterator<Item = (IpAddr, Pointer)> {
    let both = [row.v4.map(IpAddr::V4), row.v6.map(IpAddr::V6)];
    both.into_iter().filter_map(|ip| {
        let (vni, service, form) = (row.vni, aliases(row).next()?.as_bytes().into(), Form::Alias);
        Some((ip?, Pointer { form, vni, service }))
    })
}

fn remove_one<T: PartialEq>(all: &mut Vec<T>, item: Option<&T>) {
    if let Some(at) = all.iter().position(|other| Some(other) == item) {
        all.remove(at);
    }
}

impl NameTable {
    /// Builds the table from the intent and the endpoints of live nodes. Endpoints that are not ready get only reverse
    /// names, so that logs can identify them. Skips endpoints of unknown services or networks.
    pub fn new<'a>(intent: &Intent, endpoints: impl IntoIterator<Item = &'a EndpointRow>) -> Self {
        let mut out = NameTable::default();
        for (name, network) in &intent.networks {
            let name = label(name);
            out.networks.insert(name.clone(), network.vni);
            out.by_vni.insert(
                network.vni,
                NetworkNames {
                    name,
                    internal: network.internal,
                },
            );
            out.host_view.networks.push(network.vni);
            out.subnets.extend(network.subnets());
        }
        for (name, service) in &intent.services {
            out.add_service(intent, label(name), service);
        }
        let endpoints: Vec<&EndpointRow> = endpoints.into_iter().collect();
        endpoints.iter().for_each(|row| out.add_aliases(row));
        out.replace_endpoints([], endpoints);
        out
    }

    /// Adds the aliases of an endpoint on a live node.
    pub fn add_aliases(&mut self, row: &EndpointRow) {
        for key in aliases(row).map(|alias| alias_key(row.vni, alias)) {
            let addresses = self.aliases.or_default(key);
            addresses.add(row.v4, named_v6(row));
            addresses.v4.sort_unstable();
            addresses.v6.sort_unstable();
        }
        alias_pointers(row).for_each(|(ip, to)| self.claim(ip, to));
    }

    /// Undoes [`NameTable::add_aliases`] for the same row.
    pub fn remove_aliases(&mut self, row: &EndpointRow) {
        for key in aliases(row).map(|alias| alias_key(row.vni, alias)) {
            let addresses = self.aliases.or_default(key.clone());
            remove_one(&mut addresses.v4, row.v4.as_ref());
            remove_one(&mut addresses.v6, named_v6(row).as_ref());
            if *addresses == Addresses::default() {
                self.aliases.remove(&key);
            }
        }
        alias_pointers(row).for_each(|(ip, to)| self.unclaim(ip, &to));
    }

    /// Takes `ALIAS.NETWORK` from an endpoint that nobody vouches for, if that could be a public name. `false` undoes it.
    pub fn set_untrusted(&mut self, row: &EndpointRow, is_untrusted: bool) {
        let may_be_public = |name: &[u8]| name.iter().all(u8::is_ascii_alphabetic) || name.starts_with(b"xn--");
        if !self
            .by_vni
            .get(&row.vni)
            .is_some_and(|network| may_be_public(&network.name))
        {
            return;
        }
        for key in aliases(row).map(|alias| alias_key(row.vni, alias)) {
            let addresses = self.short_only.or_default(key.clone());
            if is_untrusted {
                addresses.add(row.v4, named_v6(row));
                addresses.v4.sort_unstable();
                addresses.v6.sort_unstable();
            } else {
                remove_one(&mut addresses.v4, row.v4.as_ref());
                remove_one(&mut addresses.v6, named_v6(row).as_ref());
            }
            if *addresses == Addresses::default() {
                self.short_only.remove(&key);
            }
        }
    }

    /// Updates the names of some services. The networks must be unchanged since the table was built. `endpoints` must
    /// include all endpoints of these services on live nodes; others are skipped.
    pub fn follow<'a>(
        &mut self,
        intent: &Intent,
        services: &BTreeSet<Name>,
        endpoints: impl IntoIterator<Item = &'a EndpointRow>,
    ) {
        for name in services {
            let label = label(name);
            self.remove_service(&label);
            if let Some(service) = intent.services.get(name) {
                self.add_service(intent, label, service);
            }
        }
        let of_them = |row: &&EndpointRow| row.service.as_ref().is_some_and(|s| services.contains(s));
        self.replace_endpoints([], endpoints.into_iter().filter(of_them));
    }

    fn remove_service(&mut self, name: &Label) {
        let Some(names) = self.services.remove(&**name) else {
            return;
        };
        names.early_rows.iter().for_each(|row| self.remove_aliases(row));
        for key in names.aliases {
            let services = self.service_aliases.or_default(key.clone());
            services.remove(name);
            if services.is_empty() {
                self.service_aliases.remove(&key);
            }
        }
        for ip in names.members.iter().flat_map(|m| m.addresses()).chain(names.claims) {
            if let Some(claims) = self.reverse.get_mut(&ip) {
                claims.retain(|to| to.service != *name || to.form == Form::Alias);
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
            itself: service.spec.endpoint_mode == EndpointMode::Dnsrr,
            early: service.spec.names_before_ready,
            points_to_containers: service.spec.follows_swarm(),
            ..ServiceNames::default()
        };
        for network in BTreeSet::from_iter(service.spec.networks.iter().chain(service.vips.keys())) {
            let Some(vni) = intent.networks.get(network).map(|n| n.vni) else {
                continue;
            };
            let on = names.on.entry(vni).or_default();
            let Some(vip) = service.vips.get(network) else { continue };
            (on.vip.v4, on.vip_v6) = (vec![vip.v4], vip.v6);
            let to = Pointer {
                vni,
                service: name.clone(),
                form: Form::Vip,
            };
            for ip in vip.v6.map(IpAddr::V6).into_iter().chain([vip.v4.into()]) {
                self.claim(ip, to.clone());
                names.claims.push(ip);
            }
        }
        for (network_name, network) in service.networks().filter_map(|n| intent.networks.get_key_value(n)) {
            let plain = service
                .spec
                .aliases
                .get(network_name)
                .into_iter()
                .flat_map(|all| all.names());
            let literal = service
                .spec
                .fields
                .literal_aliases
                .get(network_name)
                .into_iter()
                .flatten();
            for alias in plain.chain(literal) {
                let key = alias_key(network.vni, alias);
                self.service_aliases.or_default(key.clone()).insert(name.clone());
                names.aliases.push(key);
            }
        }
        names.seal();
        self.services.insert(name, names);
    }

    /// Takes the rows `gone`, which the table has, out of their services, and adds `new`. Leaves their aliases alone.
    pub fn replace_endpoints<'a>(
        &mut self,
        gone: impl IntoIterator<Item = &'a EndpointRow>,
        new: impl IntoIterator<Item = &'a EndpointRow>,
    ) {
        let mut of: BTreeMap<&Name, Vec<(&EndpointRow, bool)>> = BTreeMap::new();
        let gone = gone.into_iter().map(|row| (row, false));
        for (row, is_new) in gone.chain(new.into_iter().map(|row| (row, true))) {
            if let Some(service) = &row.service {
                of.entry(service).or_default().push((row, is_new));
            }
        }
        for (service, mut rows) in of {
            let label = label(service);
            // Taken out during the update, because the reverse names borrow the same table.
            let Some(mut names) = self.services.get_mut(&*label).map(std::mem::take) else {
                continue;
            };
            rows.retain(|(row, _)| names.on.contains_key(&row.vni));
            for (row, is_new) in rows {
                match is_new {
                    true => self.add_endpoint(&label, &mut names, row),
                    false => self.remove_endpoint(&label, &mut names, row),
                }
            }
            names.seal();
            self.services.insert(label, names);
        }
    }

    fn add_endpoint(&mut self, name: &Label, names: &mut ServiceNames, row: &EndpointRow) {
        let member = Member::new(row, names.early);
        names.members.push(member);
        member.addresses().for_each(|ip| self.claim(ip, member.pointer(name)));
        if let Some(row) = names.early_row(row) {
            self.add_aliases(&row);
            names.early_rows.push(row);
        }
    }

    fn remove_endpoint(&mut self, name: &Label, names: &mut ServiceNames, row: &EndpointRow) {
        let member = Member::new(row, names.early);
        remove_one(&mut names.members, Some(&member));
        member
            .addresses()
            .for_each(|ip| self.unclaim(ip, &member.pointer(name)));
        if let Some(row) = names.early_row(row) {
            self.remove_aliases(&row);
            remove_one(&mut names.early_rows, Some(&row));
        }
    }

    /// Adds a reverse name, also if the address has it already.
    fn claim(&mut self, ip: IpAddr, to: Pointer) {
        let claims = self.reverse.or_default(ip);
        claims.reserve_exact(1);
        claims.push(to);
        claims.sort_unstable();
    }

    fn unclaim(&mut self, ip: IpAddr, to: &Pointer) {
        let claims = self.reverse.or_default(ip);
        remove_one(claims, Some(to));
        if claims.is_empty() {
            self.reverse.remove(&ip);
        }
    }

    pub(crate) fn pointer(&self, ip: IpAddr) -> Option<&Pointer> {
        let claims = self.reverse.get(&ip)?;
        let first = claims.first()?;
        let service = self.services.get(&*first.service);
        let is_container = matches!(first.form, Form::Slot(_)) && service.is_some_and(|s| s.points_to_containers);
        let container = claims.iter().find(|to| is_container && to.form == Form::Alias);
        container.or(Some(first))
    }

    /// Whether an address lies in one of the cluster's networks.
    pub fn is_inside(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&ip))
    }

    /// Whether external names are forwarded: true unless the view is shut in or has only internal networks.
    pub(crate) fn forwards(&self, view: &View) -> bool {
        let mut networks = view.networks.iter().filter_map(|vni| self.by_vni.get(vni));
        !view.is_shut_in && (view.networks.is_empty() || networks.any(|n| !n.internal))
    }

    /// Whether every network of a view is in the table.
    pub(crate) fn knows(&self, view: &View) -> bool {
        view.networks.iter().all(|vni| self.by_vni.contains_key(vni))
    }

    /// A name qualified with its network, in wire form: `1.web.app.`
    pub(crate) fn wire(&self, vni: Vni, service: &[u8], form: Form) -> Option<NameBuffer> {
        let network = &self.by_vni.get(&vni)?.name;
        Some(wire(service, form, Some(network)))
    }
}

/// A name in wire form, with its network or without.
pub(crate) fn wire(service: &[u8], form: Form, network: Option<&[u8]>) -> NameBuffer {
    let mut out = NameBuffer::new();
    match form {
        Form::Vip | Form::Alias => {}
        Form::Tasks => out.push_label(b"tasks"),
        Form::Slot(n) => out.push_number(n),
    }
    for label in service.split(|b| *b == b'.').chain(network) {
        out.push_label(label);
    }
    out.push_label(b"");
    out
}
