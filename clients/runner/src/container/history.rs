//! Decides which ended containers stay, for `docker logs`, `inspect` and `cp`.
//!
//! As in Swarm, each *slot* (replica number) of a service keeps its newest containers, up to a limit. They go
//! when the service or the slot is removed. The sweep asks this module before it removes any container.

use std::collections::{BTreeMap, BTreeSet};

use model::{Code, EndpointId, api::ServiceInfo, intent::RolloutState, spec::Mode};

use super::engine::{Engine, ServiceKey};

/// Marks a container that stays after its end.
pub(super) const HISTORY_LABEL: &str = "netd.history";

/// A container with [`HISTORY_LABEL`] that has ended, or that a task still claims.
pub(super) struct Candidate {
    pub(super) name: String,
    pub(super) service: ServiceKey,
    pub(super) slot: u32,
    pub(super) claimed: bool,
}

impl Candidate {
    /// Returns `None` unless the labels mark a task's container with a history.
    pub(super) fn new(name: String, labels: &BTreeMap<String, String>, claimed: bool) -> Option<Candidate> {
        labels.get(HISTORY_LABEL)?;
        let (service, slot) = labels.get("netd.task")?.parse::<EndpointId>().ok()?.slot()?;
        let id = labels.get("com.docker.swarm.service.id")?.clone();
        Some(Candidate {
            name,
            service: (service, id),
            slot,
            claimed,
        })
    }
}

impl Engine {
    /// Sets the most containers of a slot, the current one included.
    pub(crate) fn set_history_limit(&self, limit: u64) {
        if self.state().history_limit.replace(limit).is_some_and(|old| old > limit) {
            self.shared.released.notify_one();
        }
    }

    /// Returns the names of the ended containers to keep. `candidates` must have the newest first.
    ///
    /// Also records the *dormant* services, which have only ended containers here, for [`Self::has_orphans`].
    pub(super) async fn select_history(&self, candidates: &[Candidate]) -> BTreeSet<String> {
        let with_ended = services_of(candidates, |candidate| !candidate.claimed);
        let with_claimed = services_of(candidates, |candidate| candidate.claimed);
        let dormant = &with_ended - &with_claimed;
        let last_slots = self.last_slots(with_ended).await;

        let mut state = self.state();
        state.dormant = dormant;
        // The containers of a removed service go in this sweep, so it needs no further polling.
        state.dormant.retain(|service| last_slots.get(service) != Some(&None));
        select_kept(candidates, &last_slots, state.history_limit.unwrap_or(u64::MAX))
    }

    /// Whether a service that has only ended containers here was removed. This needs polling, because such a
    /// removal ends no task on this node.
    pub(super) async fn has_orphans(&self) -> bool {
        let dormant = self.state().dormant.clone();
        self.last_slots(dormant).await.values().any(Option::is_none)
    }

    /// Asks netd for each service's highest slot that has a history.
    ///
    /// The value is `None` for a removed service. A service has no entry if netd did not answer.
    async fn last_slots(&self, services: BTreeSet<ServiceKey>) -> BTreeMap<ServiceKey, Option<u32>> {
        let mut found = BTreeMap::new();
        for (name, id) in services {
            let last = match self
                .shared
                .netd
                .get::<ServiceInfo>(&format!("/v1/services/{name}"))
                .await
            {
                Ok(info) if info.meta.id == id => Some(last_slot(&info)),
                // A later service has taken the name.
                Ok(_) => None,
                Err(e) if matches!(e.code, Code::NotFound | Code::NoCluster) => None,
                Err(_) => break,
            };
            found.insert((name, id), last);
        }
        found
    }
}

fn services_of(candidates: &[Candidate], is_selected: fn(&Candidate) -> bool) -> BTreeSet<ServiceKey> {
    candidates
        .iter()
        .filter(|candidate| is_selected(candidate))
        .map(|candidate| candidate.service.clone())
        .collect()
}

/// Returns the highest slot that has a history.
///
/// Slots that scaling has removed have none. The extra slot of a start-first update has, if the update failed.
fn last_slot(ServiceInfo { service, .. }: &ServiceInfo) -> u32 {
    let unfinished = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state != RolloutState::Completed);
    match unfinished || service.spec.mode == Mode::Global {
        true => u32::MAX,
        false => service.spec.replicas,
    }
}

/// Picks the newest ended containers of each slot. A claimed container counts towards the slot's `limit`.
fn select_kept(
    candidates: &[Candidate],
    last_slots: &BTreeMap<ServiceKey, Option<u32>>,
    limit: u64,
) -> BTreeSet<String> {
    let claimed = candidates.iter().filter(|candidate| candidate.claimed);
    let mut counts: BTreeMap<_, u64> = claimed
        .map(|candidate| ((&candidate.service, candidate.slot), 1))
        .collect();

    let mut kept = BTreeSet::new();
    for candidate in candidates.iter().filter(|candidate| !candidate.claimed) {
        let slot = (&candidate.service, candidate.slot);
        let has_history = match last_slots.get(&candidate.service) {
            // netd did not answer, so assume that the slot still exists.
            None => true,
            // The service was removed.
            Some(None) => false,
            // A slot beyond the last keeps its history while it has a claimed container.
            Some(Some(last)) => candidate.slot <= *last || counts.contains_key(&slot),
        };
        if !has_history {
            continue;
        }

        let count = counts.entry(slot).or_default();
        *count += 1;
        if *count <= limit {
            kept.insert(candidate.name.clone());
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_keeps_its_newest_containers_while_it_exists() {
        let service: ServiceKey = ("web".parse().unwrap(), "id".into());
        let candidates = [("now", 1), ("a", 1), ("b", 1), ("c", 2), ("d", 2), ("e", 2), ("f", 3)];
        let candidates = candidates.map(|(name, slot)| Candidate {
            name: name.into(),
            service: service.clone(),
            slot,
            claimed: name == "now",
        });
        for (answer, kept) in [(Some(Some(2)), "acd"), (Some(None), ""), (None, "acdf")] {
            let last_slots = answer.map(|last| (service.clone(), last)).into_iter().collect();
            assert_eq!(String::from_iter(select_kept(&candidates, &last_slots, 2)), kept);
        }
    }
}
