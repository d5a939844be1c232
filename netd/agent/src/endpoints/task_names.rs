//! Derives the DNS names of a single task, which its endpoints announce as aliases.
//!
//! As in Docker, these are the container's name, its short id and its host name. They come from the status that
//! the task's runner reports or, after a restart of netd, from the *row* that this node last gossiped.

use cluster::{
    endpoint_names::{SHORT_ID, container_name, host_name},
    files::TaskContext,
};
use model::{
    EndpointRow, Intent, NodeId,
    api::{TaskState, TaskStatus},
    row::Aliases,
};

use super::Endpoint;

/// Returns the names of the endpoint's task, which has none unless it is running.
///
/// The container's name comes first, because reverse queries get the first name.
pub(super) fn from_report(intent: &Intent, me: NodeId, endpoint: &Endpoint, status: &TaskStatus) -> Aliases {
    let mut names = Aliases::default();
    let service = endpoint
        .service
        .as_ref()
        .and_then(|name| intent.services.get_key_value(name));
    let (Some((name, service)), Some(slot), TaskState::Running) = (service, endpoint.slot, status.state) else {
        return names;
    };

    let spec = match status.generation {
        0 => Some(service.template(slot).0),
        generation => cluster::replica_record::template_of_task(intent, name, slot, generation),
    };
    // The specification of a task that waits for its replacement is no longer known, so it keeps its names.
    let Some(spec) = spec else {
        return endpoint.names.clone();
    };
    if spec.run().host_network {
        return names;
    }

    let task = TaskContext {
        intent,
        service: name,
        spec,
        slot,
        node: me,
        run: status.run.as_ref().map(|run| run.id.as_str()),
    };
    let short_id = match &status.run {
        Some(run) if spec.run().image.is_some() => run.container_id.get(..SHORT_ID),
        _ => None,
    };
    let wanted = [container_name(&task), short_id.map(str::to_owned), host_name(&task)];
    for name in wanted.into_iter().flatten() {
        // A host name need not be a valid DNS name. No query could match it then, so it is skipped.
        let _ = names.add(&name);
    }
    names
}

/// Recovers a task's names from its row, by removing the `explicit` aliases that a client has set.
pub(super) fn from_row(row: &EndpointRow, explicit: &Aliases) -> Aliases {
    if row.slot.is_none() {
        return Aliases::default();
    }
    let mut names = row.extras.aliases.clone();
    for name in explicit.names() {
        names.remove(name);
    }
    names
}

#[cfg(test)]
mod tests {
    use model::{api::TaskRun, intent::Service};

    use super::*;
    use crate::endpoints::tests::{endpoint, intent};

    #[test]
    fn a_running_task_has_its_containers_names_and_its_host_name() {
        let container = "mq.2.run 0123456789ab";
        for (image, is_swarms, hostname, generation, wanted) in [
            (true, true, Some("MQ{{.Task.Slot}}"), 3, format!("{container} mq2")),
            (true, true, Some("n-{{.Task.ID}}"), 3, format!("{container} n-run")),
            (true, true, None, 3, container.to_owned()),
            (true, false, None, 3, format!("{container} mq-2")),
            (true, true, Some("new"), 2, "before".to_owned()),
            (false, false, Some("p{{.Slot}}"), 3, "p2".to_owned()),
            (false, false, None, 3, String::new()),
        ] {
            let (mut intent, vni) = intent();
            let mut service = Service {
                generation: 3,
                ..Service::default()
            };
            service.spec.hostname = hostname.map(str::to_owned);
            service.spec.run_mut().image = image.then(|| "mq:1".to_owned());
            service.spec.behaviour = is_swarms.then_some(model::spec::Behaviour::Swarm);
            intent.services.insert("mq".parse().unwrap(), service);
            let e = Endpoint {
                service: "mq".parse().ok(),
                slot: Some(2),
                names: vec!["before".to_owned()].try_into().unwrap(),
                ..endpoint(vni, 32)
            };
            let run = TaskRun {
                id: "run".into(),
                container_id: "0123456789abcdef".into(),
                ..TaskRun::default()
            };
            let mut status = TaskStatus {
                generation,
                run: image.then(|| Box::new(run)),
                ..TaskStatus::of(TaskState::Running)
            };
            assert_eq!(from_report(&intent, NodeId(1), &e, &status).names().join(" "), wanted);
            status.state = TaskState::Failed;
            assert_eq!(from_report(&intent, NodeId(1), &e, &status), Aliases::default());
        }
    }
}
