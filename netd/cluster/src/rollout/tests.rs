//! Table and property tests of rollouts, with the real state machine and simulated runners.

mod any_events;
mod data_waits;
mod failures;
mod frozen_nodes;
mod health;
mod moves;
mod pace;
mod world;

use model::{
    ServiceSpec,
    intent::{Rollout, RolloutState},
    spec::{FailureAction, Health, Order, Probe, RollingUpdate},
};

use super::*;
use world::{WRONG, World, observed, spec};

fn rules(parallelism: u32, order: Order, action: FailureAction) -> RollingUpdate {
    RollingUpdate {
        parallelism,
        order,
        failure_action: action,
        monitor_ms: 500,
        ..RollingUpdate::default()
    }
}

fn with(command: &str, replicas: u32, update: RollingUpdate) -> ServiceSpec {
    ServiceSpec {
        replicas,
        update: update.clone(),
        rollback: RollingUpdate {
            failure_action: FailureAction::Pause,
            ..update
        },
        ..spec(command)
    }
}

fn rollout(w: &World) -> Rollout {
    w.service().rollout.clone().expect("a rollout")
}

/// The default rules, with another action.
fn usual(action: FailureAction) -> RollingUpdate {
    RollingUpdate {
        failure_action: action,
        ..RollingUpdate::default()
    }
}
