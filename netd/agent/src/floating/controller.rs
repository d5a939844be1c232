//! Runs one election for each of the cluster's floating addresses on this host's links.
//!
//! A *floating address* is held by one node at a time. The *intent*, the cluster state that the managers
//! replicate, lists these addresses. The controller keeps a [`Candidate`] for each, gossips its state as a
//! *row*, and removes addresses that the host should no longer have. An address that a job moves gets a
//! [`Follower`] instead.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    error::Error,
    net::IpAddr,
    sync::Arc,
    time::Instant,
};

use cluster::floating::{Eligibility, Peers};
use kernel::rtnl::{Address, Events, Rtnl, RtnlError};
use model::{Intent, NodeId, RowBody, RowKey};

use super::{
    candidate::{Candidate, Round},
    follower::{Follower, FollowerRound, wanted_device},
    links::HostLinks,
};
use crate::{datapath::Reconciled, gossip::Gossip, local_view::LocalView};

/// An IPv6 address that is tentative for this many ticks will never finish duplicate address detection.
const MAX_TENTATIVE_TICKS: u32 = 50;

pub(super) struct Controller {
    rtnl: Rtnl,
    events: Events,
    host: HostLinks,
    candidates: BTreeMap<IpAddr, Candidate>,
    followers: BTreeMap<IpAddr, Follower>,
    /// Which nodes may hold each address with an election, according to the intent at `revision`.
    eligibility: BTreeMap<IpAddr, Eligibility>,
    revision: u64,
    /// The addresses that have a row, also from before a restart.
    published: BTreeSet<IpAddr>,
    started: Instant,
    tentative_ticks: u32,
}

impl Controller {
    pub(super) fn open(gossip: &Gossip) -> Result<Controller, RtnlError> {
        let events = Events::open()?;
        let mut rtnl = Rtnl::open()?;
        let published = gossip.own_keys().into_iter().filter_map(|key| match key {
            RowKey::Address(address) => Some(address),
            _ => None,
        });
        Ok(Controller {
            host: HostLinks::read(&mut rtnl)?,
            rtnl,
            events,
            candidates: BTreeMap::new(),
            followers: BTreeMap::new(),
            eligibility: BTreeMap::new(),
            revision: 0,
            published: published.collect(),
            started: Instant::now(),
            tentative_ticks: 0,
        })
    }

    /// Advances all elections by one step. Blocking.
    ///
    /// `datapath` is the result of the reconciler's last pass. With `hands_over`, this node offers its
    /// addresses to the other nodes.
    pub(super) fn tick(
        &mut self,
        intent: &Arc<Intent>,
        view: &LocalView,
        gossip: &Gossip,
        datapath: &Reconciled,
        hands_over: bool,
    ) -> Result<(), Box<dyn Error>> {
        self.observe(intent)?;
        self.remove_unwanted(intent, view.me())?;

        let facts = view.facts();
        let answering = gossip.answering();
        let asked = std::cell::RefCell::default();
        for (&address, eligibility) in &self.eligibility {
            let Some(link) = self.host.attachment(address) else {
                continue;
            };
            let candidate = match self.candidates.entry(address) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Candidate::open(link.device.index, address)?),
            };
            let round = Round {
                now: self.started.elapsed(),
                host: &self.host,
                link,
                me: view.me(),
                intent,
                facts: &facts,
                answering: &answering,
                peers: Peers::new(view.me(), address, intent, &facts, &answering, eligibility),
                serves: datapath.floating.contains(&address),
                asked: &asked,
                hands_over,
                has_lost_tunnel: datapath.has_lost_tunnel(),
            };
            let row = candidate.tick(&mut self.rtnl, &round)?;
            gossip.put(RowKey::Address(address), RowBody::Address(row))?;
        }

        for &address in intent.fields.cluster.address_movers.keys() {
            let round = FollowerRound {
                now: self.started.elapsed(),
                host: &self.host,
                me: view.me(),
                intent,
                facts: &facts,
                serves: datapath.floating.contains(&address),
                hands_over,
                has_lost_tunnel: datapath.has_lost_tunnel(),
            };
            let follower = self.followers.entry(address).or_default();
            let row = follower.tick(&mut self.rtnl, address, &round);
            gossip.put(RowKey::Address(address), RowBody::Address(row))?;
        }

        let current = self.candidates.keys().chain(self.followers.keys()).copied().collect();
        for gone in self.published.difference(&current) {
            gossip.remove(RowKey::Address(*gone));
        }
        self.published = current;
        Ok(())
    }

    /// Refreshes the cached state of the host and of the intent.
    fn observe(&mut self, intent: &Intent) -> Result<(), RtnlError> {
        // Read again after taking an address: the kernel reports a new IPv6 address only once it is no longer
        // tentative, which takes seconds on a busy host.
        let has_taken = self.candidates.values().any(|candidate| candidate.has_taken)
            || self.followers.values().any(|follower| follower.has_taken);
        if self.events.discard_queued()? || has_taken {
            self.host = HostLinks::read(&mut self.rtnl)?;
        }

        if self.revision != intent.revision {
            self.revision = intent.revision;
            let movers = &intent.fields.cluster.address_movers;
            self.followers.retain(|address, _| movers.contains_key(address));
            let addresses = intent.fields.cluster.addresses.iter();
            self.eligibility = addresses
                .filter(|(address, _)| !movers.contains_key(address))
                .map(|(address, spec)| (*address, Eligibility::new(intent, spec)))
                .collect();
        }
        Ok(())
    }

    /// Drops the addresses that the cluster no longer has, those whose device has left their subnet, and those that a
    /// job has moved to another node.
    fn remove_unwanted(&mut self, intent: &Intent, me: NodeId) -> Result<(), RtnlError> {
        let belongs_on = |address: IpAddr, device: u32| {
            self.eligibility.contains_key(&address)
                && self
                    .host
                    .attachment(address)
                    .is_some_and(|link| link.device.index == device)
        };
        self.candidates
            .retain(|address, candidate| belongs_on(*address, candidate.device));

        // Another machine's probe at the very moment of the takeover leaves an IPv6 address tentative for good.
        let any_tentative = self.host.floating.iter().any(|entry| entry.tentative);
        self.tentative_ticks = if any_tentative { self.tentative_ticks + 1 } else { 0 };
        let is_stuck = self.tentative_ticks > MAX_TENTATIVE_TICKS;

        let is_unwanted = |entry: &Address| {
            let address = entry.net.addr();
            let is_wanted =
                belongs_on(address, entry.index) || wanted_device(&self.host, intent, me, address) == Some(entry.index);
            (entry.tentative && is_stuck) || !is_wanted
        };
        if self.host.floating.iter().any(is_unwanted) {
            self.rtnl.remove_floating_addresses(is_unwanted)?;
            self.host.floating = self.rtnl.floating_addresses()?;
        }
        Ok(())
    }
}
