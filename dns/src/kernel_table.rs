//! Computes the map from which netd's eBPF program answers DNS queries (`kernel/src/bpf/names/mod.rs`).
//!
//! An entry is the result of netd's own lookup of one name on one network, so both give the same answer. The program
//! searches the client's networks, its *view*, and takes the entry with the best *rank*. A name without an entry is
//! answered by netd, so names that need the whole view get none. A *slot* is a task's number, as in `1.web`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ebpf_abi::names::{MAX_ADDRESSES, NameEntry, NameKey, rank};
use model::Vni;

use crate::{
    lookup::{LookupResult, alias_on_network, look_up},
    name_buffer::{NameBuffer, split_alias_key},
    ports,
    table::{Addresses, Form, NameTable, ServiceNames, View, encode_name},
    wire::{QName, Reader, rtype},
};

pub use ebpf_abi::names::MAX_NAMES;

/// Changes to the map: the new entry for each key, or `None` to delete it.
pub type NameChanges = BTreeMap<NameKey, Option<NameEntry>>;

/// The part of a name table that belongs in the kernel. The default is empty.
#[derive(Debug, Clone, Default)]
pub struct KernelTable {
    pub names: Arc<NameTable>,
    /// The networks that a namespace of this node sees.
    pub networks: BTreeSet<Vni>,
    /// Saves room: omits the names of slots and endpoints, and all but the short form of a service's aliases.
    pub services_only: bool,
}

impl KernelTable {
    /// An upper limit of the entries without `services_only`. Reads all services and aliases.
    pub fn most_entries(&self) -> usize {
        let endpoint_aliases = self.names.aliases.keys().filter_map(|key| split_alias_key(key));
        let mut names = endpoint_aliases.filter(|(vni, _)| self.networks.contains(vni)).count();
        for service in self.names.services.values() {
            for (vni, on_network) in &service.by_network {
                if self.networks.contains(vni) {
                    // The service's name and each alias, with and without `tasks.`, and then the slots.
                    names += 2 * (1 + service.aliases.len()) + on_network.slots.len();
                }
            }
        }

        // Each name has an entry with its network's name as a suffix, and one without.
        2 * names
    }

    /// The writes that turn the map of `before` into this one. Reads only changed services and aliases, unless a
    /// network comes or goes.
    pub fn changes_since(&self, before: &KernelTable) -> NameChanges {
        let mut diff = Diff {
            before,
            after: self,
            changes: NameChanges::new(),
        };

        diff.compare_changed_networks();
        diff.compare_changed_services();
        diff.compare_changed_aliases();
        diff.changes
    }

    /// Whether `services_only` leaves this alias out, because no service has it on any of the table's networks.
    ///
    /// A name must have its entries on all networks or on none. Otherwise the wrong network might answer.
    fn omits_alias(&self, labels: &[&[u8]]) -> bool {
        let is_of_service = |vni: &Vni| {
            self.names
                .service_aliases
                .contains_key(&*NameBuffer::alias_key(*vni, labels))
        };
        self.services_only && !self.networks.iter().any(is_of_service)
    }

    /// The name of a network, or `None` if it is unknown or not one of this table's.
    fn network_name(&self, vni: Vni) -> Option<&[u8]> {
        Some(&self.names.by_vni.get(self.networks.get(&vni)?)?.name)
    }

    /// The names of the networks of a service that is itself called `tasks`, which makes `tasks.NAME` ambiguous.
    fn networks_of_service_named_tasks(&self) -> impl Iterator<Item = &[u8]> {
        let service = self.names.services.get(&b"tasks"[..]);
        let networks = service.into_iter().flat_map(|service| service.by_network.keys());
        networks.filter_map(|vni| Some(&*self.names.by_vni.get(vni)?.name))
    }

