//! Lowers the name table to the map of the kernel's DNS program (docs/design/names-in-the-kernel.md).
//!
//! An entry is the result of netd's own lookup on one network, so both give the same answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ebpf_abi::names::{MAX_ADDRESSES, NameEntry, NameKey, rank};
use model::Vni;

use crate::{
    lookup::{LookupResult, alias_on_network, find},
    name_buffer::{NameBuffer, split_alias_key},
    ports,
    table::{Addresses, Form, NameTable, ServiceNames, View, wire},
    wire::{QName, Reader, rtype},
};

pub use ebpf_abi::names::MAX_NAMES;

/// Entries to write, and with `None` keys to delete.
pub type NameChanges = BTreeMap<NameKey, Option<NameEntry>>;

/// The names of some networks. The default is empty.
#[derive(Debug, Clone, Default)]
pub struct KernelTable {
    pub names: Arc<NameTable>,
    /// The networks that a namespace of this node sees.
    pub networks: BTreeSet<Vni>,
    /// Leaves the names of slots and endpoints to netd, and of a service's aliases all but the short form.
    pub services_only: bool,
}

impl KernelTable {
    /// An upper limit of the entries without `services_only`. Reads all services and aliases.
    pub fn most_entries(&self) -> usize {
        let of_service = |service: &ServiceNames| -> usize {
            let seen = service.on.iter().filter(|(vni, _)| self.networks.contains(vni));
            seen.map(|(_, on)| 2 * (1 + service.aliases.len()) + on.slots.len())
                .sum()
        };
        let aliases = self.names.aliases.keys().filter_map(|key| split_alias_key(key));
        let aliases = aliases.filter(|(vni, _)| self.networks.contains(vni)).count();
        // With and without the network's name.
        2 * (aliases + self.names.services.values().map(of_service).sum::<usize>())
    }

    /// The writes that turn the map of `before` into this one. Reads only changed services and aliases, unless a
    /// network comes or goes.
    pub fn changes_since(&self, before: &KernelTable) -> NameChanges {
        let mut diff = Diff {
            before,
            after: self,
            changes: NameChanges::new(),
        };
        let hides_others = !self.networks_of_tasks().eq(before.networks_of_tasks())
            || self.services_only != before.services_only
            || (self.services_only && self.networks != before.networks);
        for vni in self.networks.union(&before.networks) {
            if hides_others || self.network_name(*vni) != before.network_name(*vni) {
                diff.network(before, *vni);
                diff.network(self, *vni);
            }
        }
        for (name, old, new) in before.names.services.diff(&self.names.services) {
            for (table, service, other) in [(before, old, new), (self, new, old)] {
                let Some(service) = service else { continue };
                for vni in service.on.keys() {
                    diff.service(table, *vni, name, service, other);
                }
            }
        }
        let aliases = before.names.aliases.diff(&self.names.aliases);
        let aliases = aliases.chain(before.names.short_only.diff(&self.names.short_only));
        for (vni, alias) in aliases.filter_map(|(key, ..)| split_alias_key(key)) {
            diff.name(self, vni, alias, Form::Alias);
        }
        if self.services_only {
            let aliases = before.names.service_aliases.diff(&self.names.service_aliases);
            for (_, alias) in aliases.filter_map(|(key, ..)| split_alias_key(key)) {
                self.networks
                    .iter()
                    .for_each(|vni| diff.name(self, *vni, alias, Form::Alias));
            }
        }
        diff.changes
    }

    /// A name must have its entries on all networks or on none. Otherwise the wrong network might answer.
    fn omits_alias(&self, labels: &[&[u8]]) -> bool {
        let is_of_service = |vni: &Vni| {
            self.names
                .service_aliases
                .contains_key(&*NameBuffer::alias_key(*vni, labels))
        };
        self.services_only && !self.networks.iter().any(is_of_service)
    }

    fn network_name(&self, vni: Vni) -> Option<&[u8]> {
        Some(&self.names.by_vni.get(self.networks.get(&vni)?)?.name)
    }

