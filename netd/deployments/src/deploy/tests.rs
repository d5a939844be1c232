//! A file is written as `NAME WORD..., NAME WORD...`. [`parse_service`] has the words.
//!
//! The trace of a deployment lists its writes, and the waits before them. A semicolon ends each batch of moves.

use model::{
    Code, PRE_START_LABEL, STACK_LABEL,
    api::{FileKind, FileSpec, Payload, StackService, StackSpec},
    https,
};

use super::*;
use crate::waits::not_converged;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn parse_service(text: &str) -> (Name, StackService) {
    let mut words = text.split(' ');
    let own = words.next().unwrap();
    let base = json!({"replicas": 1, "networks": ["net"], "labels": {STACK_LABEL: "shop"}, "run": {"image": own}});
    let mut spec = base.clone();
    let mut service = json!({});
    for word in words {
        match word.split_once('=').unwrap_or((word, "")) {
            ("v2" | "v3", _) => spec["run"]["image"] = json!(format!("{own}:{word}")),
            ("job", _) => spec["job"] = json!({}),
            ("gateway", _) => spec["gateway"] = json!(true),
            ("replicas", count) => spec["replicas"] = json!(count.parse::<u32>().unwrap()),
            ("via", gateway) => spec["egress"] = json!(gateway),
            ("route", route) => spec["labels"][https::LABEL] = json!(format!("{route}=80")),
            ("volume", source) => spec["run"]["mounts"] = json!([{"source": source, "target": "/data"}]),
            ("port", port) => {
                spec["publish"] = json!([{"published": port.parse::<u16>().unwrap(), "target": 80, "proto": "tcp"}]);
            }
            ("after", other) => service["depends_on"][other] = json!({}),
            (how @ ("ready" | "optional" | "restart"), other) => service["depends_on"][other] = json!({how: true}),
            ("steps", count) => {
                let steps =
                    (1..=count.parse().unwrap()).map(|n: u32| json!({"name": format!("{own}-{n}"), "spec": base}));
                service["pre_start"] = steps.collect();
                spec["labels"][PRE_START_LABEL] = json!(count);
            }
            _ => panic!("unknown word {word}"),
        }
    }
    service["spec"] = spec;
    (name(own), serde_json::from_value(service).unwrap())
}

/// The flags `--prune` and `--only=NAME` stand in the place of services.
fn parse_file(text: &str) -> StackSpec {
    let mut request = StackSpec::default();
    for item in text.split(", ").filter(|item| !item.is_empty()) {
        match item.strip_prefix("--only=") {
            Some(only) => drop(request.only.insert(name(only))),
            None if item == "--prune" => request.prune = true,
            None => request.services.extend([parse_service(item)]),
        }
    }
    request
}

/// A cluster in which each goal is reached at once.
#[derive(Clone, Default)]
struct Cluster {
    intent: Intent,
    /// The service or job that reaches none.
    failing: &'static str,
    /// The writes and waits of the present batch.
    batch: Vec<String>,
}

impl Observer for Cluster {
    fn observe(&mut self, _: &PlannedService, subject: &Name, goal: Goal) -> Outcome {
        if subject.as_str() == self.failing {
            self.batch.push(format!("{subject} fails"));
            return Outcome::Failed(not_converged(format!("{subject} has failed"), ""));
        }
        if !matches!(goal, Goal::Steady | Goal::Stoppable) {
            self.batch.push(format!("{subject} {goal:?}"));
        }
        Outcome::Reached
    }
}

