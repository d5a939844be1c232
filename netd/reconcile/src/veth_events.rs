//! Classifies netlink events about tasks' veths.
//!
//! Setting up a veth raises several events, which only echo netd's own writes. A resync for each would make attaching
//! a task expensive. Any other change marks the veth as disturbed, and `kernel_events` then considers a resync.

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
    is_in_setup: bool,
}

impl VethEvents {
    /// Records an event. Returns whether it concerns a task's veth.
    pub(crate) fn note(&mut self, event: &Event) -> bool {
        match event {
            Event::Link(link) if overlay::names::is_task_veth(&link.name) => self.note_link(link),
            Event::LinkGone(link) if self.exists(link.index) => {
                self.known.remove(&link.index);
                self.disturbed.insert(link.index);
            }
            Event::Route { index: Some(index) } if self.exists(*index) => {
                self.disturbed.insert(*index);
            }
            // netd writes this switch at each setup. A change of `ip_forward` also raises an event without a device.
            Event::Forwarding { index: Some(index) } if self.exists(*index) => {}
            Event::Lost => {
                // The known states may be outdated. The caller resyncs, as for any event that is not a veth's.
                self.known.clear();
                return false;
            }
            _ => return false,
        }
        true
    }

    /// Stores a veth's new state, and marks the veth as disturbed unless the event echoes netd's setup.
    fn note_link(&mut self, link: &Link) {
        let is_echo = match self.known.get(&link.index) {
            // Setup changes the alias and the flags, whereas the MTU and the MAC are final from the creation on.
            Some(last) if last.is_in_setup => (last.link.mtu, last.link.mac) == (link.mtu, link.mac),
            // After setup, any change of the settings is a disturbance.
            Some(last) if settings(&last.link) == settings(link) => return,
            Some(_) => false,
            // A veth that has just been created is down, and has no alias yet.
            None => !link.up && link.alias.is_none(),
        };
        if !is_echo {
            self.disturbed.insert(link.index);
        }

        let is_in_setup = is_echo && !(link.up && link.carrier);
        self.known.insert(
            link.index,
            Veth {
                link: link.clone(),
                is_in_setup,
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

/// The attributes of a link whose change matters.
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
            (2, Event::Forwarding { index: Some(7) }, false),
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
