//! Fetches the problems of HTTPS, pushed images and pending moves, for `netctl status` and `netctl doctor`.
//!
//! Only the leader runs these controllers, so other nodes ask it at the internal route [`PATH`].

use axum::extract::State;
use model::ApiError;
use netd_leader::{images, volumes::pending_moves};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use serde::{Deserialize, Serialize};

use super::{https, volumes::moves::describe_failure};
use crate::{
    ApiState,
    forward::stream_query::query_leader,
    http::answer::{Answer, Fail},
};

pub(crate) const PATH: &str = "/internal/problems";

/// Messages for users, by controller.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LeaderProblems {
    pub(crate) https: Vec<String>,
    pub(crate) images: Vec<String>,
    pub(crate) moves: Vec<String>,
}

fn collect(member: &ClusterMember, manager: &Manager) -> LeaderProblems {
    LeaderProblems {
        https: https::problems(member, manager),
        images: images::problems(member),
        moves: pending_moves::list(member)
            .iter()
            .filter_map(|(name, pending)| describe_failure(&member.intent(), name, pending))
            .collect(),
    }
}

/// Handles [`PATH`] on the leader.
pub(crate) async fn get(State(daemon): State<ApiState>) -> Result<Answer<LeaderProblems>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(collect(&member, &*member.manager()?)))
}

/// Returns the leader's problems on any node. Does not ask if the cluster uses neither HTTPS nor images.
pub(crate) async fn read(member: &ClusterMember) -> Result<LeaderProblems, ApiError> {
    let intent = member.intent();
    let uses_images = intent
        .services
        .values()
        .any(|service| service.spec.run().image.is_some());
    if !uses_images && !netd_https::has_routes(&intent) {
        return Ok(LeaderProblems::default());
    }
    query_leader(member, PATH, |manager| collect(member, manager)).await
}