impl Cluster {
    fn with(file: &str) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.deploy(file);
        cluster
    }

    fn spec_mut(&mut self, service: &str) -> &mut ServiceSpec {
        &mut self.intent.services.get_mut(&name(service)).unwrap().spec
    }

    /// Drafts a plan, and tries it on a copy as the leader does.
    fn admit(&self, request: &StackSpec) -> Result<Plan, ApiError> {
        let around = Surroundings {
            stack: "shop",
            intent: &self.intent,
            id: 1000 + self.intent.revision,
            ended: BTreeMap::new(),
            stranded: BTreeSet::new(),
            inherit_guards: &|_, _| {},
        };
        let (mut plan, _) = draft(request, &around)?;

        let mut copy = self.clone();
        copy.failing = "";
        copy.carry_out(&plan);
        for service in plan.services.iter_mut().filter(|service| service.spec().is_some()) {
            let admitted = copy.intent.services[&service.name].spec.clone();
            service.adopt(admitted, self.intent.services.get(&service.name));
        }
        Ok(plan)
    }

    fn deploy(&mut self, file: &str) -> String {
        match self.admit(&parse_file(file)) {
            Ok(plan) => self.carry_out(&plan).0,
            Err(refusal) => format!("refused: {:?}", refusal.code),
        }
    }

    /// Returns the trace, which ends with `FAILED` after a failure, and the last progress.
    fn carry_out(&mut self, plan: &Plan) -> (String, Progress) {
        let mut progress = Progress::default();
        let mut trace = Vec::new();
        while progress.phase != Phase::Ended {
            let moves = next_moves(plan, &progress, &self.intent.clone(), self);
            assert!(!moves.is_empty(), "it waits for nothing: {progress:?}");
            for next in moves {
                next.writes.into_iter().for_each(|write| self.write(write));
                progress.apply(next.event);
            }
            trace.push(std::mem::take(&mut self.batch).join(", "));
        }
        trace.extend(plan.has_failed(&progress).then(|| "FAILED".to_owned()));
        trace.retain(|batch| !batch.is_empty());
        (trace.join("; "), progress)
    }

    fn write(&mut self, write: Write) {
        let name = write.object().1.clone();
        let verb = match &write {
            Write::Store { takes_routes: true, .. } => "share".to_owned(),
            Write::Store { .. } => "store".to_owned(),
            Write::Scale { replicas, .. } => format!("scale={replicas}"),
            Write::StartJob(..) => "start".to_owned(),
            Write::Remove(_) | Write::RemoveJob(_) => "remove".to_owned(),
            Write::Network(..) | Write::Modes(..) => unreachable!("no file has a network"),
        };
        self.batch.push(format!("{verb} {name}"));
        self.intent.revision += 1;

        let mut service = self.intent.services.get(&name).cloned().unwrap_or_default();
        self.intent.services.remove(&name);
        match write {
            Write::Store { mut spec, .. } | Write::StartJob(_, mut spec) => {
                https::follow_labels(&mut spec, &service.spec).unwrap();
                if service.changed != 0 {
                    spec.mark(&service.spec, service.changed);
                }
                let published = |port| json!({"spec": port, "mark": 0});
                let ports = spec.publish.iter().map(|port| (port.to_string(), published(*port)));
                service.ports = serde_json::from_value(ports.collect()).unwrap();
                service.spec = *spec;
            }
            Write::Scale { replicas, .. } => service.spec.replicas = replicas,
            _ => return,
        }
        service.changed = self.intent.revision;
        self.intent.services.insert(name, service);
    }
}

/// Each row has the deployed file, the next one, and its trace.
#[track_caller]
fn check_traces(rows: &[(&str, &str, &str)]) {
    for (deployed, next, expected) in rows {
        assert_eq!(Cluster::with(deployed).deploy(next), *expected, "{deployed} => {next}");
    }
}

#[test]
fn a_service_waits_until_a_job_has_completed_and_until_others_have_started() {
    check_traces(&[
        ("", "a, b", "store a, store b"),
        ("", "a after=b, b, c", "store b, store c; b Started, store a"),
        ("", "a ready=b, b", "store b; b Ready, store a"),
        (
            "",
            "api after=migrate, db, migrate job after=db",
            "store db; db Started, store migrate; migrate Completed, store api",
        ),
        ("", "a after=unknown", "store a"),
        ("", "a after=a", "store a"),
        ("", "a after=b, b after=a", "store b; b Started, store a"),
        // The restart follows only new tasks.
        ("a, b", "a restart=b, b v2", "store b; b Started, store a"),
        ("a, b", "a restart=b, b replicas=2", "store b; b Started"),
        ("a, b", "a after=b, b v2", "store b; b Started"),
    ]);
}

