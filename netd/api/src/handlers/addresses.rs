//! Handles `/v1/addresses`, which lists and changes the cluster's floating addresses.
//!
//! A floating address is an IP address that one node holds at a time, and that another takes over if that node
//! fails.

use std::{net::IpAddr, sync::Arc};

use axum::extract::{Path, State};
use cluster::{
    floating,
    state::{Applied, Command},
};
use model::{
    ApiError, Code, Intent,
    api::{AddressHandover, AddressRequest, AddressSpec, AddressView, ChangeAnswer},
    intent::ObjectKey,
};
use netd_leader::addresses::CHANGE_LOCK;
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

pub(crate) async fn list(State(daemon): State<ApiState>) -> Result<Answer<Vec<AddressView>>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(floating::views(&member.intent(), &member.facts())))
}

pub(crate) async fn inspect(
    State(daemon): State<ApiState>,
    Path(text): Path<String>,
) -> Result<Answer<AddressView>, Fail> {
    let member = daemon.cluster()?;
    let address = parse_address(&text)?;
    floating::view(&member.intent(), &member.facts(), address)
        .map(Answer)
        .ok_or_else(|| {
            Fail::new(
                Code::NotFound,
                format!("the cluster has no address {address}"),
                "netctl address ls",
            )
        })
}

/// Adds an address, or changes its settings.
pub(crate) async fn add(
    State(daemon): State<ApiState>,
    Path(text): Path<String>,
    Body(AddressRequest { constraints, moved_by }): Body<AddressRequest>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let address = parse_address(&text)?;
    let manager = member.manager()?;

    let spec = AddressSpec { constraints };
    let changed = change(&member, |intent| async move {
        if let Some(mover) = &moved_by {
            let command = floating::add_moved_command(&intent, address, &spec, mover)?;
            manager.check_moved_address(&intent, address, &spec).await?;
            return Ok(command);
        }
        let command = floating::add_command(&intent, address, &spec)?;
        manager.check_address(&intent, address, &spec).await?;
        Ok(command)
    });
    Ok(describe_outcome(address, &changed.await?, "is set", "is unchanged"))
}

pub(crate) async fn remove(
    State(daemon): State<ApiState>,
    Path(text): Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let address = parse_address(&text)?;
    let changed = change(
        &member,
        |intent| async move { floating::remove_command(&intent, address) },
    )
    .await?;
    Ok(describe_outcome(address, &changed, "is removed", "does not exist"))
}

/// Makes this node pass the addresses that it holds to other nodes.
pub(crate) async fn hand_over(State(daemon): State<ApiState>) -> Result<Answer<AddressHandover>, Fail> {
    Ok(Answer(daemon.cluster()?.floating().hand_over().await))
}

fn parse_address(text: &str) -> Result<IpAddr, Fail> {
    let address: IpAddr = text.parse().map_err(|_| {
        Fail::new(
            Code::Invalid,
            format!("{text:.80} is not an IP address"),
            "write it without a prefix length or a port",
        )
    })?;
    Ok(address.to_canonical())
}

/// Commits the command that `command` derives from the intent, provided that the cluster's fields stay as they were.
async fn change<F: Future<Output = Result<Command, ApiError>> + Send>(
    member: &ClusterMember,
    command: impl FnOnce(Arc<Intent>) -> F + Send,
) -> Result<Changed, Fail> {
    let _guard = CHANGE_LOCK.lock().await;
    let prepare = async {
        let manager = member.manager()?;
        let (intent, tag) = manager
            .store
            .with(|state| (state.intent(), state.tag(&ObjectKey::Cluster)));
        Ok(Command::IfMatch {
            tags: Vec::from_iter(tag),
            command: Box::new(command(intent).await?),
        })
    };
    commit(member, &Condition::None, prepare).await
}

fn describe_outcome(address: IpAddr, changed: &Changed, if_changed: &str, if_unchanged: &str) -> Answer<ChangeAnswer> {
    let outcome = if changed.applied == Applied::Unchanged {
        if_unchanged
    } else {
        if_changed
    };
    Answer(ChangeAnswer {
        revision: changed.revision,
        message: format!("address {address} {outcome}"),
    })
}
