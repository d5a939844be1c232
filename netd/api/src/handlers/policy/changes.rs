//! Changes of rules and of networks' modes.

use axum::extract::{Path, State};
use cluster::state::{Applied, Command};
use model::{
    Code, Name,
    api::{ChangeAnswer, PolicyChange, PolicyModes},
    fields::{ObjectPatch, Patch},
    intent::ObjectKey,
    spec::PolicyMode,
};
use netd_manager::Condition;
use tokio::sync::Mutex;

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
    },
    pipeline::condition::IfMatch,
};

/// All rules are one stored field, so concurrent changes would refuse each other.
static ONE_CHANGE: Mutex<()> = Mutex::const_new(());

pub(crate) async fn rules(
    State(d): State<ApiState>,
    Body(change): Body<PolicyChange>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let _turn = ONE_CHANGE.lock().await;
    let prepare = async {
        let (intent, tag) = c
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
        Ok(Command::IfMatch {
            tags: Vec::from_iter(tag),
            command: Box::new(command),
        })
    };
    let changed = commit(&c, &Condition::None, prepare).await?;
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

pub(crate) async fn network(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(modes): Body<PolicyModes>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let given = [("policy-in", modes.policy_in), ("policy-out", modes.policy_out)];
    let given = Vec::from_iter(
        given
            .iter()
            .filter_map(|(key, mode)| Some(format!("{key} {}", (*mode)?))),
    );
    if given.is_empty() {
        return Err(Fail::new(
            Code::Invalid,
            "no mode is named",
            "send policy_in, policy_out or both",
        ));
    }
    let prepare = async {
        let intent = c.manager()?.store.intent().borrow().clone();
        if !intent.networks.contains_key(&name) || intent.fields.is_removed(&name) {
            return Err(Fail::new(
                Code::NotFound,
                format!("no network {name}"),
                "netctl network ls",
            ));
        }
        let before = intent.fields.network(&name);
        let mut after = before.clone();
        after.policy_in = modes
            .policy_in
            .or(before.policy_in)
            .filter(|mode| *mode != PolicyMode::Off);
        after.policy_out = modes
            .policy_out
            .or(before.policy_out)
            .filter(|mode| *mode != PolicyMode::Off);
        Ok(Command::SetFields {
            patch: ObjectPatch::Network(name.clone(), Patch::between(&before, &after)),
            command: None,
        })
    };
    let revision = commit(&c, &condition, prepare).await?.revision;
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("network {name} has {}", given.join(" and ")),
    }))
}
