//! `/v1/cluster/...`

use axum::extract::State;
use model::{
    api::{
        AdvertiseAnswer, AloneAnswer, Backup, BackupAnswer, CaRotate, ClusterAdvertise, ClusterInit, ClusterInitAnswer,
        ClusterJoin, ClusterJoined, ClusterLeave, ClusterRenew, ClusterUnlock, CustodyView, Discover, Discovered, Done,
        MemberView, NodeHealth, QuorumView, Restore, TokenAnswer, TokenRotate, Transfer, TransferAnswer,
        UnlockKeyAnswer, Vote,
    },
    intent::Role,
};
use netd_lifecycle::{ClusterMember, discover};
use netd_manager::Manager;
use serde::Deserialize;

use crate::{
    ApiState,
    forward::{role_change::warning, stream_query::from_manager},
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
        parameters::Query,
    },
};

pub(crate) async fn init(
    State(d): State<ApiState>,
    Body(req): Body<ClusterInit>,
) -> Result<Answer<ClusterInitAnswer>, Fail> {
    Ok(Answer(d.init(req).await?))
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct JoinQuery {
    /// Join as a worker without open ports. The cluster must be encrypted.
    #[serde(default)]
    behind_nat: bool,
}

pub(crate) async fn join(
    State(d): State<ApiState>,
    Query(query): Query<JoinQuery>,
    Body(req): Body<ClusterJoin>,
) -> Result<Answer<ClusterJoined>, Fail> {
    Ok(Answer(d.join(req, query.behind_nat).await?))
}

pub(crate) async fn advertise(
    State(d): State<ApiState>,
    Body(req): Body<ClusterAdvertise>,
) -> Result<Answer<AdvertiseAnswer>, Fail> {
    Ok(Answer(d.advertise(req).await?))
}

pub(crate) async fn discover(State(d): State<ApiState>, Body(req): Body<Discover>) -> Result<Answer<Discovered>, Fail> {
    let addresses = discover::find(&req.url, &d.discover_context())
        .await
        .map_err(model::ApiError::from)?;
    Ok(Answer(Discovered { addresses }))
}

pub(crate) async fn leave(State(d): State<ApiState>, Body(req): Body<ClusterLeave>) -> Result<Answer<Done>, Fail> {
    d.leave(req.force).await?;
    Ok(Answer(Done {}))
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TokenQuery {
    role: Role,
}

pub(crate) async fn token(State(d): State<ApiState>, Query(q): Query<TokenQuery>) -> Result<Answer<TokenAnswer>, Fail> {
    let c = d.cluster()?;
    let m = c.manager()?;
    Ok(Answer(TokenAnswer {
        token: m.token(q.role)?,
        addr: m.rpc().to_owned(),
    }))
}

pub(crate) async fn rotate_token(
    State(d): State<ApiState>,
    Body(req): Body<TokenRotate>,
) -> Result<Answer<TokenAnswer>, Fail> {
    let c = d.cluster()?;
    let m = c.manager()?;
    Ok(Answer(TokenAnswer {
        token: m.rotate_token(req.role).await?,
        addr: m.rpc().to_owned(),
    }))
}

pub(crate) async fn renew(State(d): State<ApiState>, Body(req): Body<ClusterRenew>) -> Result<Answer<Done>, Fail> {
    d.renew(req).await?;
    Ok(Answer(Done {}))
}

pub(crate) async fn custody(State(d): State<ApiState>) -> Result<Answer<CustodyView>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.manager()?.custody()?))
}

pub(crate) async fn rotate_ca(
    State(d): State<ApiState>,
    Body(req): Body<CaRotate>,
) -> Result<Answer<CustodyView>, Fail> {
    let c = d.cluster()?;
    let m = c.manager()?;
    m.rotate_ca(&c.intent(), &req).await?;
    Ok(Answer(m.custody()?))
}

pub(crate) async fn unlock(State(d): State<ApiState>, Body(req): Body<ClusterUnlock>) -> Result<Answer<Done>, Fail> {
    d.unlock(req).await?;
    Ok(Answer(Done {}))
}

pub(crate) async fn unlock_key(State(d): State<ApiState>) -> Result<Answer<UnlockKeyAnswer>, Fail> {
    unlock_key_of(&d, false).await
}

pub(crate) async fn rotate_unlock_key(State(d): State<ApiState>) -> Result<Answer<UnlockKeyAnswer>, Fail> {
    unlock_key_of(&d, true).await
}

async fn unlock_key_of(d: &ApiState, rotate: bool) -> Result<Answer<UnlockKeyAnswer>, Fail> {
    let c = d.cluster()?;
    let key = c.manager()?.unlock_key(&c.intent(), rotate).await?;
    if rotate {
        d.seal(&c, Some(key.clone())).await?;
    }
    Ok(Answer(UnlockKeyAnswer { key: key.reveal() }))
}

