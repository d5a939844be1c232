//! Problems of HTTPS and of images, which only the leader knows.

use axum::extract::State;
use model::ApiError;
use netd_leader::images;
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use serde::{Deserialize, Serialize};

use super::https;
use crate::{
    ApiState,
    forward::stream_query::from_leader,
    http::answer::{Answer, Fail},
};

pub(crate) const PATH: &str = "/internal/problems";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LeaderProblems {
    pub(crate) https: Vec<String>,
    pub(crate) images: Vec<String>,
}

fn collect(c: &ClusterMember, m: &Manager) -> LeaderProblems {
    LeaderProblems {
        https: https::problems(c, m),
        images: images::problems(c),
    }
}

pub(crate) async fn get(State(d): State<ApiState>) -> Result<Answer<LeaderProblems>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(collect(&c, &*c.manager()?)))
}

/// On any node.
pub(crate) async fn read(c: &ClusterMember) -> Result<LeaderProblems, ApiError> {
    let intent = c.intent();
    if !netd_https::has_routes(&intent)
        && intent
            .services
            .values()
            .all(|service| service.spec.run().image.is_none())
    {
        return Ok(LeaderProblems::default());
    }
    from_leader(c, PATH, |m| collect(c, m)).await
}
