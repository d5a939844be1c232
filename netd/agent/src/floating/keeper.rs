//! Makes this host's floating addresses and their rows follow the intent and the elections.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    error::Error,
    net::IpAddr,
    sync::Arc,
    time::Instant,
};

use cluster::floating::{Eligibility, Peers};
use kernel::rtnl::{Address, Events, Rtnl, RtnlError};
use model::{Intent, RowBody, RowKey};

use super::{
    candidate::{Candidate, Round},
    links::HostLinks,
};
use crate::{gossip::Gossip, local_view::LocalView};

/// An address that is tentative for so many ticks will stay so.
const MAX_TENTATIVE_TICKS: u32 = 50;

pub(super) struct Keeper {
    rtnl: Rtnl,
    events: Events,
    host: HostLinks,
    candidates: BTreeMap<IpAddr, Candidate>,
    /// Of the intent at `revision`.
    eligibility: BTreeMap<IpAddr, Eligibility>,
    revision: u64,
    /// The addresses that have a row, also from before a restart.
    published: BTreeSet<IpAddr>,
    started: Instant,
    tentative_ticks: u32,
}

impl Keeper {
    pub(super) fn open(gossip: &Gossip) -> Result<Keeper, RtnlError> {
        let events = Events::open()?;
        let mut rtnl = Rtnl::open()?;
        let published = gossip.own_keys().into_iter().filter_map(|key| match key {
            RowKey::Address(address) => Some(address),
            _ => None,
        });
        Ok(Keeper {
            host: HostLinks::read(&mut rtnl)?,
            rtnl,
            events,
            candidates: BTreeMap::new(),
            eligibility: BTreeMap::new(),
            revision: 0,
            published: published.collect(),
            started: Instant::now(),
            tentative_ticks: 0,
        })
    }

    /// `served` has the addresses that the data path knows. Blocking.
    pub(super) fn tick(
        &mut self,
        intent: &Arc<Intent>,
        view: &LocalView,
        gossip: &Gossip,
        served: &BTreeSet<IpAddr>,
        hands_over: bool,
    ) -> Result<(), Box<dyn Error>> {
        self.observe(intent)?;
        self.remove_unwanted()?;
        let facts = view.facts();
        let answering = gossip.answering();
        let asked = std::cell::RefCell::default();
        for (&address, eligibility) in &self.eligibility {
            let Some(at) = self.host.attachment(address) else {
                continue;
            };
            let candidate = match self.candidates.entry(address) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Candidate::open(at.device.index, address)?),
            };
            let round = Round {
                now: self.started.elapsed(),
                host: &self.host,
                at,
                me: view.me(),
                intent,
                facts: &facts,
                answering: &answering,
                peers: Peers::new(view.me(), address, intent, &facts, &answering, eligibility),
                serves: served.contains(&address),
                asked: &asked,
                hands_over,
            };
            let row = candidate.tick(&mut self.rtnl, &round)?;
            gossip.put(RowKey::Address(address), RowBody::Address(row))?;
        }
        let current = self.candidates.keys().copied().collect();
        for gone in self.published.difference(&current) {
            gossip.remove(RowKey::Address(*gone));
        }
        self.published = current;
        Ok(())
    }

    fn observe(&mut self, intent: &Intent) -> Result<(), RtnlError> {
        // The kernel reports a new IPv6 address only once it is no longer tentative, which takes seconds on a busy host.
        if self.events.discard_queued()? || self.candidates.values().any(|candidate| candidate.has_taken) {
            self.host = HostLinks::read(&mut self.rtnl)?;
        }
        if self.revision != intent.revision {
            self.revision = intent.revision;
            let all = intent.fields.cluster.addresses.iter();
            self.eligibility = all
                .map(|(address, spec)| (*address, Eligibility::new(intent, spec)))
                .collect();
        }
        Ok(())
    }

    /// Drops the addresses that the cluster no longer has, and those whose device has left their subnet.
    fn remove_unwanted(&mut self) -> Result<(), RtnlError> {
        let belongs = |address: IpAddr, device: u32| {
            self.eligibility.contains_key(&address)
                && self
                    .host
                    .attachment(address)
                    .is_some_and(|at| at.device.index == device)
        };
        self.candidates
            .retain(|address, candidate| belongs(*address, candidate.device));
        // Another machine's probe at the very moment of the takeover leaves an IPv6 address tentative for good.
        let any_tentative = self.host.floating.iter().any(|a| a.tentative);
        self.tentative_ticks = if any_tentative { self.tentative_ticks + 1 } else { 0 };
        let is_stuck = self.tentative_ticks > MAX_TENTATIVE_TICKS;
        let unwanted = |a: &Address| (a.tentative && is_stuck) || !belongs(a.net.addr(), a.index);
        if self.host.floating.iter().any(unwanted) {
            self.rtnl.remove_floating_addresses(unwanted)?;
            self.host.floating = self.rtnl.floating_addresses()?;
        }
        Ok(())
    }
}