pub(crate) async fn members(State(d): State<ApiState>) -> Result<Answer<Vec<MemberView>>, Fail> {
    let c = d.cluster()?;
    if c.manager_now().is_none()
        && let Ok(told) = from_manager(&c, "/v1/cluster/members").await
    {
        return Ok(Answer(told));
    }
    Ok(Answer(member_views(&c)))
}

/// Lists every node. Includes Raft status only if this node is a manager.
pub(crate) fn member_views(c: &ClusterMember) -> Vec<MemberView> {
    let (intent, facts) = (c.intent(), c.facts());
    let manager = c.manager_now();
    let raft = manager.as_ref().map(|m| (m.store.status(), m.peers.views()));
    let leader = c.leader();
    let views = intent.nodes.iter().map(|(id, n)| {
        let me = *id == c.me;
        let mut view = MemberView {
            id: *id,
            hostname: n.hostname.clone(),
            role: n.role,
            addr: cluster::view::node_row(&facts, *id).map(|r| r.gossip.to_string()),
            health: if me {
                NodeHealth::Ready
            } else {
                facts.health.get(id).copied().unwrap_or(NodeHealth::Unknown)
            },
            log_index: None,
            term: None,
            leader: Some(*id) == leader,
            vote: None,
            applied: None,
            reachable: None,
            round_trip_us: None,
            problem: c.role_problem().filter(|_| me),
        };
        if let (Some((status, peers)), Some(raft)) = (&raft, n.raft) {
            view.vote = Some(if status.conf.voters.contains(&raft) {
                Vote::Voter
            } else if status.conf.learners.contains(&raft) {
                Vote::Learner
            } else {
                Vote::None
            });
            if me {
                view.log_index = Some(status.last_index);
                view.applied = Some(status.applied);
                view.term = Some(status.term);
                view.reachable = Some(true);
                view.problem = view.problem.or(status.disk_full.then(|| DISK_FULL.to_owned()));
            } else if let Some(p) = peers.get(&raft) {
                view.log_index = p.standing.map(|s| s.last_index);
                view.applied = p.standing.map(|s| s.applied);
                view.term = p.standing.map(|s| s.term);
                view.reachable = Some(p.reached);
                view.round_trip_us = p
                    .round_trip
                    .filter(|_| p.reached)
                    .and_then(|t| u64::try_from(t.as_micros()).ok());
                view.problem = p.problem.clone();
            }
        }
        view
    });
    views.collect()
}

/// The message for a manager whose disk is full.
pub(crate) const DISK_FULL: &str =
    "the disk of the managers' log is full: nothing can be changed until space is freed; hint: free some: df -h";

pub(crate) async fn quorum(State(d): State<ApiState>) -> Result<Answer<QuorumView>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(quorum_of(&c, &*c.manager()?)))
}

/// This manager's view of the quorum.
pub(crate) fn quorum_of(c: &ClusterMember, m: &Manager) -> QuorumView {
    let (status, peers) = (m.store.status(), m.peers.views());
    let is_reachable = |id: &&u64| **id == status.id || peers.get(id).is_some_and(|p| p.reached);
    let voters = status.conf.voters.len();
    let quorum = status.conf.quorum();
    let reachable = status.conf.voters.iter().filter(is_reachable).count();
    let leader = c.leader();
    let problem = if status.disk_full {
        Some(DISK_FULL.to_owned())
    } else if reachable < quorum {
        Some(format!(
            "{reachable} of {voters} managers can be reached, {quorum} must agree: nothing can be changed"
        ))
    } else if leader.is_none() {
        Some("the managers have no leader".to_owned())
    } else {
        None
    };
    let n = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    QuorumView {
        voters: n(voters),
        learners: n(status.conf.learners.len()),
        quorum: n(quorum),
        reachable: n(reachable),
        tolerated: n(reachable.saturating_sub(quorum)),
        leader,
        term: status.term,
        problem,
        warning: warning(voters),
    }
}

pub(crate) async fn transfer(
    State(d): State<ApiState>,
    Body(req): Body<Transfer>,
) -> Result<Answer<TransferAnswer>, Fail> {
    let c = d.cluster()?;
    let to = match &req.to {
        Some(text) => Some(node_ref::find(&c, text)?),
        None => None,
    };
    let leader = c.manager()?.transfer(&c.intent(), to).await?;
    Ok(Answer(TransferAnswer { leader }))
}

pub(crate) async fn recover(State(d): State<ApiState>) -> Result<Answer<AloneAnswer>, Fail> {
    Ok(Answer(d.recover().await?))
}

pub(crate) async fn backup(State(d): State<ApiState>, Body(req): Body<Backup>) -> Result<Answer<BackupAnswer>, Fail> {
    let c = d.cluster()?;
    let m = c.manager()?;
    Ok(Answer(netd_lifecycle::backup(&m, &req.secret).await?))
}

pub(crate) async fn restore(State(d): State<ApiState>, Body(req): Body<Restore>) -> Result<Answer<AloneAnswer>, Fail> {
    Ok(Answer(d.restore(req).await?))
}
