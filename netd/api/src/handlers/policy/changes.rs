//! Handles changes of network policy: the cluster's rules, and the modes that say how a network applies them.

use axum::extract::{Path, State};
use cluster::state::{Applied, Command};
use model::{
    Code, Name,
    api::{ChangeAnswer, PolicyChange, PolicyModes},
    fields::{ObjectPatch, Patch},
    intent::ObjectKey,
};
use netd_leader::admission::writes::command_for_modes;
use netd_manager::Condition;
use tokio::sync::Mutex;

use crate::{
    ApiState,
    forward::change::commit,
    handlers::networks::find_network,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
    },
    pipeline::condition::IfMatch,
};

/// Serialises changes of rules. They are all one stored field, so concurrent changes would refuse each other.
static CHANGE_LOCK: Mutex<()> = Mutex::const_new(());

/// Adds and removes rules.
pub(crate) async fn change_rules(
    State(daemon): State<ApiState>,
    Body(change): Body<PolicyChange>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let _guard = CHANGE_LOCK.lock().await;

    let prepare = async {
        let (intent, tag) = member
            .manager()?
            .store
            .with(|state| (state.intent(), state.tag(&ObjectKey::Cluster)));
        let before = &*intent.fields.cluster;
        let mut after = before.clone();
        after.policy_rules = policy::admission::change_rules(&intent, &change)?;
        let command = Command::SetFields {
            patch: ObjectPatch::Cluster(Patch::between(before, &after)),
            command: None,
        };

        // The new list derives from the old one, so it must not overwrite a change that came in between.
        Ok(Command::IfMatch {
            tags: Vec::from_iter(tag),
            command: Box::new(command),
        })
    };
    let changed = commit(&member, &Condition::None, prepare).await?;

    let state = if changed.applied == Applied::Unchanged {
        "unchanged"
    } else {
        "changed"
    };
    Ok(Answer(ChangeAnswer {
        revision: changed.revision,
        message: format!("the rules are {state}"),
    }))
}

/// Sets a network's modes for incoming and outgoing connections. A mode that the request omits stays as it is.
pub(crate) async fn set_network_modes(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(modes): Body<PolicyModes>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;

    let mut given = Vec::new();
    if let Some(mode) = modes.policy_in {
        given.push(format!("policy-in {mode}"));
    }
    if let Some(mode) = modes.policy_out {
        given.push(format!("policy-out {mode}"));
    }
    if given.is_empty() {
        return Err(Fail::new(
            Code::Invalid,
            "no mode is named",
            "send policy_in, policy_out or both",
        ));
    }

    let prepare = async {
        let intent = member.manager()?.store.intent().borrow().clone();
        find_network(&intent, &name)?;
        Ok(command_for_modes(&intent, &name, &modes))
    };

    let revision = commit(&member, &condition, prepare).await?.revision;
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("network {name} has {}", given.join(" and ")),
    }))
}
