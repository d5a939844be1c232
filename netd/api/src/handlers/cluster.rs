//! Handles the cluster's life cycle under `/v1/cluster`: creating, joining and leaving it, its tokens and keys,
//! the state of Raft, and backups.
//!
//! Most handlers only delegate to the daemon or the manager. The route table has a summary of each.

use axum::extract::State;
use model::{
    ApiError,
    api::{
        AdvertiseAnswer, AloneAnswer, Backup, BackupAnswer, CaRotate, ClusterAdvertise, ClusterInit, ClusterInitAnswer,
        ClusterJoin, ClusterJoined, ClusterLeave, ClusterRenew, ClusterUnlock, CustodyView, Discover, Discovered, Done,
        MemberView, NodeHealth, QuorumView, Restore, TokenAnswer, TokenRotate, Transfer, TransferAnswer,
        UnlockKeyAnswer, Vote,
    },
    intent::Role,
    problem::{Cause, Problem},
};
use netd_lifecycle::{ClusterMember, discover};
use netd_manager::{Manager, raft_transport::PeerView};
use netd_raft::{node::Status, peer::Conf};
use serde::Deserialize;

use crate::{
    ApiState,
    forward::{role_change::even_voters_warning, stream_query::query_manager},
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
        parameters::Query,
    },
};

pub(crate) async fn init(
    State(daemon): State<ApiState>,
    Body(req): Body<ClusterInit>,
) -> Result<Answer<ClusterInitAnswer>, Fail> {
    Ok(Answer(run_to_end(async move { daemon.init(req).await }).await?))
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct JoinQuery {
    /// Join as a worker without open ports. The cluster must be encrypted.
    #[serde(default)]
    behind_nat: bool,
}

pub(crate) async fn join(
    State(daemon): State<ApiState>,
    Query(query): Query<JoinQuery>,
    Body(req): Body<ClusterJoin>,
) -> Result<Answer<ClusterJoined>, Fail> {
    Ok(Answer(daemon.join(req, query.behind_nat).await?))
}

pub(crate) async fn advertise(
    State(daemon): State<ApiState>,
    Body(req): Body<ClusterAdvertise>,
) -> Result<Answer<AdvertiseAnswer>, Fail> {
    Ok(Answer(run_to_end(async move { daemon.advertise(req).await }).await?))
}

pub(crate) async fn discover(
    State(daemon): State<ApiState>,
    Body(req): Body<Discover>,
) -> Result<Answer<Discovered>, Fail> {
    let addresses = discover::find(&req.url, &daemon.discover_context())
        .await
        .map_err(ApiError::from)?;
    Ok(Answer(Discovered { addresses }))
}

pub(crate) async fn leave(State(daemon): State<ApiState>, Body(req): Body<ClusterLeave>) -> Result<Answer<Done>, Fail> {
    run_to_end(async move { daemon.leave(req.force).await }).await?;
    Ok(Answer(Done {}))
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TokenQuery {
    role: Role,
}

pub(crate) async fn token(
    State(daemon): State<ApiState>,
    Query(query): Query<TokenQuery>,
) -> Result<Answer<TokenAnswer>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Ok(Answer(TokenAnswer {
        token: manager.token(query.role)?,
        addr: manager.join_address(),
    }))
}

pub(crate) async fn rotate_token(
    State(daemon): State<ApiState>,
    Body(req): Body<TokenRotate>,
) -> Result<Answer<TokenAnswer>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Ok(Answer(TokenAnswer {
        token: manager.rotate_token(req.role).await?,
        addr: manager.join_address(),
    }))
}

pub(crate) async fn renew(State(daemon): State<ApiState>, Body(req): Body<ClusterRenew>) -> Result<Answer<Done>, Fail> {
    daemon.renew(req).await?;
    Ok(Answer(Done {}))
}

/// Returns the state of the cluster's CA and keys.
pub(crate) async fn custody(State(daemon): State<ApiState>) -> Result<Answer<CustodyView>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.key_status()?))
}

