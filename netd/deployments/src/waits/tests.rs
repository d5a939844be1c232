use model::{NodeId, api::BackendView, intent::RolloutState, reasons::BackendReason, spec::Mode};

use super::{fixture, *};

#[test]
fn a_service_is_ready_when_all_its_tasks_are() {
    let mut service = fixture::service();
    let mut tasks = fixture::tasks();
    tasks.retain(|t| t.desired);
    let v = service_progress(&service, &tasks);
    assert!(!v.done, "one of the two drains");
    assert_eq!((v.ready, v.wanted), (1, 2));
    assert_eq!(v.lag, ["web.2 on beta: draining"]);
    for b in &mut service.backends {
        b.in_use = true;
    }
    assert!(service_progress(&service, &tasks).done);
    tasks[0].state = TaskState::Failed;
    let v = service_progress(&service, &tasks);
    assert_eq!((v.done, v.ready), (false, 1));
    // A completed job has no endpoint and needs none.
    tasks[0].state = TaskState::Complete;
    service.backends.remove(0);
    let v = service_progress(&service, &tasks);
    assert_eq!((v.done, v.ready, v.wanted), (true, 1, 1));
}

#[test]
fn a_port_that_nobody_listens_on_is_waited_for_while_tasks_are_young() {
    let mut service = fixture::service();
    let mut tasks = fixture::tasks();
    tasks.retain(|t| t.desired);
    for b in &mut service.backends {
        (b.in_use, b.state) = (true, model::EndpointState::Ready);
        b.silent = [(model::Proto::Tcp, 443)].into();
    }
    tasks.iter_mut().for_each(|t| t.since_s = 3);
    let v = service_progress(&service, &tasks);
    assert_eq!((v.done, v.hopeless, v.ready, v.wanted), (false, false, 2, 2));
    assert_eq!(v.lag, ["nothing listens on 443/tcp"]);
    tasks[1].since_s = 90;
    let v = service_progress(&service, &tasks);
    assert!(v.hopeless && !v.done);
    let e = not_ready_error(&service.name, Duration::ZERO, &v);
    assert_eq!(e.code.exit(), 5);
    assert!(e.message.ends_with("\n  nothing listens on 443/tcp"), "{e}");
    // Keep waiting while anything else is missing.
    service.backends[0].in_use = false;
    assert!(!service_progress(&service, &tasks).hopeless);
}

#[test]
fn what_should_have_stopped_is_waited_for() {
    let mut service = fixture::service();
    service.service.spec.replicas = 1;
    service.backends.truncate(1);
    let mut tasks = fixture::tasks();
    tasks.retain(|t| t.desired);
    tasks[1].desired = false;
    let v = service_progress(&service, &tasks);
    assert!(!v.done);
    assert_eq!(v.lag, ["web.2 on beta is not stopped yet"]);
    // Its task counts as ended, its endpoint still drains.
    tasks[1].state = TaskState::Shutdown;
    service.backends = fixture::service().backends;
    let v = service_progress(&service, &tasks);
    assert!(!v.done);
    assert_eq!((v.ready, v.wanted), (1, 1));
    assert_eq!(v.lag, ["web.2 on beta is not stopped yet"]);
    service.backends.truncate(1);
    tasks[1].state = TaskState::Shutdown;
    assert!(service_progress(&service, &tasks).done);
}

#[test]
fn without_a_command_the_attached_ones_count() {
    let mut service = fixture::service();
    service.service.spec.command.clear();
    service.backends.truncate(1);
    let v = service_progress(&service, &[]);
    assert!(v.done);
    assert_eq!((v.ready, v.wanted), (1, 1));
    service.backends.clear();
    assert!(service_progress(&service, &[]).done);
}

#[test]
fn a_held_update_says_why_it_waits() {
    let mut service = fixture::service();
    service.wanted = 1;
    service.failing = Some("web.1 on n1: waits".into());
    for (ready, expected) in [(1, "updating; web.1 on n1: waits"), (0, "updating")] {
        service.ready = ready;
        assert_eq!(with_reason_for_hold("updating", &service), expected);
    }
}

#[test]
fn a_change_of_a_global_service_counts_nodes() {
    let mut service = fixture::service();
    service.service.spec.mode = Mode::Global;
    service.service.spec.replicas = 1;
    service.wanted = 3;
    service.service.rollout = Some(model::intent::Rollout {
        state: RolloutState::Updating,
        pending: vec![model::intent::Pending {
            spec: Box::default(),
            generation: 39,
            slots: model::intent::SlotSet(vec![(2, 2)]),
        }],
        surge: Default::default(),
        message: String::new(),
    });
    let v = rollout_progress(&service, RolloutTarget::Update);
    assert_eq!(v.line, "web: 2 of 3 tasks are updated");
    service.stuck = Some("the update is held up: the disk is full".into());
    let v = rollout_progress(&service, RolloutTarget::Update);
    assert_eq!(
        v.line,
        "web: 2 of 3 tasks are updated; the update is held up: the disk is full"
    );
    assert!(!v.done && v.failed.is_none(), "it is tried again");
}

#[test]
fn an_endpoint_on_two_networks_counts_once() {
    let mut service = fixture::service();
    service.service.spec.replicas = 1;
    service.backends.truncate(1);
    let mut second = service.backends[0].clone();
    second.in_use = false;
    service.backends.push(second);
    assert_eq!(service_progress(&service, &[]).ready, 0);
    service.backends[1].in_use = true;
    assert_eq!(service_progress(&service, &[]).ready, 1);
}

