//! The handlers of `/swarm`, `/swarm/update` and `/swarm/unlockkey`: the cluster's settings, tokens and keys.

use std::time::{Duration, Instant};

use model::{
    api::{CaRotate, ChangeAnswer, ClusterUpdate, ClusterView, CustodyView, TokenAnswer, TokenRotate, UnlockKeyAnswer},
    intent::Role,
};
use netd_swarm::{
    Error, Result,
    cluster::{self, Spec},
    json::from_slice,
    parse_version,
};
use serde_json::json;

use crate::{
    api::Api,
    http::{Answer, Request, Response},
};

/// The longest wait for a rotation of the CA to end, or to become visible.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fetches the cluster's settings. This is cheap, since a manager answers from its memory.
pub(crate) async fn view(api: &Api) -> Result<ClusterView> {
    Ok(api.netd.get("/v1/cluster").await?)
}

pub(crate) async fn inspect(api: &Api) -> Answer {
    api.mirror.manager().await?;
    let mut swarm = cluster::to_docker(&view(api).await?);
    for (key, role) in [("Worker", "worker"), ("Manager", "manager")] {
        let answer: TokenAnswer = api.netd.get(&format!("/v1/cluster/token?role={role}")).await?;
        swarm["JoinTokens"][key] = json!(cluster::join_token(&answer.token));
    }
    Ok(Response::ok(&swarm))
}

/// Applies a new `Spec`, and then rotates the tokens and the unlock key that the query names.
pub(crate) async fn update(api: &Api, mut request: Request) -> Answer {
    api.mirror.manager().await?;
    let spec: Spec = from_slice(&request.bytes().await?)?;
    let version = parse_version("swarm", request.query.text("version"))?;

    let before = view(api).await?;
    spec.check(Some(&before))?;
    if version != before.meta.version {
        return Err(Error::out_of_sequence());
    }

    apply(api, &before, spec.update(&before), spec.rotation(&before)).await?;

    for (flag, role) in [
        ("rotateWorkerToken", Role::Worker),
        ("rotateManagerToken", Role::Manager),
    ] {
        if request.query.flag(flag) {
            let _: TokenAnswer = api.netd.post("/v1/cluster/token", &TokenRotate { role }).await?;
        }
    }
    if request.query.flag("rotateManagerUnlockKey") && view(api).await?.settings.autolock {
        let _: UnlockKeyAnswer = api.netd.post("/v1/cluster/unlock-key", &json!({})).await?;
    }
    Ok(Response::empty(200))
}

/// Applies `update`, and then starts `rotation`. Fails if the settings have changed since `before`.
pub(crate) async fn apply(
    api: &Api,
    before: &ClusterView,
    update: ClusterUpdate,
    rotation: Option<CaRotate>,
) -> Result<()> {
    if !update.set.is_empty() || !update.annotations.is_empty() {
        let netd = api
            .netd
            .with_header("If-Match", &format!("\"{}\"", before.meta.version));
        let _: ChangeAnswer = netd.post("/v1/cluster/update", &update).await?;
    }

    if let Some(rotation) = rotation {
        // Swarm accepts a rotation during another one. netd does not, so wait for its end.
        let old = poll_view(api, |view| !view.ca_rotating).await?;
        let _: CustodyView = api.netd.post("/v1/cluster/ca/rotate", &rotation).await?;
        // Wait until the rotation shows. Otherwise the client would take the old root for the result.
        poll_view(api, |view| view.ca_rotating || view.root != old.root).await?;
    }
    Ok(())
}

/// Returns the first view that is `wanted`, or the last one at the timeout.
async fn poll_view(api: &Api, wanted: impl Fn(&ClusterView) -> bool) -> Result<ClusterView> {
    let start = Instant::now();
    loop {
        let view = view(api).await?;
        if wanted(&view) || start.elapsed() > ROTATION_TIMEOUT {
            return Ok(view);
        }
        tokio::time::sleep(ROTATION_POLL_INTERVAL).await;
    }
}

pub(crate) async fn unlock_key(api: &Api) -> Answer {
    api.mirror.manager().await?;
    let key = if view(api).await?.settings.autolock {
        cluster::unlock_key(&api.netd.get::<UnlockKeyAnswer>("/v1/cluster/unlock-key").await?.key)
    } else {
        String::new()
    };
    Ok(Response::ok(&json!({"UnlockKey": key})))
}
