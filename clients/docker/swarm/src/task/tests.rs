use model::{
    Meta, ServiceSpec,
    intent::{Service, SlotSet},
    spec::Job,
};

use super::*;

#[test]
fn a_job_lists_the_ends_that_no_node_reports_and_its_waiting_slots() {
    let spec = ServiceSpec {
        replicas: 9,
        job: Some(Job {
            max_concurrent: 2.try_into().ok(),
        }),
        ..ServiceSpec::default()
    };
    let mut info = ServiceInfo {
        name: "job".parse().unwrap(),
        meta: Meta::default(),
        service: Service {
            spec,
            ..Service::default()
        },
    };
    let mut jobs = Map::new();
    let job = JobInfo {
        generation: 0,
        completed: SlotSet::from_iter([1, 4]),
        failed: SlotSet::from_iter([2]),
        ran_on: Default::default(),
    };
    jobs.insert("job".to_owned(), job);
    let states = |info: &ServiceInfo| -> Vec<_> {
        let tasks = Tasks {
            services: &Map::new(),
            service_names: &Map::new(),
            nodes: &Map::new(),
            networks: &Map::new(),
            histories: &Map::new(),
            jobs: &jobs,
        };
        tasks
            .listed_tasks(info)
            .iter()
            .map(|task| (task.slot, task.state()))
            .collect()
    };
    assert_eq!(
        states(&info),
        [
            (1, "complete"),
            (4, "complete"),
            (2, "failed"),
            (3, "pending"),
            (5, "pending")
        ]
    );
    info.service.generation += 1;
    assert_eq!(states(&info), [(1, "pending"), (2, "pending")]);
}

#[test]
fn a_global_service_without_room_has_a_pending_task() {
    let no_room = Some("2 of 2 nodes have no task");
    let no_match = Some("no node may have a task");
    for (problem, constraint, pending) in [(None, None, 0), (no_room, None, 1), (no_match, Some("node.id==9"), 0)] {
        let mut service = Service {
            problem: problem.map(str::to_owned),
            ..Service::default()
        };
        service.spec.mode = Mode::Global;
        service.spec.placement.constraints.extend(constraint.map(str::to_owned));
        let info = ServiceInfo {
            name: "agent".parse().unwrap(),
            meta: Meta::default(),
            service,
        };
        let tasks = Tasks {
            services: &Map::new(),
            service_names: &Map::new(),
            nodes: &Map::new(),
            networks: &Map::new(),
            histories: &Map::new(),
            jobs: &Map::new(),
        };

        let states: Vec<_> = tasks.listed_tasks(&info).iter().map(Task::state).collect();
        assert_eq!(states, vec!["pending"; pending], "{problem:?}");
        assert_eq!(tasks.service_status(&info)["DesiredTasks"], pending, "{problem:?}");
    }
}
