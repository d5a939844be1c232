//! Decides which ended containers stay, for `docker logs`, `inspect` and `cp`.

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

    /// The names of those that stay. `candidates` has the newest first.
    pub(super) async fn history(&self, candidates: &[Candidate]) -> BTreeSet<String> {
        let services = |claimed| -> BTreeSet<ServiceKey> {
            let some = candidates.iter().filter(|c| c.claimed == claimed);
            some.map(|c| c.service.clone()).collect()
        };
        let last_slots = self.last_slots(services(false)).await;
        let mut state = self.state();
        state.dormant = &services(false) - &services(true);
        state.dormant.retain(|service| last_slots.get(service) != Some(&None));
        select(candidates, &last_slots, state.history_limit.unwrap_or(u64::MAX))
    }

    /// Whether a service that has only ended containers here is gone. No task's end would tell.
    pub(super) async fn has_orphans(&self) -> bool {
        let dormant = self.state().dormant.clone();
        self.last_slots(dormant).await.values().any(Option::is_none)
    }

    /// The highest slot with a history; `None` for a removed service. Lacks the services for which netd gave no answer.
    async fn last_slots(&self, services: BTreeSet<ServiceKey>) -> BTreeMap<ServiceKey, Option<u32>> {
        let mut found = BTreeMap::new();
        for (name, id) in services {
            let last = match self
                .shared
                .netd
                .get::<ServiceInfo>(&format!("/v1/services/{name}"))
                .await
            {
                Ok(info) => (info.meta.id == id).then(|| last_slot(&info)),
                Err(e) if matches!(e.code, Code::NotFound | Code::NoCluster) => None,
                Err(_) => break,
            };
            found.insert((name, id), last);
        }
        found
    }
}

/// Slots that scaling has removed have no history. The extra slot of a start-first update has, if the update failed.
fn last_slot(ServiceInfo { service, .. }: &ServiceInfo) -> u32 {
    let unfinished = service
        .rollout
        .as_ref()
        .is_some_and(|r| r.state != RolloutState::Completed);
    match unfinished || service.spec.mode == Mode::Global {
        true => u32::MAX,
        false => service.spec.replicas,
    }
}

fn select(candidates: &[Candidate], last_slots: &BTreeMap<ServiceKey, Option<u32>>, limit: u64) -> BTreeSet<String> {
    let claimed = candidates.iter().filter(|c| c.claimed);
    let mut counts: BTreeMap<_, u64> = claimed.map(|c| ((&c.service, c.slot), 1)).collect();
    let mut kept = BTreeSet::new();
    for c in candidates.iter().filter(|c| !c.claimed) {
        let in_use = counts.contains_key(&(&c.service, c.slot));
        let last = last_slots.get(&c.service).copied().unwrap_or(Some(u32::MAX));
        if last.is_some_and(|last| in_use || c.slot <= last) {
            let count = counts.entry((&c.service, c.slot)).or_default();
            *count += 1;
            kept.extend((*count <= limit).then(|| c.name.clone()));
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
            assert_eq!(String::from_iter(select(&candidates, &last_slots, 2)), kept);
        }
    }
}
