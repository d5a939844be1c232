//! `/v1/addresses`: the cluster's floating addresses.

use std::{net::IpAddr, sync::Arc};

use axum::extract::{Path, State};
use cluster::{
    floating,
    state::{Applied, Command},
};
use model::{
    ApiError, Code, Intent,
    api::{AddressHandover, AddressSpec, AddressView, ChangeAnswer},
    intent::ObjectKey,
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};
use tokio::sync::Mutex;

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

/// All addresses are one stored field, so concurrent changes would refuse each other.
static ONE_CHANGE: Mutex<()> = Mutex::const_new(());

pub(crate) async fn list(State(d): State<ApiState>) -> Result<Answer<Vec<AddressView>>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(floating::views(&c.intent(), &c.facts())))
}

pub(crate) async fn one(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Answer<AddressView>, Fail> {
    let c = d.cluster()?;
    let address = parse(&text)?;
    floating::view(&c.intent(), &c.facts(), address)
        .map(Answer)
        .ok_or_else(|| {
            Fail::new(
                Code::NotFound,
                format!("the cluster has no address {address}"),
                "netctl address ls",
            )
        })
}

pub(crate) async fn add(
    State(d): State<ApiState>,
    Path(text): Path<String>,
    Body(spec): Body<AddressSpec>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let address = parse(&text)?;
    let manager = c.manager()?;
    let changed = change(&c, |intent| async move {
        let command = floating::add_command(&intent, address, &spec)?;
        manager.check_address(&intent, address, &spec).await?;
        Ok(command)
    });
    Ok(answer(address, &changed.await?, "is set", "is unchanged"))
}

pub(crate) async fn remove(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let address = parse(&text)?;
    let changed = change(&c, |intent| async move { floating::remove_command(&intent, address) }).await?;
    Ok(answer(address, &changed, "is removed", "does not exist"))
}

pub(crate) async fn hand_over(State(d): State<ApiState>) -> Result<Answer<AddressHandover>, Fail> {
    Ok(Answer(d.cluster()?.floating().hand_over().await))
}

fn parse(text: &str) -> Result<IpAddr, Fail> {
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
    c: &ClusterMember,
    command: impl FnOnce(Arc<Intent>) -> F + Send,
) -> Result<Changed, Fail> {
    let _turn = ONE_CHANGE.lock().await;
    let prepare = async {
        let manager = c.manager()?;
        let (intent, tag) = manager
            .store
            .with(|state| (state.intent(), state.tag(&ObjectKey::Cluster)));
        Ok(Command::IfMatch {
            tags: Vec::from_iter(tag),
            command: Box::new(command(intent).await?),
        })
    };
    commit(c, &Condition::None, prepare).await
}

fn answer(address: IpAddr, changed: &Changed, done: &str, needless: &str) -> Answer<ChangeAnswer> {
    let outcome = if changed.applied == Applied::Unchanged {
        needless
    } else {
        done
    };
    Answer(ChangeAnswer {
        revision: changed.revision,
        message: format!("address {address} {outcome}"),
    })
}
