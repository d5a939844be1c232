use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use model::{Intent, Mac, NodeId, Row, RowBody, RowKey, api::NodeHealth, floating::AddressSpec, intent::Availability};
use netd_gossip::{facts::Facts, testing::members};

use super::*;
use crate::testing::example_intent;

/// Its succession among three nodes begins at the first.
const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 18, 0, 81));

#[derive(Default)]
struct Host {
    election: Election,
    inbox: Vec<LinkPacket>,
    holds: bool,
    /// When its data path is ready.
    serves_from: Duration,
    no_daemon: bool,
    no_gossip: bool,
    no_link: bool,
    /// Its row stays as it is, while it answers in gossip.
    lies: bool,
    watch: StoppedHolderWatch,
    announcements: u32,
    /// Until then, it has not found out that a peer's netd is down.
    judges_from: Duration,
}

/// Three nodes and a router. Gossip and packets take one tick.
struct Link {
    now: Duration,
    intent: Intent,
    facts: Facts,
    spec: AddressSpec,
    hosts: [Host; 3],
}

fn mac(host: usize) -> Mac {
    Mac([2, 0, 0, 0, 0, host as u8])
}

fn id(host: usize) -> NodeId {
    NodeId(host as u64 + 1)
}

impl Link {
    fn new() -> Link {
        let (intent, facts) = members(&["198.18.0.1", "198.18.0.2", "198.18.0.3"]);
        Link {
            now: Duration::ZERO,
            intent,
            facts,
            spec: AddressSpec::default(),
            hosts: Default::default(),
        }
    }

    /// The successive sets of holders during 12 s, such as `0 - 1`.
    fn run(&mut self) -> String {
        self.run_for(120)
    }

    fn run_for(&mut self, ticks: u32) -> String {
        let mut seen = Vec::new();
        for _ in 0..ticks {
            let holders: String = (0..3).filter(|h| self.hosts[*h].holds).map(|h| h.to_string()).collect();
            seen.push(format!("{holders:-<1}"));
            self.now += TICK;
            let inboxes = self.hosts.each_mut().map(|h| std::mem::take(&mut h.inbox));
            for (host, heard) in inboxes.iter().enumerate() {
                if !self.hosts[host].no_daemon && !self.hosts[host].lies {
                    self.tick(host, heard);
                }
            }
        }
        seen.dedup();
        seen.join(" ")
    }

    fn tick(&mut self, me: usize, heard: &[LinkPacket]) {
        let mut answering = BTreeSet::from([id(me)]);
        self.facts.health.clear();
        for (at, host) in self.hosts.iter().enumerate() {
            if host.no_gossip || self.hosts[me].no_gossip {
                self.facts.health.insert(id(at), NodeHealth::Down);
            } else if host.no_daemon && self.now >= self.hosts[me].judges_from {
                self.facts.health.insert(id(at), NodeHealth::DaemonDown);
            } else {
                answering.insert(id(at));
            }
        }
        let eligibility = Eligibility::new(&self.intent, &self.spec);
        let peers = Peers::new(id(me), ADDRESS, &self.intent, &self.facts, &answering, &eligibility);
        let holds = self.hosts[me].holds;
        let view = StandbyView {
            intent: &Arc::new(self.intent.clone()),
            facts: &Arc::new(self.facts.clone()),
            answering: &answering,
            penalties: &Penalties::default(),
        };
        let outdated_holder = self.hosts[me].watch.update(self.now, ADDRESS, &view);
        let local = LocalLink {
            mac: mac(me),
            own: ADDRESS,
            holds,
            serves: holds && self.now >= self.hosts[me].serves_from,
            hands_over: false,
            fault: None,
            penalties: Penalties::default(),
            outdated_holder: outdated_holder.map(|holder| holder.mac),
        };
        for action in self.hosts[me].election.tick(self.now, &local, &peers, heard) {
            match action {
                ElectionAction::Take => self.hosts[me].holds = true,
                ElectionAction::Release { .. } => self.hosts[me].holds = false,
                _ if self.hosts[me].no_link => {}
                ElectionAction::AskNeighbours { .. } => self.hosts[me].inbox.push(LinkPacket::Other),
                ElectionAction::Query => self.broadcast(me, LinkPacket::Query),
                ElectionAction::Claim => self.broadcast(me, LinkPacket::Claim(mac(me))),
                ElectionAction::Announce(holder) => {
                    self.hosts[me].announcements += u32::from(holder == mac(me));
                    self.broadcast(me, LinkPacket::Holder(holder));
                }
            }
        }
        let row = Row {
            owner: id(me),
            key: RowKey::Address(ADDRESS),
            version: 1,
            body: RowBody::Address(self.hosts[me].election.row(&local)),
        };
        self.facts
            .rows
            .get_mut(&id(me))
            .unwrap()
            .insert(row.key.clone(), row.into());
    }