    /// The entry for `name` on one network, or `None` if the kernel must leave the query to netd.
    fn entry(&self, vni: Vni, name: &QName) -> Option<NameEntry> {
        // Only this table's networks have entries.
        self.network_name(vni)?;
        let labels: Vec<&[u8]> = name.labels().collect();
        match labels[..] {
            // A service hides all names that look like its ports and slots. So such aliases stay with netd.
            [[b'_', ..], _, _, ..] => return None,
            // This could be `tasks.SERVICE`, or the service `tasks` with its network. Only the whole view decides.
            [b"tasks", last] if self.networks_of_service_named_tasks().any(|network| network == last) => return None,
            [first, service, ..] if let Some(slot) = ports::parse_decimal(first) => {
                let addresses = common_slot(self.names.services.get(service)?, vni, slot)?;
                let is_slot = self.look_up(vni, name) == LookupResult::Addresses(addresses);
                if !is_slot || self.services_only {
                    return None;
                }
                return Some(encode_entry(rank::SERVICE, addresses));
            }
            _ => {}
        }

        match self.look_up(vni, name) {
            LookupResult::Addresses(addresses) => Some(encode_entry(rank::SERVICE, addresses)),
            LookupResult::Alias(_) if self.omits_alias(&labels) => None,
            // If the whole name is no alias, the lookup has matched it as `ALIAS.NETWORK`.
            LookupResult::Alias(addresses) => match alias_on_network(&self.names, vni, &labels) {
                Some(_) => Some(encode_entry(rank::ALIAS, &addresses)),
                None => Some(encode_entry(rank::QUALIFIED_ALIAS, &addresses)),
            },
            _ => None,
        }
    }

    fn look_up(&self, vni: Vni, name: &QName) -> LookupResult<'_> {
        let view = View {
            is_shut_in: false,
            has_way_out: false,
            networks: vec![vni],
        };
        look_up(&self.names, &view, name, rtype::A)
    }
}

/// A slot's addresses, if all networks of the service have it. Otherwise the answer depends on the order of the view.
fn common_slot(service: &ServiceNames, vni: Vni, slot: u32) -> Option<&Addresses> {
    if !service.by_network.values().all(|names| names.slots.contains_key(&slot)) {
        return None;
    }
    service.by_network.get(&vni)?.slots.get(&slot)
}

/// Packs addresses into an entry, which stores one 96-bit prefix for all IPv6 addresses.
///
/// If they are too many or their prefixes differ, the entry only defers to netd.
fn encode_entry(rank: u8, Addresses { v4, v6 }: &Addresses) -> NameEntry {
    let prefix = v6.first().map_or(0, |ip| ip.to_bits() >> 32);
    if v4.len().max(v6.len()) > MAX_ADDRESSES || v6.iter().any(|ip| ip.to_bits() >> 32 != prefix) {
        return NameEntry {
            rank,
            deferred: 1,
            ..NameEntry::default()
        };
    }

    NameEntry {
        rank,
        deferred: 0,
        v4_count: v4.len() as u8,
        v6_count: v6.len() as u8,
        v6_prefix: [64, 32, 0].map(|shift| ((prefix >> shift) as u32).to_be()),
        v4: std::array::from_fn(|i| v4.get(i).map_or(0, |ip| ip.to_bits().to_be())),
        v6_suffixes: std::array::from_fn(|i| v6.get(i).map_or(0, |ip| (ip.to_bits() as u32).to_be())),
    }
}

/// Collects the entries that differ between two tables.
///
/// A method takes its candidate names from `source`, which is one of the two, and looks them up in both.
struct Diff<'t> {
    before: &'t KernelTable,
    after: &'t KernelTable,
    changes: NameChanges,
}

