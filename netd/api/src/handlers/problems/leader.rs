//! Fetches the problems of HTTPS, pushed images, pending moves and deployments, for `netctl status`. `netctl doctor`
//! shows those of HTTPS and images too.
//!
//! Only the leader runs these controllers, so other nodes ask it at the internal route [`PATH`].

use axum::extract::State;
use model::{ApiError, STACK_LABEL, problem::Problem};
use netd_leader::{deployments, images, volumes::pending_moves};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use serde::{Deserialize, Serialize};

use crate::{
    ApiState,
    forward::stream_query::query_leader,
    handlers::{https, volumes::moves::describe_failure},
    http::{
        answer::{Answer, Fail},
        labels,
    },
};

pub(crate) const PATH: &str = "/internal/problems";

/// The answer at [`PATH`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LeaderProblems {
    details: Vec<Problem>,
}

impl LeaderProblems {
    fn collect(member: &ClusterMember, manager: &Manager) -> LeaderProblems {
        let https = https::problems(member, manager);
        let images = images::problems(member);
        let moves = Vec::from_iter(
            pending_moves::list(member)
                .iter()
                .filter_map(|(name, pending)| describe_failure(&member.intent(), name, pending)),
        );
        LeaderProblems {
            details: [https, images, moves, deployments::problems(manager)].concat(),
        }
    }
}

/// Handles [`PATH`] on the leader.
pub(crate) async fn get(State(daemon): State<ApiState>) -> Result<Answer<LeaderProblems>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(LeaderProblems::collect(&member, &*member.manager()?)))
}

/// Returns the leader's problems on any node. Does not ask if the cluster has no routes, containers or stacks, since
/// all of these problems need one of those.
pub(crate) async fn read(member: &ClusterMember) -> Result<Vec<Problem>, ApiError> {
    let intent = member.intent();
    let uses_images = intent
        .services
        .values()
        .any(|service| service.spec.run().image.is_some());
    // An unfinished deployment may have left its stack nothing but a network.
    let has_stack_network = intent
        .networks
        .keys()
        .any(|name| labels::of_network(&intent, name).contains_key(STACK_LABEL));
    if !uses_images && !has_stack_network && !netd_https::has_routes(&intent) {
        return Ok(Vec::new());
    }

    let answer = query_leader(member, PATH, |manager| LeaderProblems::collect(member, manager)).await?;
    Ok(answer.details)
}
