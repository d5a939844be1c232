//! The fixed table: few clusters that together have every valid pair of features.
//!
//! A pair counts in two ways:
//!
//! - *together*: one service has both features. The settings of its cluster count as its features.
//! - *across*: a client has the first feature, and another service of its cluster has the second.
//!
//! A port on one address hides the other features of that port from most clients. So in a service with such a
//! binding, those features count only in their pairs with the binding itself.
//!
//! The search is greedy, so the first clusters have the most pairs.

use rand::SeedableRng;
use rand::seq::SliceRandom;

use super::feature::{CLIENT_GROUPS, CLUSTER_GROUPS, Feature, Features, SERVICE_GROUPS};
use super::{GATEWAY, Random, Recipe, SERVICES};
use crate::spec::{Node, ServiceId};

/// The number of candidates among which the search chooses each cluster.
const CANDIDATES: usize = 4;
/// The last pairs are hard to fit together, so from this many on, the search has [`LATE_CANDIDATES`].
const FEW_PAIRS: u32 = 100;
const LATE_CANDIDATES: usize = 24;

/// The clusters of the table. Every call returns the same ones.
pub fn clusters() -> Vec<Recipe> {
    first_clusters(usize::MAX)
}

/// Ends the search after `limit` clusters, since the last ones take long to find in an emulated guest.
pub fn first_clusters(limit: usize) -> Vec<Recipe> {
    let mut random = Random::seed_from_u64(0);
    let mut missing = Pairs::all_valid();
    let mut table = Vec::new();
    while missing.count() > 0 && table.len() < limit {
        let count = if missing.count() > FEW_PAIRS {
            CANDIDATES
        } else {
            LATE_CANDIDATES
        };
        let candidates = (0..count).map(|_| fill_cluster(&missing, &mut random));
        if let Some((mut recipe, rest)) = candidates.min_by_key(|(_, rest)| rest.count())
            && rest.count() < missing.count()
        {
            pin_tasks(&mut recipe, &mut random);
            table.push(recipe);
            missing = rest;
        }
    }
    table
}

/// The number of valid pairs that `clusters` have, and the number of all.
pub fn coverage(clusters: &[Recipe]) -> (u32, u32) {
    let all = Pairs::all_valid();
    let mut missing = all.clone();
    for recipe in clusters {
        for id in recipe.services.keys() {
            missing.remove(recipe, *id);
        }
    }
    (all.count() - missing.count(), all.count())
}

/// Chooses a cluster with many of the `missing` pairs. Also returns those that are still missing then.
fn fill_cluster(missing: &Pairs, random: &mut Random) -> (Recipe, Pairs) {
    let mut missing = missing.clone();
    let mut recipe = Recipe {
        settings: Features::random(CLUSTER_GROUPS, random),
        ..Recipe::default()
    };
    for id in (0..SERVICES).map(ServiceId) {
        let features = choose_service(&recipe, id, &missing, random);
        recipe.services.insert(id, features);
        missing.remove(&recipe, id);
    }
    (recipe, missing)
}

/// Begins with a random service, and improves it one feature at a time.
fn choose_service(recipe: &Recipe, id: ServiceId, missing: &Pairs, random: &mut Random) -> Features {
    let fits = |features: Features| recipe.admits(id, features) && (id != GATEWAY || features.has(Feature::Gateway));
    let mut best = loop {
        let features = Features::random(SERVICE_GROUPS, random);
        if fits(features) {
            break features;
        }
    };

    let mut best_gain = missing.count_of(recipe, best);
    let mut changes = Vec::from_iter(Features::all(SERVICE_GROUPS).iter());
    for _ in 0..2 {
        changes.shuffle(random);
        for feature in &changes {
            let changed = best.with(*feature);
            let gain = missing.count_of(recipe, changed);
            if gain > best_gain && fits(changed) {
                (best, best_gain) = (changed, gain);
            }
        }
    }
    best
}

fn pin_tasks(recipe: &mut Recipe, random: &mut Random) {
    for (id, features) in &recipe.services {
        let mut nodes = Node::ALL.to_vec();
        nodes.shuffle(random);

        // A port of mode host answers only on a node with a task, so one task goes to the node with its address.
        let bound_node = [(Feature::OnSecondAddress, Node(2)), (Feature::OnIpv6Address, Node(1))];
        if let Some((_, node)) = bound_node.iter().find(|(feature, _)| features.has(*feature))
            && features.has(Feature::HostPorts)
        {
            nodes.sort_by_key(|other| other != node);
        }
        recipe.pinned.insert(*id, nodes);
    }
}

