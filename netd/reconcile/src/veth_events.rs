//! Tells the echoes of netd's own writes to tasks' veths from the changes that other programs make. Pure.

use std::collections::{BTreeMap, BTreeSet};

use kernel::rtnl::{Event, Link};

#[derive(Default)]
pub(crate) struct VethEvents {
    /// The last known state, by index. `None` while netd still sets the device up.
    known: BTreeMap<u32, Option<Link>>,
    disturbed: BTreeSet<u32>,
}

impl VethEvents {
    /// Returns whether the event concerns a task's veth.
    pub(crate) fn note(&mut self, event: &Event) -> bool {
        match event {
            Event::Link(link) if overlay::names::is_task_veth(&link.name) => self.note_link(link),
            Event::LinkGone(link) if self.known.remove(&link.index).is_some() => _ = self.disturbed.insert(link.index),
            Event::Route { index: Some(index) } if self.known.contains_key(index) => _ = self.disturbed.insert(*index),
            Event::Lost => {
                self.known.clear();
                return false;
            }
            _ => return false,
        }
        true
    }

    fn note_link(&mut self, link: &Link) {
        let is_new = match self.known.get(&link.index) {
            Some(Some(last)) if settings(last) == settings(link) => return,
            Some(last) => last.is_none(),
            None => !link.up && link.alias.is_none(),
        };
        self.disturbed.extend((!is_new).then_some(link.index));
        let is_set_up = !is_new || (link.up && link.carrier);
        self.known.insert(link.index, is_set_up.then(|| link.clone()));
    }

    pub(crate) fn has_disturbed(&self) -> bool {
        !self.disturbed.is_empty()
    }

    /// The veths that have changed or gone since they were set up. Those that netd has removed are among them.
    pub(crate) fn take_disturbed(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.disturbed)
    }
}

fn settings(link: &Link) -> impl PartialEq {
    (
        link.up,
        link.carrier,
        link.mtu,
        link.mac,
        link.generates_addresses,
        &link.name,
        &link.alias,
    )
}
