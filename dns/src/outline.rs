//! Tells outside names from those of the cluster while netd is down.
//!
//! The known names of a task's networks are *withheld*, which means neither forwarded nor denied. The cluster goes
//! on changing meanwhile, so a name that a new service could take is withheld too, unless it could be a public one.
//! An [`Outline`] holds the little that this decision needs. It does not change when ordinary tasks come and go.

use ipnet::IpNet;
use model::{Map, Vni};
use serde::{Deserialize, Serialize};

use crate::{
    answer::reply_with_error,
    lookup::{LookupResult, is_alias_with_dot, look_up, split_off_network},
    name_buffer::{NameBuffer, split_alias_key},
    ports::parse_decimal,
    table::{Label, NameTable, NetworkNames, ServiceNames, View, may_be_top_level_domain},
    wire::{Query, Transport, rcode, rtype},
};

/// The length of the id in a container's name, `SERVICE.SLOT.ID`.
const TASK_ID_LENGTH: usize = 25;
/// The length of a container's short id, which is its default host name.
const SHORT_ID_LENGTH: usize = 12;

/// A [`NameTable`] without addresses, and without those names of endpoints that their form gives away.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outline {
    networks: Vec<Network>,
    /// Only the stand-in of the previous release reads this.
    subnets: Vec<IpNet>,
    /// Names that count on all networks. Only the previous release writes any.
    services: Vec<String>,
    /// Without addresses, the name of a service is like an alias on each of its networks.
    aliases: Vec<(Vni, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Network {
    name: String,
    vni: Vni,
    internal: bool,
    #[serde(default)]
    subnets: Vec<IpNet>,
}

impl Outline {
    pub fn new(table: &NameTable) -> Outline {
        let networks = table.by_vni.iter().map(|(vni, network)| Network {
            name: to_text(&network.name),
            vni: *vni,
            internal: network.internal,
            subnets: network.subnets.clone(),
        });
        let of_endpoints = table.aliases.keys().filter(|key| looks_foreign(key));
        let aliases = of_endpoints
            .chain(table.service_aliases.keys())
            .filter_map(|key| split_alias_key(key));
        let services = table.services.iter().flat_map(|(name, service)| {
            let networks = service.by_network.keys();
            networks.map(|vni| (*vni, &**name))
        });

        Outline {
            networks: networks.collect(),
            subnets: table.subnets().copied().collect(),
            services: Vec::new(),
            aliases: aliases
                .chain(services)
                .map(|(vni, alias)| (vni, to_text(alias)))
                .collect(),
        }
    }

    /// Whether two versions of a table may have different outlines. The cost is that of their difference.
    pub fn differs(old: &NameTable, new: &NameTable) -> bool {
        let networks =
            |service: Option<&ServiceNames>| service.map(|names| Vec::from_iter(names.by_network.keys().copied()));
        let mut changed_services = old.services.diff(&new.services);
        old.by_vni != new.by_vni
            || changed_services.any(|(_, before, after)| networks(before) != networks(after))
            || added_or_removed(&old.service_aliases, &new.service_aliases)
                .next()
                .is_some()
            || added_or_removed(&old.aliases, &new.aliases).any(|key| looks_foreign(key))
    }

    /// Builds a table from which [`crate::answer()`] can serve the queries that [`withhold`] lets pass.
    pub fn into_table(self) -> NameTable {
        let mut table = NameTable::default();
        let mut aliases = self.aliases;
        for Network {
            name,
            vni,
            internal,
            subnets,
        } in self.networks
        {
            let name = Label::from(name.as_bytes());
            table.networks.insert(name.clone(), vni);
            table.by_vni.insert(
                vni,
                NetworkNames {
                    name,
                    internal,
                    subnets,
                },
            );
            aliases.extend(self.services.iter().map(|service| (vni, service.clone())));
        }

        for (vni, alias) in aliases {
            let key = NameBuffer::alias_key(vni, &[alias.as_bytes()]);
            table.aliases.or_default((*key).into());
        }
        table
    }
}

fn to_text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn added_or_removed<'a, V: Clone + PartialEq>(
    old: &'a Map<Label, V>,
    new: &'a Map<Label, V>,
) -> impl Iterator<Item = &'a Label> {
    old.diff(new)
        .filter(|(_, before, after)| before.is_none() || after.is_none())
        .map(|(key, ..)| key)
}