#[test]
fn a_gateway_comes_before_its_users_and_goes_after_them() {
    check_traces(&[
        ("", "a via=gw, gw gateway", "store gw; store a"),
        (
            "gw gateway, user via=gw",
            "user, --prune",
            "store user; remove gw; gw Ended",
        ),
        ("gw gateway, user via=gw", "gw, user", "store user; store gw"),
        ("gw gateway, user via=gw", "user via=gw, --prune", "refused: Conflict"),
        ("", "a via=gw, gw", "refused: Invalid"),
        ("", "a via=gw, gw gateway after=a", "store gw; store a"),
        ("", "a job via=gw, gw gateway after=a", "refused: Conflict"),
    ]);
}

#[test]
fn a_port_or_a_volume_is_given_up_before_it_is_taken() {
    check_traces(&[
        ("a, b port=81", "a port=81, b", "store b; store a"),
        ("a, b port=81", "a port=82, b", "store a, store b"),
        ("b port=81", "a port=81, --prune", "remove b; store a; b Ended"),
        (
            "b port=81",
            "a port=81 after=m, m job, --prune",
            "store m; m Completed, m Completed, remove b; m Completed, store a; b Ended",
        ),
        (
            "b port=81 volume=rows",
            "a port=81 after=m, m job, --prune",
            "remove b, store m; m Completed, store a; b Ended",
        ),
        (
            "a port=81, b",
            "a after=m, b port=81, m job after=b",
            "refused: Conflict",
        ),
        ("a port=81, b port=82", "a port=82, b port=81", "refused: Conflict"),
        (
            "b volume=rows",
            "a volume=rows, --prune",
            "remove b; b Ended, store a; b Ended",
        ),
    ]);
}

#[test]
fn a_route_is_served_by_its_taker_before_its_holder_gives_it_up() {
    check_traces(&[
        ("a route=x.test, b", "a, b route=x.test", "share b; b Serving, store a"),
        (
            "a route=x.test",
            "b route=x.test, --prune",
            "share b; b Serving, store a; a Proxied, remove a; a Ended",
        ),
        // The taker needs the holder's port or data, or waits for the holder anyway.
        (
            "a route=x.test port=81",
            "b route=x.test port=81, --prune",
            "remove a; store b; a Ended",
        ),
        (
            "a route=x.test, b",
            "a, b route=x.test after=a",
            "store a; a Started, store b",
        ),
        ("a route=x.test", "b route=x.test", "refused: Conflict"),
        ("", "a route=x.test, b route=x.test", "refused: Conflict"),
    ]);
}

#[test]
fn a_failure_stops_only_the_services_that_depend_on_it() {
    for (deployed, next, failing, expected) in [
        (
            "",
            "api, db, mail after=db, web after=api, worker after=web",
            "api",
            "store api, store db; db Started, api fails, store mail; FAILED",
        ),
        ("", "a after=m, b, m job", "m", "store b, store m; m fails; FAILED"),
        ("", "a optional=b, b", "b", "store b; b fails; store a"),
        (
            "",
            "a optional=c, b after=c, c",
            "c",
            "store c; c fails, c fails; store a; FAILED",
        ),
        ("", "a, b", "a", "store a, store b; a fails; FAILED"),
        // The holder keeps a route that its taker cannot serve.
        (
            "a route=x.test",
            "b route=x.test, --prune",
            "b",
            "share b; b fails; FAILED",
        ),
        // No service is left stopped in the middle of its steps.
        (
            "b",
            "a after=m, b steps=1, m job",
            "m",
            "scale=0 b, store m; b Stopped, m fails, start b-1; b-1 Completed; remove b-1, store b; FAILED",
        ),
    ] {
        let mut cluster = Cluster::with(deployed);
        cluster.failing = failing;
        assert_eq!(cluster.deploy(next), expected, "{deployed} => {next}");
    }
}