    fn broadcast(&mut self, from: usize, packet: LinkPacket) {
        for to in 0..3 {
            if to != from && !self.hosts[to].no_link {
                self.hosts[to].inbox.push(packet);
                if self.hosts[to].holds && !matches!(packet, LinkPacket::Holder(_)) {
                    self.hosts[from].inbox.push(LinkPacket::Holder(mac(to)));
                }
            }
        }
    }

    fn kill(&mut self, hosts: &[usize]) {
        for host in hosts {
            self.hosts[*host] = Host {
                no_daemon: true,
                no_gossip: true,
                no_link: true,
                ..Host::default()
            };
        }
    }

    /// Stops the first holder's netd, and then publishes a port that its tables lack.
    fn outdate_first_holder(&mut self) {
        self.hosts[0].no_daemon = true;
        self.intent.services = example_intent().services;
    }

    fn restart(&mut self, host: usize) {
        self.hosts[host] = Host {
            holds: self.hosts[host].holds,
            ..Host::default()
        };
    }

    fn set(&mut self, hosts: &[usize], availability: Availability) {
        for host in hosts {
            self.intent.nodes.get_mut(&id(*host)).unwrap().availability = availability;
        }
    }
}

#[test]
fn each_event_leads_to_these_holders() {
    type Event = fn(&mut Link);
    #[rustfmt::skip]
    let table: &[(&str, Event, &str)] = &[
        ("the holder dies", |l| l.kill(&[0]), "- 1"),
        ("with a standby", |l| l.kill(&[0, 1]), "- 2"),
        ("all others die", |l| l.kill(&[1, 2]), "0"),
        ("its netd dies", |l| l.hosts[0].no_daemon = true, "0"),
        ("and its tables are outdated", Link::outdate_first_holder, "0 01"),
        ("its netd restarts", |l| l.hosts[0].election = Election::default(), "0"),
        ("another program deletes the address", |l| l.hosts[0].holds = false, "- 0"),
        ("it loses the link, not the cluster", |l| l.hosts[0].no_link = true, "0 - 1"),
        ("it loses the cluster, not the link", |l| l.hosts[0].no_gossip = true, "0 - 1"),
        ("it loses both", |l| { l.hosts[0].no_link = true; l.hosts[0].no_gossip = true }, "0 01 1"),
        ("a standby loses the cluster", |l| l.hosts[1].no_gossip = true, "0"),
        ("a standby loses both", |l| { l.hosts[1].no_link = true; l.hosts[1].no_gossip = true }, "0"),
        ("all lose the cluster", |l| l.hosts.iter_mut().for_each(|h| h.no_gossip = true), "0"),
        ("two claim at once", |l| { l.kill(&[0]); l.hosts[1].no_gossip = true }, "- 1"),
        ("a former holder returns", |l| l.hosts[2].holds = true, "02 0"),
        ("without its netd", |l| { l.hosts[2].holds = true; l.hosts[2].no_daemon = true }, "02 2"),
        ("a drain", |l| l.set(&[0], Availability::Drain), "0 01 1"),
        ("of all nodes", |l| l.set(&[0, 1, 2], Availability::Drain), "0"),
        ("to a slow node", |l| { l.set(&[0], Availability::Drain); l.hosts[1].serves_from = l.now + 45 * TICK }, "0 01 1"),
        ("a pause", |l| l.set(&[0], Availability::Pause), "0"),
        ("a paused standby", |l| { l.set(&[1], Availability::Pause); l.kill(&[0]) }, "- 2"),
        ("a new constraint", |l| l.spec.constraints.push("node.hostname==h3".into()), "0 02 2"),
        ("that no node meets", |l| l.spec.constraints.push("node.hostname==h4".into()), "0 -"),
    ];
    let wrong = table.iter().filter_map(|(what, event, expected)| {
        let mut link = Link::new();
        assert_eq!(link.run(), "- 0");
        event(&mut link);
        let seen = link.run();
        (seen != *expected).then(|| format!("{what}: {seen}"))
    });
    assert_eq!(Vec::from_iter(wrong), [""; 0]);
}