#[test]
fn failing_tasks_are_told_with_their_message() {
    let service = {
        let mut s = fixture::service();
        s.backends.clear();
        s
    };
    let mut tasks = fixture::tasks();
    tasks.retain(|t| t.desired);
    tasks[0].state = TaskState::Failed;
    tasks[0].message = "exit status 1, next try in 2 s".into();
    let v = service_progress(&service, &tasks);
    assert_eq!(v.lag, ["web.1 on alpha: failed, exit status 1, next try in 2 s"]);
    let e = not_ready_error(&service.name, Duration::from_secs(60), &v);
    assert_eq!(e.code.exit(), 3);
    assert!(e.message.contains("0 of 2 is ready after 60 s"), "{e}");
}

/// Two ready replicas, and the backend that the second one has left on the dead node gamma.
fn after_a_death() -> (ServiceView, Vec<TaskView>) {
    let mut service = fixture::service();
    for backend in &mut service.backends {
        (backend.in_use, backend.why) = (true, None);
    }
    service.backends.push(BackendView {
        node: NodeId(3),
        in_use: false,
        reason: Some(BackendReason::NodeDown),
        ..service.backends[1].clone()
    });
    (service, fixture::tasks())
}

#[test]
fn a_replaced_task_is_waited_for_unless_its_node_is_dead() {
    let (mut service, tasks) = after_a_death();
    assert!(progress_on_living_nodes(service.clone(), &tasks, None).done);

    service.backends[2].reason = Some(BackendReason::Other);
    assert!(!progress_on_living_nodes(service, &tasks, None).done);
}

#[test]
fn excused_replicas_do_not_excuse_the_others() {
    let (mut service, mut tasks) = after_a_death();
    service.service.spec.replicas = 3;
    let excused = AwaitedNodes {
        tasks: 1,
        hostnames: vec!["gamma".into()],
    };
    assert!(!progress_on_living_nodes(service.clone(), &tasks, None).done);

    let progress = progress_on_living_nodes(service.clone(), &tasks, Some(&excused));
    assert_eq!((progress.done, progress.ready, progress.wanted), (true, 2, 3));

    tasks[0].state = TaskState::Failed;
    assert!(!progress_on_living_nodes(service, &tasks, Some(&excused)).done);
}

#[test]
fn a_deployment_needs_a_dead_node_only_for_what_it_changes() {
    let before = fixture::service().service.spec;
    // (replicas, new variable, replicas that wait, succeeds)
    for (replicas, variable, tasks, succeeds) in [
        (2, None, 2, true),
        (1, None, 1, true),
        (2, Some(model::ServiceSpec::RESTART), 2, true),
        (2, Some("FIX"), 1, true),
        (2, Some("FIX"), 2, false),
        (3, None, 1, false),
    ] {
        let mut after = before.clone();
        after.replicas = replicas;
        after.env.extend(variable.map(|key| (key.to_owned(), "1".to_owned())));
        let awaited = AwaitedNodes {
            tasks,
            hostnames: Vec::new(),
        };

        let required = Required::for_change(Some(&before), &after);
        assert_eq!(
            required.excuses(&after, &awaited),
            succeeds,
            "{replicas} {variable:?} {tasks}"
        );
        assert!(!Required::for_change(None, &after).excuses(&after, &awaited));
    }
}

#[test]
fn a_task_counts_as_updated_once_its_node_has_replaced_it() {
    let mut service = fixture::service();
    service.wanted = 2;
    service.service.generation = 50;
    service.service.rollout = Some(model::intent::Rollout {
        state: RolloutState::Updating,
        pending: Vec::new(),
        surge: Default::default(),
        message: String::new(),
    });
    let mut tasks = fixture::tasks();
    tasks.retain(|task| task.desired);

    for (first, second, updated) in [(40, 40, 0), (50, 40, 1), (50, 50, 2)] {
        tasks[0].generation = first;
        tasks[1].generation = second;
        let progress = rollout::progress_of_tasks(&service, &tasks, RolloutTarget::Update);
        assert_eq!(progress.line, format!("web: {updated} of 2 tasks are updated"));
    }
}

#[test]
fn a_wait_with_all_replicas_ready_first_names_the_task_that_has_not_stopped() {
    let mut service = fixture::service();
    service.service.spec.replicas = 1;
    service.stuck = Some("the update waits".into());
    let mut tasks = fixture::tasks();
    tasks.retain(|task| task.desired);
    tasks[1].desired = false;

    let error = not_ready_error(
        &service.name,
        Duration::from_secs(30),
        &service_progress(&service, &tasks),
    );
    assert_eq!(
        Vec::from_iter(error.message.lines().take(2)),
        [
            "web has 1 of 1 tasks ready, but its change is not finished after 30 s",
            "  web.2 on beta is not stopped yet"
        ]
    );
    assert_eq!(error.code.exit(), 5);
}

#[test]
fn an_image_that_arrives_postpones_the_deadline_and_a_repeated_pull_does_not() {
    let mut wait = Wait::new(Until::Ready, Required::All, Duration::from_secs(60));
    let deadlines = [(10, "1 MB"), (50, "2 MB"), (100, "1 MB")].map(|(seconds, size)| {
        let mut tasks = fixture::tasks();
        tasks[0].state = TaskState::Starting;
        tasks[0].reason = Some(TaskReason::Pulling);
        tasks[0].message = format!("pulling web: {size}");
        let observed = Observation {
            service: fixture::service(),
            tasks,
            awaited: AwaitedNodes::default(),
            stale_nodes: Vec::new(),
        };
        wait.poll(Duration::from_secs(seconds), observed);
        wait.deadline().as_secs()
    });
    assert_eq!(deadlines, [70, 110, 110]);
}