pub(crate) async fn rotate_ca(
    State(daemon): State<ApiState>,
    Body(req): Body<CaRotate>,
) -> Result<Answer<CustodyView>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    manager.rotate_ca(&member.intent(), &req).await?;
    Ok(Answer(manager.key_status()?))
}

pub(crate) async fn unlock(
    State(daemon): State<ApiState>,
    Body(req): Body<ClusterUnlock>,
) -> Result<Answer<Done>, Fail> {
    run_to_end(async move { daemon.unlock(req).await }).await?;
    Ok(Answer(Done {}))
}

/// Returns the key that unlocks a restarted manager.
pub(crate) async fn unlock_key(State(daemon): State<ApiState>) -> Result<Answer<UnlockKeyAnswer>, Fail> {
    let member = daemon.cluster()?;
    let rotate = false;
    let key = member.manager()?.unlock_key(&member.intent(), rotate).await?;
    Ok(Answer(UnlockKeyAnswer { key: key.reveal() }))
}

/// Replaces the unlock key, and reseals this manager's files with the new one before returning it.
pub(crate) async fn rotate_unlock_key(State(daemon): State<ApiState>) -> Result<Answer<UnlockKeyAnswer>, Fail> {
    let member = daemon.cluster()?;
    let rotate = true;
    let key = member.manager()?.unlock_key(&member.intent(), rotate).await?;
    daemon.seal(&member, Some(key.clone())).await?;
    Ok(Answer(UnlockKeyAnswer { key: key.reveal() }))
}

/// Lists the members. A worker asks a manager, which knows Raft's state, and falls back to its own knowledge.
pub(crate) async fn members(State(daemon): State<ApiState>) -> Result<Answer<Vec<MemberView>>, Fail> {
    let member = daemon.cluster()?;
    if member.manager_now().is_none()
        && let Ok(members) = query_manager(&member, "/v1/cluster/members").await
    {
        return Ok(Answer(members));
    }
    Ok(Answer(member_views(&member)))
}

/// Lists every node. Includes Raft status only if this node is a manager.
pub(crate) fn member_views(member: &ClusterMember) -> Vec<MemberView> {
    let intent = member.intent();
    let facts = member.facts();
    let manager = member.manager_now();
    let raft = manager
        .as_ref()
        .map(|manager| (manager.store.status(), manager.peers.views()));
    let leader = member.leader();

    let views = intent.nodes.iter().map(|(id, node)| {
        let is_me = *id == member.me;
        let mut view = MemberView {
            id: *id,
            hostname: node.hostname.clone(),
            role: node.role,
            addr: netd_gossip::facts::node_row(&facts, *id).map(|row| row.gossip.to_string()),
            health: if is_me {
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
            problem: member
                .role_problem()
                .filter(|_| is_me)
                .map(|problem| problem.to_string()),
        };

        if let (Some((status, peers)), Some(raft_id)) = (&raft, node.raft) {
            view.vote = Some(vote_of(&status.conf, raft_id));
            if is_me {
                add_own_raft_status(&mut view, status);
            } else if let Some(peer) = peers.get(&raft_id) {
                add_peer_raft_status(&mut view, peer);
            }
        }
        view
    });
    views.collect()
}

fn vote_of(conf: &Conf, raft_id: u64) -> Vote {
    if conf.voters.contains(&raft_id) {
        Vote::Voter
    } else if conf.learners.contains(&raft_id) {
        Vote::Learner
    } else {
        Vote::None
    }
}

fn add_own_raft_status(view: &mut MemberView, status: &Status) {
    view.log_index = Some(status.last_index);
    view.applied = Some(status.applied);
    view.term = Some(status.term);
    view.reachable = Some(true);
    if status.disk_full && view.problem.is_none() {
        view.problem = Some(describe_full_disk().to_string());
    }
}

/// Fills in what another manager has said in its last answer to a ping, and the state of the link to it.
fn add_peer_raft_status(view: &mut MemberView, peer: &PeerView) {
    view.log_index = peer.standing.map(|standing| standing.last_index);
    view.applied = peer.standing.map(|standing| standing.applied);
    view.term = peer.standing.map(|standing| standing.term);
    view.reachable = Some(peer.reached);
    if peer.reached {
        view.round_trip_us = peer.round_trip.and_then(|time| u64::try_from(time.as_micros()).ok());
    }
    view.problem = peer.problem.clone();
}

/// The message for a manager whose disk is full.
fn describe_full_disk() -> Problem {
    let message = "the disk of the managers' log is full: this manager stores no change until space is freed";
    Problem::new(message, "free some: df -h").caused_by(Cause::Disk)
}

pub(crate) async fn quorum(State(daemon): State<ApiState>) -> Result<Answer<QuorumView>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(quorum_of(&member, &*member.manager()?)))
}