#[test]
fn a_displaced_holder_does_not_get_the_address_back() {
    type Event = fn(&mut Link);
    #[rustfmt::skip]
    let table: [(&str, Event, &str); 7] = [
        ("its netd returns", |l| l.restart(0), "01 1"),
        ("the successor's netd restarts", |l| l.restart(1), "01"),
        ("and is slow to judge its peers", |l| { l.restart(1); l.hosts[1].judges_from = l.now + 50 * TICK }, "01"),
        ("or stops too", |l| l.hosts[1].no_daemon = true, "01"),
        ("the successor dies", |l| { l.kill(&[1]); l.restart(2) }, "0 02"),
        ("or is drained", |l| l.set(&[1], Availability::Drain), "01 012 02"),
        ("a locked netd drops it", |l| l.hosts[0].holds = false, "1"),
    ];
    for (case, event, expected) in table {
        let mut link = Link::new();
        link.run();
        link.outdate_first_holder();
        assert_eq!(link.run(), "0 01");
        assert_eq!(crate::view::holders::elected_holder(&link.facts, ADDRESS), Some(id(1)));

        link.hosts[0].announcements = 0;
        event(&mut link);
        assert_eq!(link.run(), expected, "{case}");
        assert_eq!(link.hosts[0].announcements, 0, "{case}");
    }
}

#[test]
fn the_successor_announces_every_second_while_the_stopped_kernel_answers() {
    let mut link = Link::new();
    link.run();
    link.outdate_first_holder();
    link.run();

    for (still_answers, expected) in [(true, 11..=24), (false, 1..=3)] {
        link.hosts[0].holds = still_answers;
        link.hosts[1].announcements = 0;
        link.run();
        let announcements = link.hosts[1].announcements;
        assert!(expected.contains(&announcements), "{announcements} in 12 s");
    }
}

#[test]
fn a_restart_moves_nothing_even_if_the_holder_misses_a_change() {
    let mut link = Link::new();
    link.run();
    link.outdate_first_holder();
    assert_eq!(link.run_for(50), "0");
    link.restart(0);
    assert_eq!(link.run(), "0");
}

#[test]
fn the_successor_counts_before_the_death_is_confirmed() {
    let mut link = Link::new();
    link.run();
    link.kill(&[0]);
    link.run();
    link.facts.health.clear();
    assert_eq!(crate::view::holders::elected_holder(&link.facts, ADDRESS), Some(id(1)));
}

#[test]
fn only_a_handover_delays_the_announcement_until_the_ports_are_served() {
    let local = LocalLink {
        mac: mac(1),
        own: ADDRESS,
        holds: true,
        serves: false,
        hands_over: false,
        fault: None,
        penalties: Penalties::default(),
        outdated_holder: None,
    };
    for (leaving, announces) in [(BTreeSet::new(), true), ([mac(0)].into(), false)] {
        let peers = Peers {
            availability: Some(Availability::Active),
            leaving,
            ..Peers::default()
        };
        let actions = Election::default().tick(TICK, &local, &peers, &[]);
        assert_eq!(actions.contains(&ElectionAction::Announce(mac(1))), announces);
    }
}

#[test]
fn bad_addresses_are_refused() {
    let mut intent = example_intent();
    let spec = AddressSpec::default();
    intent.nodes.get_mut(&NodeId(2)).unwrap().machine.address = Some([198, 18, 0, 2].into());
    let full = (80..96).map(|last| (IpAddr::from([198, 18, 0, last]), spec.clone()));
    intent.fields.cluster.addresses.extend(full);
    for (address, words) in [
        ("0.0.0.0", "no unicast"),
        ("::1", "no unicast"),
        ("fe80::1", "no unicast"),
        ("224.0.0.18", "no unicast"),
        ("10.77.3.4", "overlay network app"),
        ("fd00:77::9", "overlay network app"),
        ("198.18.0.2", "node host2"),
        ("198.18.0.96", "has 16 addresses"),
    ] {
        let refusal = add_command(&intent, address.parse().unwrap(), &spec).unwrap_err();
        assert!(refusal.message.contains(words), "{refusal:?}");
    }
    assert!(add_command(&intent, ADDRESS, &spec).is_ok());
}

#[test]
fn a_confined_workers_row_needs_answers_on_the_link() {
    for (is_confined, holders) in [(false, "-"), (true, "- 1")] {
        let mut link = Link::new();
        if is_confined {
            let mut record = model::intent::ObjectRecord::default();
            record
                .annotations
                .insert(model::Intent::CONFINES_WORKERS.into(), "true".into());
            link.intent
                .records
                .insert(model::intent::ObjectKey::Cluster.to_string(), record);
        }
        assert_eq!(link.run(), "- 0");
        link.hosts[0].holds = false;
        link.hosts[0].lies = true;
        assert_eq!(link.run(), holders);
    }
}