#[test]
fn the_steps_of_pre_start_run_in_turn_before_new_tasks() {
    let one_step = "a Stopped, start a-1; a-1 Completed; remove a-1, store a";
    let after_stop = format!("scale=0 a; {one_step}");
    check_traces(&[
        (
            "",
            "a steps=2",
            "a Stopped, start a-1; a-1 Completed; remove a-1, start a-2; a-2 Completed; remove a-2, store a",
        ),
        ("a steps=1", "a steps=1 v2", &after_stop),
        ("a steps=2", "a steps=1", &after_stop),
        ("a steps=1 replicas=0", "a steps=1", one_step),
        ("a steps=1", "a steps=1 replicas=2", "store a"),
        ("a steps=1", "a steps=1 v2 replicas=0", "store a"),
        ("", "a steps=1, a-1", "refused: Conflict"),
    ]);
}

#[test]
fn the_job_of_a_failed_step_stays_until_its_service_is_deployed_again() {
    let mut cluster = Cluster::with("a steps=2, b");
    cluster.failing = "a-1";
    let trace = cluster.deploy("a steps=2 v2, b");
    assert_eq!(trace, "scale=0 a; a Stopped, start a-1; a-1 fails; FAILED");

    cluster.failing = "";
    assert_eq!(cluster.deploy("a steps=2 v2, b v2, --only=b"), "store b");
    assert_eq!(cluster.deploy("a v2, b v2"), "remove a-1; store a");
}

#[test]
fn only_the_selected_services_change_and_only_prune_removes_one() {
    check_traces(&[
        ("a, b", "a v2, b v2, --only=a", "store a"),
        ("a, b", "a v2 after=b, b v2, --only=a", "store a"),
        ("a", "a v2 after=b, b, --only=a", "refused: NotFound"),
        ("a", "a v2 optional=b, b, --only=a", "store a"),
        ("a, b", "a v2", "store a"),
        ("a, b", "a v2, --prune", "remove b, store a; b Ended"),
    ]);
}

#[test]
fn a_service_of_another_stack_is_neither_pruned_nor_replaced() {
    let mut cluster = Cluster::with("a, b");
    cluster.spec_mut("b").labels.insert(STACK_LABEL.into(), "blog".into());
    assert_eq!(cluster.deploy("a, --prune"), "");
    assert_eq!(cluster.deploy("a, b"), "refused: Conflict");
}

#[test]
fn an_unchanged_deployment_only_runs_its_jobs_again() {
    for (file, expected) in [
        (
            "a route=x.test port=81 steps=1, b via=gw volume=rows, gw gateway, --prune",
            "",
        ),
        ("a restart=b steps=1, b", "b Started"),
        ("a restart=m, m job", "store m; m Completed"),
    ] {
        assert_eq!(Cluster::with(file).deploy(file), expected, "{file}");
    }

    // The mark of the last restart is no change either.
    let mut cluster = Cluster::with("a steps=1, b");
    cluster.deploy("a restart=b steps=1, b v2");
    assert_eq!(cluster.deploy("a restart=b steps=1, b v2"), "b Started");
}