impl Diff<'_> {
    /// Compares all names of each network that was added, removed or renamed, or of all if a change affects all.
    fn compare_changed_networks(&mut self) {
        let Diff { before, after, .. } = *self;
        let ambiguous_names_changed = !after
            .networks_of_service_named_tasks()
            .eq(before.networks_of_service_named_tasks());
        // What `services_only` omits on one network depends on the others: see `omits_alias`.
        let omissions_changed =
            after.services_only != before.services_only || (after.services_only && after.networks != before.networks);
        let affects_all_networks = ambiguous_names_changed || omissions_changed;

        for vni in after.networks.union(&before.networks) {
            if affects_all_networks || after.network_name(*vni) != before.network_name(*vni) {
                self.compare_network(before, *vni);
                self.compare_network(after, *vni);
            }
        }
    }

    /// Compares both the old and the new names of each changed service.
    fn compare_changed_services(&mut self) {
        let Diff { before, after, .. } = *self;
        for (name, old, new) in before.names.services.diff(&after.names.services) {
            if let Some(old) = old {
                for vni in old.by_network.keys() {
                    self.compare_service(before, *vni, name, old, new);
                }
            }
            if let Some(new) = new {
                for vni in new.by_network.keys() {
                    self.compare_service(after, *vni, name, new, old);
                }
            }
        }
    }

    fn compare_changed_aliases(&mut self) {
        let Diff { before, after, .. } = *self;
        let endpoint_aliases = before.names.aliases.diff(&after.names.aliases);
        let short_only = before.names.short_only.diff(&after.names.short_only);
        for (vni, alias) in endpoint_aliases
            .chain(short_only)
            .filter_map(|(key, ..)| split_alias_key(key))
        {
            self.compare_name(after, vni, alias, Form::Alias);
        }

        // A service's alias on one network decides whether that name is omitted on all: see `omits_alias`.
        if after.services_only {
            let service_aliases = before.names.service_aliases.diff(&after.names.service_aliases);
            for (_, alias) in service_aliases.filter_map(|(key, ..)| split_alias_key(key)) {
                for vni in &after.networks {
                    self.compare_name(after, *vni, alias, Form::Alias);
                }
            }
        }
    }

    fn compare_network(&mut self, source: &KernelTable, vni: Vni) {
        for (name, service) in &source.names.services {
            self.compare_service(source, vni, name, service, None);
        }

        if source.services_only {
            for (_, alias) in source
                .names
                .service_aliases
                .keys()
                .filter_map(|key| split_alias_key(key))
            {
                self.compare_name(source, vni, alias, Form::Alias);
            }
        } else {
            for alias in aliases_on(vni, source.names.aliases.keys()) {
                self.compare_name(source, vni, alias, Form::Alias);
            }
        }
    }

    /// Compares a service's names on one network. Skips the slots that are equal in `other`, its other version.
    fn compare_service(
        &mut self,
        source: &KernelTable,
        vni: Vni,
        name: &[u8],
        service: &ServiceNames,
        other: Option<&ServiceNames>,
    ) {
        let Some(on_network) = service.by_network.get(&vni) else {
            return;
        };
        for name in aliases_on(vni, service.aliases.iter()).chain([name]) {
            self.compare_name(source, vni, name, Form::Vip);
            self.compare_name(source, vni, name, Form::Tasks);
        }
        if source.services_only {
            return;
        }

        for slot in on_network.slots.keys() {
            if common_slot(service, vni, *slot) != other.and_then(|other| common_slot(other, vni, *slot)) {
                self.compare_name(source, vni, name, Form::Slot(*slot));
            }
        }
    }

    /// Compares one name, with and without its network as a suffix.
    fn compare_name(&mut self, source: &KernelTable, vni: Vni, name: &[u8], form: Form) {
        let Some(network) = source.network_name(vni) else {
            return;
        };
        for suffix in [None, Some(network)] {
            let wire = encode_name(name, form, suffix);
            // A name that fits no key or no query has an entry in neither table.
            let Some(key) = NameKey::new(vni.get(), &wire) else {
                continue;
            };
            let Some(name) = QName::read(&mut Reader::new(&wire, 0)) else {
                continue;
            };

            let entry = self.after.entry(vni, &name);
            if entry != self.before.entry(vni, &name) {
                self.changes.insert(key, entry);
            }
        }
    }
}

fn aliases_on<'k>(vni: Vni, keys: impl Iterator<Item = &'k Arc<[u8]>>) -> impl Iterator<Item = &'k [u8]> {
    keys.filter_map(|key| split_alias_key(key))
        .filter_map(move |(network, alias)| (network == vni).then_some(alias))
}
