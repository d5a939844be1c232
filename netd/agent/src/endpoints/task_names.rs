//! Derives the DNS names of a single task, which its endpoints announce as aliases.

use cluster::{
    files::TaskContext,
    rows::names::{SHORT_ID, container_name, host_name},
};
use model::{
    EndpointRow, Intent, NodeId,
    api::{TaskState, TaskStatus},
    row::Aliases,
};

use super::Endpoint;

/// The names of the task behind `e`. The container's name comes first, because reverse queries get the first.
pub(super) fn of_report(intent: &Intent, me: NodeId, e: &Endpoint, status: &TaskStatus) -> Aliases {
    let mut names = Aliases::default();
    let service = e.service.as_ref().and_then(|name| intent.services.get_key_value(name));
    let (Some((name, service)), Some(slot), TaskState::Running) = (service, e.slot, status.state) else {
        return names;
    };
    let (spec, generation) = service.template(slot);
    // The log has forgotten the specification of a task that waits for its replacement.
    if ![0, generation].contains(&status.generation) {
        return e.names.clone();
    }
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
    let container = status.run.as_ref().filter(|_| spec.run().image.is_some());
    let short_id = container.and_then(|run| run.container_id.get(..SHORT_ID));
    let wanted = [container_name(&task), short_id.map(str::to_owned), host_name(&task)];
    for name in wanted.into_iter().flatten() {
        // A host name need not be a DNS name. Nobody can ask for such a one.
        let _ = names.add(&name);
    }
    names
}

/// The names in a row, without those that were set for its endpoint.
pub(super) fn of_row(row: &EndpointRow, set: &Aliases) -> Aliases {
    let mut names = row.slot.map(|_| row.extras.aliases.clone()).unwrap_or_default();
    for name in set.names() {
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
            service.spec.fields.behaviour = is_swarms.then_some(model::spec::Behaviour::Swarm);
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
            assert_eq!(of_report(&intent, NodeId(1), &e, &status).names().join(" "), wanted);
            status.state = TaskState::Failed;
            assert_eq!(of_report(&intent, NodeId(1), &e, &status), Aliases::default());
        }
    }
}
