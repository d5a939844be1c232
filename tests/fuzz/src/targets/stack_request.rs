//! The fuzz target for the body of `PUT /v1/stacks/NAME`, which it plans and takes through its moves.

use model::{Intent, api::StackSpec};
use netd_deployments::deploy::{NoWaits, Phase, Progress, Surroundings, draft, next_moves};

const REQUEST: &str = r#"{"prune":true,"networks":{"net":{}},"services":{
    "db":{"spec":{"networks":["net"],"run":{"image":"db","mounts":[{"source":"rows","target":"/data"}]}},
        "pre_start":[{"name":"db-1","spec":{"run":{"image":"db"}}}]},
    "migrate":{"spec":{"job":{},"command":["true"]},"depends_on":{"db":{"ready":true},"web":{"optional":true}}},
    "web":{"spec":{"networks":["net"],"labels":{"netd.https":"a.test=80"}},"depends_on":{"migrate":{}},"seen":0}}}"#;

pub(super) fn open(bytes: &[u8]) {
    let _ = deploy(bytes);
}

/// Returns the progress with which the deployment stops, or `None` if the request is refused.
fn deploy(bytes: &[u8]) -> Option<Progress> {
    let request: StackSpec = serde_json::from_slice(bytes).ok()?;
    let intent = Intent::default();
    let around = Surroundings {
        stack: "shop",
        intent: &intent,
        id: 1,
        ended: [].into(),
        stranded: [].into(),
        inherit_guards: &|_, _| {},
    };
    let (plan, _) = draft(&request, &around).ok()?;

    let mut progress = Progress::default();
    while progress.phase != Phase::Ended {
        let moves = next_moves(&plan, &progress, &intent, &mut NoWaits);
        assert!(!moves.is_empty(), "the deployment waits for nothing: {progress:?}");
        moves.into_iter().for_each(|next| progress.apply(next.event));
    }
    Some(progress)
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    vec![REQUEST.into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_is_deployed() {
        assert_eq!(deploy(REQUEST.as_bytes()).unwrap().stages.len(), 3);
    }
}
