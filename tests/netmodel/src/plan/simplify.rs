//! The steps by which shrinking makes a recipe smaller.

use std::fmt;

use super::Recipe;
use super::feature::{CLUSTER_GROUPS, Feature, Features, Group, SERVICE_GROUPS};
use crate::spec::ServiceId;

#[derive(Debug, Clone, Copy)]
pub enum Simplification {
    DropService(ServiceId),
    /// Returns a setting's group to its default.
    DropSetting(Feature),
    /// Returns a group of a service to its default.
    DropFeature(ServiceId, Feature),
}

impl Recipe {
    /// The largest steps come first.
    pub fn simplifications(&self) -> Vec<Simplification> {
        let mut steps = Vec::from_iter(self.services.keys().rev().copied().map(Simplification::DropService));
        let settings = self.settings.without(Features::defaults(CLUSTER_GROUPS));
        steps.extend(settings.iter().map(Simplification::DropSetting));

        for (id, features) in &self.services {
            let features = features.without(Features::of_plain_service());
            steps.extend(features.iter().map(|feature| Simplification::DropFeature(*id, feature)));
        }
        steps
    }

    /// Returns `None` if the result is invalid, or the same cluster.
    pub fn simplified(&self, step: Simplification) -> Option<Recipe> {
        let mut smaller = self.clone();
        match step {
            Simplification::DropService(id) => drop(smaller.services.remove(&id)),
            Simplification::DropSetting(feature) => {
                smaller.settings = self.settings.with(default_for(CLUSTER_GROUPS, feature)?);
            }
            Simplification::DropFeature(id, feature) => {
                let features = smaller.services.get_mut(&id)?;
                *features = features.with(default_for(SERVICE_GROUPS, feature)?);
            }
        }
        (smaller.is_valid() && smaller.cluster() != self.cluster()).then_some(smaller)
    }
}

fn default_for(groups: &[Group], feature: Feature) -> Option<Feature> {
    groups
        .iter()
        .find(|group| group.contains(&feature))
        .map(|group| group[0])
}

impl fmt::Display for Simplification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Simplification::DropService(id) => write!(f, "{id}"),
            Simplification::DropSetting(feature) => write!(f, "{feature:?}"),
            Simplification::DropFeature(id, feature) => write!(f, "{feature:?} at {id}"),
        }
    }
}