#[test]
fn guards_that_somebody_sets_during_a_deployment_stay() {
    let mut cluster = Cluster::with("a port=81 route=x.test");
    let next = "a port=81 route=x.test v2 replicas=2";
    let plan = cluster.admit(&parse_file(next)).unwrap();
    let by_hand = cluster.spec_mut("a");
    by_hand.allow_from.insert("192.0.2.0/24".parse().unwrap());
    by_hand.publish.clear();
    by_hand.replicas = 5;
    by_hand.run_mut().image = Some("other".into());

    let (_, progress) = cluster.carry_out(&plan);
    let describe = |spec: &ServiceSpec| {
        let image = spec.run().image.clone().unwrap();
        (image, spec.replicas, spec.allow_from.len(), spec.publish.len())
    };
    assert_eq!(describe(cluster.spec_mut("a")), ("a:v2".into(), 2, 1, 0));

    // A request that has waited meanwhile gets them too.
    let mut waiting = parse_service("a port=81 route=x.test v3").1;
    plan.pass_on_changes_by_hand(&progress, &cluster.intent, &name("a"), &mut waiting);
    assert_eq!(describe(&waiting.spec), ("a:v3".into(), 1, 1, 0));
}

#[test]
fn a_service_that_somebody_removes_during_a_deployment_does_not_return() {
    for (next, expected, is_failure) in [
        ("a v2, b", "store b; FAILED", true),
        (
            "b route=x.test, --prune",
            "share b; b Serving, remove a; a Ended",
            false,
        ),
    ] {
        let mut cluster = Cluster::with("a route=x.test");
        let plan = cluster.admit(&parse_file(next)).unwrap();
        cluster.intent.services.remove(&name("a"));

        let (trace, progress) = cluster.carry_out(&plan);
        assert_eq!(trace, expected);
        let codes = Vec::from_iter(progress.failures.values().flatten().map(|error| error.code));
        assert_eq!(codes, Vec::from_iter(is_failure.then_some(Code::Conflict)));
    }
}

#[test]
fn a_new_leader_does_not_store_a_created_service_again() {
    let mut cluster = Cluster::default();
    let mut plan = cluster.admit(&parse_file("a, b")).unwrap();
    // The admission of a creation adds the guards of a predecessor, and that of an update does not.
    let mut created = plan.services[0].admitted.clone().unwrap();
    created.allow_from.insert("192.0.2.0/24".parse().unwrap());
    plan.services[0].admitted = Some(created.clone());
    cluster.intent = crate::guards::intent_of([(&name("a"), &created)]);

    assert_eq!(cluster.carry_out(&plan).0, "store b");
}

#[test]
fn a_waiting_request_drops_the_routes_of_the_labels_that_it_was_derived_from() {
    let mut cluster = Cluster::with("a route=first.test");
    let mut waiting = parse_file("a route=third.test");
    let service = waiting.services.get_mut(&name("a")).unwrap();
    for (key, route) in https::routes_of(cluster.spec_mut("a")) {
        https::set_route(&mut service.spec, &key, route);
    }

    let plan = cluster.admit(&parse_file("a route=second.test")).unwrap();
    let (_, progress) = cluster.carry_out(&plan);
    plan.pass_on_changes_by_hand(&progress, &cluster.intent, &name("a"), service);
    cluster.carry_out(&cluster.admit(&waiting).unwrap());

    let routes = https::routes_of(cluster.spec_mut("a")).into_keys();
    assert_eq!(Vec::from_iter(routes.map(|key| key.to_string())), ["third.test"]);
}

#[test]
fn a_waiting_request_is_brought_up_to_date_only_if_it_has_seen_what_the_plan_has() {
    let mut cluster = Cluster::with("a");
    let changed = |cluster: &Cluster| cluster.intent.services[&name("a")].changed;
    let before = changed(&cluster);
    let plan = cluster.admit(&parse_file("a v2")).unwrap();
    let (_, progress) = cluster.carry_out(&plan);

    for (seen, expected, restarts) in [
        (None, None, true),
        (Some(before), Some(changed(&cluster)), false),
        (Some(before - 1), Some(before - 1), true),
    ] {
        let mut waiting = StackService {
            seen,
            ..parse_service("a v2").1
        };
        waiting.spec.env.insert(ServiceSpec::RESTART.into(), "7".into());
        plan.pass_on_changes_by_hand(&progress, &cluster.intent, &name("a"), &mut waiting);
        assert_eq!(
            (waiting.seen, waiting.spec.env.contains_key(ServiceSpec::RESTART)),
            (expected, restarts)
        );
    }
}