/// Whether the alias in a key could pass for an outside name, alone or with a network as its suffix.
fn looks_foreign(key: &[u8]) -> bool {
    split_alias_key(key).is_some_and(|(_, alias)| {
        let labels = Vec::from_iter(alias.split(|byte| *byte == b'.'));
        !is_container_name(&labels)
    })
}

fn is_container_name(labels: &[&[u8]]) -> bool {
    match labels {
        [id] => id.len() == SHORT_ID_LENGTH && id.iter().all(u8::is_ascii_hexdigit),
        [.., _service, _slot, id] => id.len() == TASK_ID_LENGTH,
        _ => false,
    }
}

/// Returns whether `query` may concern a name of the cluster, and if so writes SERVFAIL into `out`.
///
/// `table` must be from [`Outline::into_table`].
pub fn withhold(table: &NameTable, view: &View, query: &[u8], transport: Transport, out: &mut Vec<u8>) -> bool {
    match Query::parse(query) {
        Ok(query) if may_concern_cluster(table, view, &query) => {
            out.clear();
            reply_with_error(&query, transport, rcode::SERVFAIL, out);
            true
        }
        _ => false,
    }
}

fn may_concern_cluster(table: &NameTable, view: &View, query: &Query<'_>) -> bool {
    let labels = Vec::from_iter(query.name.labels());
    match look_up(table, view, &query.name, query.qtype) {
        LookupResult::Localhost | LookupResult::LocalhostPointer => false,
        // The cluster has only the addresses and the MX record of an alias that is a public name.
        LookupResult::Alias(_) => {
            matches!(query.qtype, rtype::A | rtype::AAAA | rtype::MX) || !is_alias_with_dot(table, view, &query.name)
        }
        // A resolver in the task must find the zones of top-level domains, and the keys of all zones.
        LookupResult::Foreign => match query.qtype {
            rtype::DS | rtype::DNSKEY if table.forwards(view) => false,
            rtype::NS | rtype::SOA if labels.len() == 1 && table.forwards(view) => false,
            _ => has_cluster_form(table, view, &labels),
        },
        _ => true,
    }
}

/// Whether a name that the table lacks has one of the forms in [`crate::lookup`]. If the task could mean a public
/// name, such as `go.dev` on a network `dev`, only the forms of known services and aliases count.
fn has_cluster_form(table: &NameTable, view: &View, labels: &[&[u8]]) -> bool {
    let may_be_outside = table.forwards(view) && could_be_public(labels);
    let has_form = |name: &[&[u8]], networks: &[Vni]| {
        let base = strip_form_prefix(name);
        let may_be_new_service = base.len() == 1 && !may_be_outside;
        let mut keys = networks.iter().map(|vni| NameBuffer::alias_key(*vni, base));
        may_be_new_service || is_container_name(name) || keys.any(|key| table.aliases.contains_key(&*key))
    };
    has_form(labels, &view.networks)
        || split_off_network(table, view, labels).is_some_and(|(name, vni)| has_form(name, &[vni]))
}

/// Returns the service or alias in `tasks.NAME`, `3.NAME` or `_80._tcp.NAME`, and any other name unchanged.
fn strip_form_prefix<'a>(labels: &'a [&'a [u8]]) -> &'a [&'a [u8]] {
    match labels {
        [[b'_', ..], b"_tcp" | b"_udp" | b"_sctp", _] => &labels[2..],
        [b"tasks", _, ..] => &labels[1..],
        [slot, _, ..] if parse_decimal(slot).is_some() => &labels[1..],
        _ => labels,
    }
}

/// Whether the last two labels have the form of a domain that somebody could register.
fn could_be_public(labels: &[&[u8]]) -> bool {
    matches!(labels, [.., domain, last] if may_be_top_level_domain(last) && !domain.contains(&b'_'))
}