/// This manager's view of the quorum.
pub(crate) fn quorum_of(member: &ClusterMember, manager: &Manager) -> QuorumView {
    let (view, problem) = examine_quorum(member, manager);
    QuorumView {
        problem: problem.map(|problem| problem.to_string()),
        ..view
    }
}

/// Returns why the managers can change nothing, as this one sees it.
pub(crate) fn find_quorum_problem(member: &ClusterMember, manager: &Manager) -> Option<Problem> {
    let (_, problem) = examine_quorum(member, manager);
    problem.map(|problem| problem.or_caused_by(Cause::Managers))
}

/// Returns the figures of the quorum, and beside them its problem.
fn examine_quorum(member: &ClusterMember, manager: &Manager) -> (QuorumView, Option<Problem>) {
    let status = manager.store.status();
    let peers = manager.peers.views();
    let is_reachable = |id: &&u64| **id == status.id || peers.get(id).is_some_and(|peer| peer.reached);
    let voters = status.conf.voters.len();
    let quorum = status.conf.quorum();
    let reachable = status.conf.voters.iter().filter(is_reachable).count();
    let leader = member.leader();

    let problem = if status.disk_full {
        Some(describe_full_disk())
    } else if reachable < quorum {
        let message =
            format!("{reachable} of {voters} managers can be reached, {quorum} must agree: nothing can be changed");
        Some(Problem::new(
            message,
            "start the other managers, or restore their network",
        ))
    } else if leader.is_none() {
        Some(Problem::new("the managers have no leader", ""))
    } else {
        None
    };

    let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let view = QuorumView {
        voters: to_u32(voters),
        learners: to_u32(status.conf.learners.len()),
        quorum: to_u32(quorum),
        reachable: to_u32(reachable),
        tolerated: to_u32(reachable.saturating_sub(quorum)),
        leader,
        term: status.term,
        problem: None,
        warning: even_voters_warning(voters),
    };
    (view, problem)
}

/// Hands the lead to the named manager, or to one that the leader chooses.
pub(crate) async fn transfer(
    State(daemon): State<ApiState>,
    Body(req): Body<Transfer>,
) -> Result<Answer<TransferAnswer>, Fail> {
    let member = daemon.cluster()?;
    let to = match &req.to {
        Some(text) => Some(node_ref::find_node(&member, text)?),
        None => None,
    };
    let leader = member.manager()?.transfer(&member.intent(), to).await?;
    Ok(Answer(TransferAnswer { leader }))
}

/// Finishes a change of membership even if the client disconnects, which cancels its handler. Ctrl-C could otherwise
/// leave the member stopped, or its state half written.
async fn run_to_end<T: Send + 'static>(
    change: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    netd_support::sync::spawn(change)
        .await
        .map_err(|e| ApiError::internal("the change of membership", e))?
}

/// Makes this manager the only one, after the majority was lost.
pub(crate) async fn recover(State(daemon): State<ApiState>) -> Result<Answer<AloneAnswer>, Fail> {
    Ok(Answer(run_to_end(async move { daemon.recover().await }).await?))
}

pub(crate) async fn backup(
    State(daemon): State<ApiState>,
    Body(req): Body<Backup>,
) -> Result<Answer<BackupAnswer>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Ok(Answer(netd_lifecycle::backup(&manager, &req.secret).await?))
}

pub(crate) async fn restore(
    State(daemon): State<ApiState>,
    Body(req): Body<Restore>,
) -> Result<Answer<AloneAnswer>, Fail> {
    Ok(Answer(run_to_end(async move { daemon.restore(req).await }).await?))
}