/// Parses `NAME=CONTENT` for each file. One whose content begins with `own` belongs to no stack.
fn parse_secrets(text: &str) -> BTreeMap<String, FileSpec> {
    let secrets = text.split(' ').filter_map(|secret| secret.split_once('='));
    let secrets = secrets.map(|(name, content)| {
        let labels = (!content.starts_with("own")).then(|| (STACK_LABEL.to_owned(), "shop".to_owned()));
        let file = FileSpec {
            data: Payload(content.into()),
            labels: labels.into_iter().collect(),
            template: false,
            annotations: BTreeMap::new(),
        };
        (name.to_owned(), file)
    });
    secrets.collect()
}

#[test]
fn new_content_gets_the_next_version_and_known_content_its_own() {
    for (stored, declared, chosen, others) in [
        ("", "key=a", "key", ""),
        ("key=a", "key=a", "key", ""),
        ("key=a keys=b key.vx=b", "key=b", "key.v2", "key"),
        ("key=a key.v2=b", "key=a", "key", "key.v2"),
        ("key=a key.v9=b key.v10=c", "key=d", "key.v11", "key key.v10 key.v9"),
        // The user has created or declared these names.
        ("key=a key.v2=own", "key=own", "key.v3", "key"),
        ("key=a key.v2=b", "key=b key.v2=b", "key.v3", "key"),
        ("key=a", "key=b key.v2=c", "key.v3", "key"),
    ] {
        let (found, rest) = choose_version("key", &parse_secrets(declared), &parse_secrets(stored));
        assert_eq!((&*found, &*rest.join(" ")), (chosen, others), "{stored} => {declared}");
    }
}

#[test]
fn a_new_version_keeps_its_path_and_replaces_the_others_in_routes() {
    let spec = |file: Value, [first, second]: [&str; 2]| -> ServiceSpec {
        let routes = json!({
            "a.test": {"port": 80, "password": first},
            "b.test": {"port": 80, "certificate": second, "password": "staff"},
        });
        let run = json!({"secrets": [file, {"source": "staff"}], "configs": [{"source": "key"}]});
        serde_json::from_value(json!({"run": run, "https_routes": routes})).unwrap()
    };
    for (target, expected) in [(None, "key"), (Some("/etc/key"), "/etc/key")] {
        let mut found = spec(json!({"source": "key", "target": target}), ["key", "key.v2"]);
        let others = ["key".to_owned(), "key.v2".to_owned()];
        replace_versions(&mut found, FileKind::Secret, "key", "key.v3", &others);
        assert_eq!(
            found,
            spec(json!({"source": "key.v3", "target": expected}), ["key.v3"; 2])
        );
    }
}

#[test]
fn only_labels_of_passwords_and_certificates_follow_a_version() {
    for (kind, key, value, expected) in [
        (FileKind::Secret, "netd.https.password", "key", "key.v2"),
        (
            FileKind::Secret,
            "netd.HTTPS.password.a.test/admin",
            "\"key\"",
            "key.v2",
        ),
        (FileKind::Secret, "netd.https.certificate.a.test", "key", "key.v2"),
        (FileKind::Secret, "netd.https.password", "key2", "key2"),
        (FileKind::Secret, "owner", "key", "key"),
        (FileKind::Config, "netd.https.password", "key", "key"),
    ] {
        let with_label = |value: &str| -> ServiceSpec {
            serde_json::from_value(json!({"labels": {key: value}, "run": {"container_labels": {key: value}}})).unwrap()
        };
        let mut spec = with_label(value);
        replace_versions(&mut spec, kind, "key", "key.v2", &[]);
        assert_eq!(spec, with_label(expected));
    }
}
