//! Tells the echoes of netd's own writes to tasks' veths from the changes that other programs make. Pure.

use std::collections::{BTreeMap, BTreeSet};

use kernel::rtnl::{Event, Link};

#[derive(Default)]
pub(crate) struct VethEvents {
    /// The last known state, by index.
    known: BTreeMap<u32, Veth>,
    disturbed: BTreeSet<u32>,
}

struct Veth {
    link: Link,
    /// netd has not brought both ends up yet.
    is_new: bool,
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
        let is_echo = match self.known.get(&link.index) {
            Some(last) if last.is_new => (last.link.mtu, last.link.mac) == (link.mtu, link.mac),
            Some(last) if settings(&last.link) == settings(link) => return,
            Some(_) => false,
            None => !link.up && link.alias.is_none(),
        };
        self.disturbed.extend((!is_echo).then_some(link.index));
        let is_new = is_echo && !(link.up && link.carrier);
        self.known.insert(
            link.index,
            Veth {
                link: link.clone(),
                is_new,
            },
        );
    }

    pub(crate) fn exists(&self, index: u32) -> bool {
        self.known.contains_key(&index)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_setup_of_a_veth_disturbs_nothing() {
        let made = Link {
            index: 7,
            name: "nv0123456789".into(),
            mtu: 1450,
            ..Link::default()
        };
        let marked = Link {
            alias: Some("netd:ep:a".into()),
            ..made.clone()
        };
        let up = Link {
            up: true,
            carrier: true,
            ..marked.clone()
        };
        let setup = [made, marked.clone(), up.clone()].map(Event::Link);
        for (seen, next, disturbs) in [
            (
                3,
                Event::Link(Link {
                    running: true,
                    ..up.clone()
                }),
                false,
            ),
            (
                3,
                Event::Link(Link {
                    carrier: false,
                    ..up.clone()
                }),
                true,
            ),
            (3, Event::Link(marked.clone()), true),
            (3, Event::LinkGone(up.clone()), true),
            (3, Event::Route { index: Some(7) }, true),
            (
                2,
                Event::Link(Link {
                    mtu: 1000,
                    ..marked.clone()
                }),
                true,
            ),
            // After a restart of netd.
            (0, Event::Link(marked), true),
        ] {
            let mut veths = VethEvents::default();
            assert!(setup[..seen].iter().chain([&next]).all(|event| veths.note(event)));
            assert_eq!(veths.has_disturbed(), disturbs, "{next:?} after {seen}");
        }
        assert!(!VethEvents::default().note(&Event::Route { index: Some(7) }));
    }
}
