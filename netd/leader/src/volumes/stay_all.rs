//! Turns the policy `stay-all` on for running tasks, without losing what they have in unnamed volumes.
//!
//! Their data is recorded before the policy enters the log, since the same change may also replace the tasks.

use std::{collections::BTreeMap, sync::Arc};

use cluster::{upgrade, volumes};
use futures_util::{StreamExt, stream};
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec, fields::ClusterFields, intent::Service, spec::VolumePolicy,
    task_data::RELEASE,
};
use netd_lifecycle::Daemon;

use super::{
    leader::Leader,
    task_inventory::{self, TaskQuestion},
};

const NODES_AT_ONCE: usize = 32;

type Questions = BTreeMap<NodeId, Vec<TaskQuestion>>;

/// Makes the fields `volumes` and `stay_all` agree, where a request has changed only one of them.
pub fn complete_policy(spec: &mut ServiceSpec, had: Option<&ServiceSpec>) {
    let fields = &mut spec.fields;
    if !fields.stay_all || fields.volumes == Some(VolumePolicy::Stay) {
        return;
    }
    if had.is_some_and(|had| had.fields.stay_all) {
        // A client of 0.4 does not see `stay_all`, and has chosen another policy.
        fields.stay_all = false;
    } else {
        fields.volumes.get_or_insert(VolumePolicy::Stay);
    }
}

/// Refuses what the gate would refuse, so that the deployment of a stack stops before its first change.
pub fn preview(intent: &Intent, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    complete_policy(spec, intent.services.get(name).map(|had| &had.spec));
    if spec.fields.stay_all {
        require_format(intent)?;
    }
    Ok(())
}

fn require_format(intent: &Intent) -> Result<(), ApiError> {
    upgrade::require(intent, RELEASE, "the policy stay-all")
}

/// Call it before `spec` replaces the service `had`.
pub async fn prepare_service(d: &Arc<Daemon>, name: &Name, had: &Service, spec: &ServiceSpec) -> Result<(), ApiError> {
    let intent = d.cluster()?.intent();
    if !volumes::stays_with_all(&intent, spec) || volumes::stays_with_all(&intent, &had.spec) {
        return Ok(());
    }
    require_format(&intent)?;

    let leader = Leader::of(d)?;
    let mut questions = Questions::new();
    add_questions(&mut questions, &leader.intent(), name, had, spec.fields.stay_all);
    record_all(leader, questions).await
}

/// Call it before the cluster gets the settings `fields`.
pub async fn prepare_cluster(d: &Arc<Daemon>, fields: &ClusterFields) -> Result<(), ApiError> {
    let intent = d.cluster()?.intent();
    if !fields.stay_all || intent.fields.cluster.stay_all {
        return Ok(());
    }
    require_format(&intent)?;

    let leader = Leader::of(d)?;
    let intent = leader.intent();
    let mut questions = Questions::new();
    for (name, service) in intent
        .services
        .iter()
        .filter(|(_, service)| service.spec.fields.volumes.is_none())
    {
        add_questions(&mut questions, &intent, name, service, false);
    }
    record_all(leader, questions).await
}

fn add_questions(questions: &mut Questions, intent: &Intent, name: &Name, service: &Service, is_own_policy: bool) {
    for (&node, slots) in intent.placements.get(name).into_iter().flatten() {
        for slot in slots.iter() {
            if let Some(question) = TaskQuestion::for_stay_all(intent, name, service, slot, is_own_policy) {
                questions.entry(node).or_default().push(question);
            }
        }
    }
}

async fn record_all(leader: Leader, questions: Questions) -> Result<(), ApiError> {
    let nodes = questions.into_iter().map(move |(node, tasks)| {
        let leader = leader.clone();
        async move { task_inventory::record(&leader, node, &tasks).await }
    });
    let all = stream::iter(Vec::from_iter(nodes))
        .buffer_unordered(NODES_AT_ONCE)
        .collect::<Vec<_>>();

    // In a task of its own, its commands take no ids from the client's request.
    let results = tokio::spawn(all)
        .await
        .map_err(|e| ApiError::internal("recording the data of tasks", e))?;
    results.into_iter().collect::<Result<(), _>>().map_err(|e| {
        let message = format!(
            "stay-all is not turned on, since netd cannot secure the data of running tasks: {}",
            e.message
        );
        ApiError::new(Code::Conflict, message, e.hint)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_that_changes_one_field_of_the_policy_gets_the_other() {
        let stay_all = json!({"volumes": "stay", "stay_all": true});
        for (had, sent, expected) in [
            (json!({}), json!({"stay_all": true}), stay_all.clone()),
            (
                stay_all.clone(),
                json!({"volumes": "move", "stay_all": true}),
                json!({"volumes": "move"}),
            ),
            (stay_all.clone(), json!({"stay_all": true}), json!({})),
            (stay_all.clone(), stay_all.clone(), stay_all.clone()),
        ] {
            let had: ServiceSpec = serde_json::from_value(had).unwrap();
            let mut spec: ServiceSpec = serde_json::from_value(sent).unwrap();
            complete_policy(&mut spec, Some(&had));
            assert_eq!(json!(spec.fields), expected);
        }
    }
}
