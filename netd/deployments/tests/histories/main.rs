//! Random histories of updates, failures, rollbacks, renames and moves of routes, through all clients' requests.
//! No guard may be lost unless a request has removed it. `PROPTEST_CASES` sets the number of histories.

#![cfg(test)]

mod leader;
mod oracle;
mod requests;

use model::{Intent, Name, https::routes_of, intent::RolloutState};
use proptest::{
    prelude::*,
    test_runner::{RngSeed, TestRunner},
};

use leader::Leader;
use oracle::{Attempt, try_everything};
use requests::{Request, any_name, any_request};

#[test]
fn no_guard_is_lost_unless_a_request_removes_it() {
    play_histories(true, ProptestConfig::default()).unwrap();
}

#[test]
fn the_histories_find_a_guard_that_an_automatic_rollback_loses() {
    let config = ProptestConfig {
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    };
    let failure = play_histories(false, config).unwrap_err();
    assert!(failure.contains("Fail lets"), "{failure}");
}

fn play_histories(keeps_guards: bool, config: ProptestConfig) -> Result<(), String> {
    let mut runner = TestRunner::new(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..config
    });
    let histories = proptest::collection::vec((any_name(), any_request()), 1..60);
    let result = runner.run(&histories, |history| {
        let mut leader = Leader::new(keeps_guards);
        for (name, request) in &history {
            let before = leader.intent();
            // Many random requests are refused. They must lose no guard either.
            let warnings = leader.serve(name, request).unwrap_or_default();
            check_step(name, request, &warnings, &before, &leader.intent())?;
            if matches!(request, Request::Fail) {
                check_automatic_rollback(name, &before, &leader.intent())?;
            }
        }
        Ok(())
    });
    result.map_err(|failure| format!("{failure:?}"))
}

/// Fails if somebody gets in who did not before, and the request does not explain that.
fn check_step(
    name: &Name,
    request: &Request,
    warnings: &[String],
    before: &Intent,
    after: &Intent,
) -> Result<(), TestCaseError> {
    let earlier = try_everything(before);
    for (attempt, now) in try_everything(after)
        .iter()
        .filter(|(_, arrival)| arrival.obstacles.is_empty())
    {
        let was = earlier.get(attempt);
        let is_asked_for = was.map_or(request.opens(attempt), |was| {
            let holder = &before.services[&was.service].spec;
            was.obstacles
                .iter()
                .all(|obstacle| request.removes(name, *obstacle, holder, was, now))
        });
        let is_announced = matches!(request, Request::Rollback) && !warnings.is_empty();
        prop_assert!(
            is_asked_for || is_announced,
            "{request:?} lets {attempt:?} into {}, after {was:?}",
            now.service
        );
    }
    Ok(())
}

/// Checks that a failed update returns to the previous tasks, opens nothing that those had closed, and takes no route.
fn check_automatic_rollback(name: &Name, before: &Intent, after: &Intent) -> Result<(), TestCaseError> {
    let state_in = |intent: &Intent| Some(intent.services.get(name)?.rollout.as_ref()?.state);
    if state_in(before) != Some(RolloutState::Updating) {
        return Ok(());
    }
    let failed = &before.services[name];
    let restored = &after.services[name];
    let previous = failed.previous.as_deref().unwrap();

    let others = before.services.iter().filter(|(other, _)| *other != name);
    let taken = Vec::from_iter(others.flat_map(|(_, other)| routes_of(&other.spec).into_keys()));
    let count_shared = |spec| routes_of(spec).keys().filter(|key| taken.contains(key)).count();
    prop_assert!(count_shared(&restored.spec) <= count_shared(&failed.spec));

    // In the middle of a move, a restored guard can change which service serves the route. The update then pauses.
    if state_in(after) == Some(RolloutState::Paused) && count_shared(&failed.spec) > 0 {
        return Ok(());
    }
    prop_assert!(
        !previous.replaces(&restored.spec),
        "{:?}",
        restored.rollout.as_ref().map(|rollout| &rollout.message)
    );

    let of_previous = try_everything(&netd_deployments::guards::intent_of([(name, previous)]));
    let mut of_restored = try_everything(after);
    of_restored.retain(|_, arrival| arrival.service == *name);
    for (attempt, _) in of_restored.iter().filter(|(_, arrival)| arrival.obstacles.is_empty()) {
        let was_admitted = match (attempt, of_previous.get(attempt)) {
            // The newer password holds, and so does a route that shields another service's path.
            (Attempt::Request(_, _, Some(_)), Some(was)) => !was.obstacles.contains(&oracle::Obstacle::List),
            (Attempt::Request(..), None) => true,
            (_, was) => was.is_some_and(|was| was.obstacles.is_empty()),
        };
        prop_assert!(was_admitted, "{attempt:?} passes only the failed specification");
    }
    Ok(())
}