/// A set of pairs. Each list has the partners of a feature at that feature's number.
#[derive(Clone)]
struct Pairs {
    /// Each pair stands here twice, once for each of its features.
    together: Vec<Features>,
    /// By the client's feature.
    across: Vec<Features>,
}

impl Pairs {
    fn all_valid() -> Pairs {
        let of_services = Features::all(SERVICE_GROUPS);
        let of_clients = Features::all(CLIENT_GROUPS);
        let all = of_services.union(Features::all(CLUSTER_GROUPS));

        let mut pairs = Pairs {
            together: vec![Features::default(); all.len() as usize],
            across: vec![Features::default(); all.len() as usize],
        };
        for feature in all.iter() {
            pairs.together[feature as usize] = all.iter().filter(|other| can_meet(feature, *other)).collect();
            if of_clients.has(feature) {
                pairs.across[feature as usize] = of_services;
            }
        }
        pairs
    }

    fn count(&self) -> u32 {
        let sum = |partners: &[Features]| partners.iter().map(|partners| partners.len()).sum::<u32>();
        sum(&self.together) / 2 + sum(&self.across)
    }

    /// Estimates how many of these pairs a further service would add to `recipe`.
    fn count_of(&self, recipe: &Recipe, service: Features) -> u32 {
        let count = |pairs: &[Features], (firsts, seconds): (Features, Features)| -> u32 {
            firsts
                .iter()
                .map(|first| pairs[first as usize].intersection(seconds).len())
                .sum()
        };
        let together = together(recipe, service).map(|product| count(&self.together, product));
        let across = across(recipe, service, None).map(|product| count(&self.across, product));
        together.iter().chain(&across).sum()
    }

    /// Removes the pairs that the service `id` has in `recipe`.
    fn remove(&mut self, recipe: &Recipe, id: ServiceId) {
        let remove = |pairs: &mut [Features], (firsts, seconds): (Features, Features)| {
            for first in firsts.iter() {
                pairs[first as usize] = pairs[first as usize].without(seconds);
            }
        };
        let service = recipe.services[&id];
        for product in together(recipe, service) {
            remove(&mut self.together, product);
        }
        for product in across(recipe, service, Some(id)) {
            remove(&mut self.across, product);
        }
    }
}

/// The pairs that one service has: each feature of a tuple's first set with each of its second.
fn together(recipe: &Recipe, service: Features) -> [(Features, Features); 3] {
    let plain = service.in_plain_view().union(recipe.settings);
    let (binding, all) = (service.narrow_binding(), service.effective());
    [(plain, plain), (binding, all), (all, binding)]
}

/// Like [`together`], for the pairs that a service has as a client of the others, and as their server.
fn across(recipe: &Recipe, service: Features, own_id: Option<ServiceId>) -> [(Features, Features); 2] {
    let others = recipe.services.iter().filter(|(id, _)| Some(**id) != own_id);
    let others = others.fold(Features::default(), |all, (_, other)| all.union(other.in_plain_view()));
    let service = service.in_plain_view();
    [(service, others), (others, service)]
}

/// Whether one service can have both features, with each of them taking effect.
fn can_meet(one: Feature, other: Feature) -> bool {
    let are_in_one_group = !Features::from_iter([one]).with(other).has(one) || one == other;
    let is_ineffective = |first, second: Feature| first == Feature::Unpublished && second.is_about_ports();
    !are_in_one_group && !one.is_refused_with(other) && !is_ineffective(one, other) && !is_ineffective(other, one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_every_valid_pair_in_few_clusters() {
        let table = clusters();
        assert!(table.iter().all(Recipe::is_valid));
        assert!(table.len() <= 16, "{} clusters", table.len());
        assert_eq!(table, clusters());

        // This repeats the definition of a pair without the bookkeeping of `Pairs`.
        let services = table.iter().flat_map(|recipe| {
            let services = recipe.services.values();
            services.map(|features| features.effective().union(recipe.settings))
        });
        let services = Vec::from_iter(services);
        let all = Features::all(SERVICE_GROUPS).union(Features::all(CLUSTER_GROUPS));
        for one in all.iter() {
            for other in all.iter().filter(|other| can_meet(one, *other)) {
                let has_both = |service: &Features| service.has(one) && service.has(other);
                assert!(services.iter().any(has_both), "no service has {one:?} and {other:?}");
            }
        }

        let (covered, valid) = coverage(&table);
        assert_eq!(covered, valid);
        assert!(coverage(&table[..1]).0 < valid);
    }
}