    /// The names of the networks of a service that is called `tasks`.
    fn networks_of_tasks(&self) -> impl Iterator<Item = &[u8]> {
        let service = self.names.services.get(&b"tasks"[..]);
        let networks = service.into_iter().flat_map(|service| service.on.keys());
        networks.filter_map(|vni| Some(&*self.names.by_vni.get(vni)?.name))
    }

    fn entry(&self, vni: Vni, name: &QName) -> Option<NameEntry> {
        self.network_name(vni)?;
        let labels: Vec<&[u8]> = name.labels().collect();
        match labels[..] {
            // A service hides all names that look like its ports and slots. So such aliases stay with netd.
            [[b'_', ..], _, _, ..] => return None,
            // It has two readings, and which one counts depends on the whole view.
            [b"tasks", last] if self.networks_of_tasks().any(|network| network == last) => return None,
            [first, service, ..] if let Some(slot) = ports::number(first) => {
                let addresses = common_slot(self.names.services.get(service)?, vni, slot)?;
                let is_slot = self.find(vni, name) == LookupResult::Addresses(addresses);
                return (is_slot && !self.services_only).then(|| lower(rank::SERVICE, addresses));
            }
            _ => {}
        }
        match self.find(vni, name) {
            LookupResult::Addresses(addresses) => Some(lower(rank::SERVICE, addresses)),
            LookupResult::Alias(_) if self.omits_alias(&labels) => None,
            LookupResult::Alias(addresses) => match alias_on_network(&self.names, vni, &labels) {
                Some(_) => Some(lower(rank::ALIAS, &addresses)),
                None => Some(lower(rank::QUALIFIED_ALIAS, &addresses)),
            },
            _ => None,
        }
    }

    fn find(&self, vni: Vni, name: &QName) -> LookupResult<'_> {
        find(
            &self.names,
            &View {
                is_shut_in: false,
                networks: vec![vni],
            },
            name,
            rtype::A,
        )
    }
}

/// A slot's addresses, if all networks of the service have it. Otherwise the answer depends on the order of the view.
fn common_slot(service: &ServiceNames, vni: Vni, slot: u32) -> Option<&Addresses> {
    let is_common = service.on.values().all(|on| on.slots.contains_key(&slot));
    service.on.get(&vni)?.slots.get(&slot).filter(|_| is_common)
}

fn lower(rank: u8, Addresses { v4, v6 }: &Addresses) -> NameEntry {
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

/// Compares two tables at the names that one of them, `source`, has.
struct Diff<'t> {
    before: &'t KernelTable,
    after: &'t KernelTable,
    changes: NameChanges,
}

impl Diff<'_> {
    fn network(&mut self, source: &KernelTable, vni: Vni) {
        for (name, service) in &source.names.services {
            self.service(source, vni, name, service, None);
        }
        if source.services_only {
            let aliases = source
                .names
                .service_aliases
                .keys()
                .filter_map(|key| split_alias_key(key));
            return aliases.for_each(|(_, alias)| self.name(source, vni, alias, Form::Alias));
        }
        for alias in aliases_on(vni, source.names.aliases.keys()) {
            self.name(source, vni, alias, Form::Alias);
        }
    }

    /// Skips the slots that are equal in `other`.
    fn service(
        &mut self,
        source: &KernelTable,
        vni: Vni,
        name: &[u8],
        service: &ServiceNames,
        other: Option<&ServiceNames>,
    ) {
        let Some(on) = service.on.get(&vni) else { return };
        for name in aliases_on(vni, service.aliases.iter()).chain([name]) {
            self.name(source, vni, name, Form::Vip);
            self.name(source, vni, name, Form::Tasks);
        }
        if source.services_only {
            return;
        }
        for slot in on.slots.keys() {
            if common_slot(service, vni, *slot) != other.and_then(|other| common_slot(other, vni, *slot)) {
                self.name(source, vni, name, Form::Slot(*slot));
            }
        }
    }

    fn name(&mut self, source: &KernelTable, vni: Vni, name: &[u8], form: Form) {
        let Some(network) = source.network_name(vni) else {
            return;
        };
        for wire in [wire(name, form, None), wire(name, form, Some(network))] {
            let (Some(key), Some(name)) = (NameKey::new(vni.get(), &wire), QName::read(&mut Reader::new(&wire, 0)))
            else {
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
