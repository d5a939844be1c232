use serde_json::json;

use super::*;
use crate::fixture;

/// `web` has an ingress port whose number Swarm chose. `db` writes to a volume on beta.
fn shop() -> Swarm {
    let service = |name: &str, mounts: Value, ports: Value| {
        let task = json!({"ContainerSpec": {"Image": "shop:1", "Mounts": mounts}, "Networks": [{"Target": "net"}]});
        let spec = json!({"Name": name, "Labels": {}, "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": task});
        let running = json!({"NodeID": "b", "DesiredState": "running", "Status": {"State": "running"}});
        Original::new(
            &json!({"ID": name, "Spec": spec, "Endpoint": {"Ports": ports}}),
            &[running],
        )
    };
    let port = json!({"Protocol": "tcp", "PublishedPort": 30001, "TargetPort": 80, "PublishMode": "ingress"});
    Swarm {
        nodes: vec![json!({"ID": "b", "Description": {"Hostname": "beta"}, "Spec": {"Labels": {"disk": "ssd"}}})],
        networks: vec![json!({"Id": "net", "Name": "shop", "Driver": "overlay"})],
        services: vec![
            service("web", json!([]), json!([port])),
            service(
                "db",
                json!([{"Type": "volume", "Source": "data", "Target": "/data"}]),
                json!([]),
            ),
        ],
        ..Swarm::default()
    }
}

fn same_hosts() -> Cluster {
    Cluster {
        nodes: fixture::nodes(),
        ..Cluster::default()
    }
}

fn hand_over() -> Choices {
    Choices {
        hand_over: true,
        ..Choices::default()
    }
}

fn lines(swarm: &Swarm, cluster: &Cluster, choices: &Choices) -> Vec<String> {
    let plan = Plan::new(swarm, cluster, choices).unwrap();
    plan.steps.iter().map(ToString::to_string).chain(plan.blocked).collect()
}

/// Changes the objects as the real clusters would.
fn apply(step: &Step, swarm: &mut Swarm, cluster: &mut Cluster) {
    match step {
        Step::LabelNode { id, labels, .. } => {
            let node = cluster.nodes.iter_mut().find(|node| node.id == *id).unwrap();
            node.labels
                .extend(labels.iter().map(|(key, value)| (key.clone(), value.clone().unwrap())));
        }
        Step::CreateNetwork(_) => {
            cluster.networks = fixture::networks();
            cluster.networks[0].name = "shop".parse().unwrap();
        }
        Step::CreateService(body) | Step::UpdateService(body) => {
            let mut view = fixture::service();
            (view.name, view.service.spec, _) = netd_swarm::service::translate(body).unwrap();
            cluster.services.retain(|own| own.name != view.name);
            cluster.services.push(view);
        }
        Step::OpenTrialPorts(name, ports) => {
            let view = cluster.services.iter_mut().find(|own| own.name == *name).unwrap();
            view.service.spec.publish.retain(|own| !ports.contains(own));
            view.service.spec.publish.extend(ports);
        }
        Step::TakePort(name, port) | Step::CloseTrialPort(name, port) => {
            let view = cluster.services.iter_mut().find(|own| own.name == *name).unwrap();
            view.service.spec.publish.retain(|own| own != port);
            view.service
                .spec
                .publish
                .extend((!matches!(step, Step::CloseTrialPort(..))).then_some(port));
        }
        Step::TakeRange(name, range) => {
            let view = cluster.services.iter_mut().find(|own| own.name == *name).unwrap();
            view.service.spec.port_ranges.push(*range);
        }
        Step::StopOriginal { original, .. } => {
            let stopped =
                json!({"ID": original.id, "Spec": original.stopped_spec(), "Endpoint": {"Ports": original.ports}});
            *swarm.services.iter_mut().find(|own| own.id == original.id).unwrap() = Original::new(&stopped, &[]);
        }
        Step::CreateConfig(_) | Step::SetHomes(..) | Step::AwaitService(_) | Step::Drain(_) => {}
    }
}

#[test]
fn a_hand_over_continues_after_any_step() {
    let whole = [
        "create network shop, with a new subnet",
        "label node beta: disk=ssd home.db=true",
        "create service db: shop:1, replicas 0, node.labels.home.db==true",
        "create service web: shop:1, replicas 1",
        "open a trial port of web:80 on 127.0.0.1",
        "STOP db in the swarm",
        "update service db: shop:1, replicas 1, node.labels.home.db==true",
        "wait until db is ready",
        "wait until web is ready",
        "take port 30001/tcp for web",
        "close the trial port of web:80",
        "leave the swarm 0ns for its open connections",
        "STOP web in the swarm",
    ];
    let (mut swarm, mut cluster) = (shop(), same_hosts());
    assert_eq!(lines(&swarm, &cluster, &Choices::default()), whole[..5]);
    assert_eq!(lines(&swarm, &cluster, &hand_over()), whole);
    for (done, step) in (1..).zip(Plan::new(&swarm, &cluster, &hand_over()).unwrap().steps) {
        apply(&step, &mut swarm, &mut cluster);
        let mut left = lines(&swarm, &cluster, &hand_over());
        let only_waits = |line: &str| ["wait", "leave", "STOP"].iter().any(|verb| line.starts_with(verb));
        left.retain(|line| !(whole[..done].contains(&line.as_str()) && only_waits(line)));
        assert_eq!(left, whole[done..], "after {step}");
    }
    assert_eq!(lines(&swarm, &cluster, &hand_over()), [""; 0]);
}

#[test]
fn other_hosts_get_the_ports_at_once_but_lack_the_data() {
    let mut choices = Choices::default();
    let plan = lines(&shop(), &Cluster::default(), &choices);
    assert_eq!(plan[1], "create service web: shop:1, replicas 1, port 30001:80");
    assert!(
        plan[2].starts_with("db: data is on beta, which is not in this cluster"),
        "{plan:?}"
    );
    choices.run_both.push("db".into());
    assert_eq!(
        lines(&shop(), &Cluster::default(), &choices)[1],
        "create service db: shop:1, replicas 1"
    );
}

#[test]
fn a_copy_follows_its_original_without_the_swarms_ids() {
    let (mut swarm, mut cluster, choices) = (shop(), same_hosts(), Choices::default());
    for step in Plan::new(&swarm, &cluster, &choices).unwrap().steps {
        apply(&step, &mut swarm, &mut cluster);
    }
    swarm.services[0].spec["TaskTemplate"]["Placement"] =
        json!({"Constraints": ["node.id == b", "engine.labels.disk != hdd"]});
    let update = "update service web: shop:1, replicas 1, node.hostname==beta, engine.labels.disk != hdd";
    assert_eq!(
        lines(&swarm, &cluster, &choices),
        [update, "open a trial port of web:80 on 127.0.0.1"]
    );
}

#[test]
fn a_foreign_service_of_the_same_name_stays() {
    let mut cluster = same_hosts();
    cluster.services.push(fixture::service());
    let plan = lines(&shop(), &cluster, &Choices::default());
    let about_web: Vec<_> = plan.iter().filter(|line| line.contains("web")).collect();
    assert!(
        matches!(about_web[..], [line] if line.contains("is no copy")),
        "{plan:?}"
    );
}

#[test]
fn a_wide_range_moves_in_one_step() {
    let mut swarm = shop();
    let mut cluster = same_hosts();
    let port = |n: u16| json!({"Protocol": "udp", "PublishedPort": n, "TargetPort": n, "PublishMode": "ingress"});
    swarm.services[0].ports.extend((10_000..=12_000).map(port));
    let plan = lines(&swarm, &cluster, &hand_over());
    assert_eq!(plan[3], "create service web: shop:1, replicas 1");
    assert_eq!(plan[10], "take ports 10000-12000/udp for web");
    for step in Plan::new(&swarm, &cluster, &hand_over()).unwrap().steps {
        apply(&step, &mut swarm, &mut cluster);
    }
    assert_eq!(lines(&swarm, &cluster, &hand_over()), [""; 0]);
}

#[test]
fn each_slot_keeps_its_node_after_any_interruption() {
    let (mut swarm, mut cluster) = (shop(), same_hosts());
    swarm
        .nodes
        .push(json!({"ID": "a", "Description": {"Hostname": "alpha"}}));
    let mut spec = swarm.services[1].spec.clone();
    spec["Mode"]["Replicated"]["Replicas"] = 2.into();
    let task = |slot, node| json!({"Slot": slot, "NodeID": node, "DesiredState": "running"});
    swarm.services = vec![Original::new(
        &json!({"ID": "db", "Spec": spec}),
        &[task(1, "b"), task(3, "a")],
    )];
    let homes = Step::SetHomes(
        "db".parse().unwrap(),
        [(1, model::NodeId(2)), (3, model::NodeId(1))].into(),
    );
    let is_start = |step: &Step| matches!(step, Step::UpdateService(_));
    for step in Plan::new(&swarm, &cluster, &hand_over())
        .unwrap()
        .steps
        .iter()
        .take_while(|step| !is_start(step))
    {
        apply(step, &mut swarm, &mut cluster);
        let left = Plan::new(&swarm, &cluster, &hand_over()).unwrap().steps;
        let start = left.iter().position(is_start).unwrap();
        assert!(left[..start].contains(&homes), "after {step}");
    }
    assert!(swarm.services[0].is_stopped);
}

#[test]
fn the_plan_names_a_bypassed_rule_until_its_label_replaces_it() {
    let refused = [["0.0.0.0", "192.0.1.255"], ["192.0.3.0", "255.255.255.255"]];
    let guard = json!({
        "chains": "DOCKER-USER", "proto": "tcp", "first": 0, "last": 65535, "refused": refused, "exact": true,
        "names_swarm_bridge": true,
    });
    let bypassed = serde_json::from_value(json!([{"nodes": ["beta"], "guards": [guard]}])).unwrap();
    let (mut swarm, cluster) = (
        shop(),
        Cluster {
            bypassed,
            ..same_hosts()
        },
    );
    let notes = |swarm: &Swarm| Plan::new(swarm, &cluster, &hand_over()).unwrap().notes.join("\n");
    assert!(
        notes(&swarm).contains("--label-add netd.allow-from=SUBNET web"),
        "{}",
        notes(&swarm)
    );
    swarm.services[0].spec["Labels"]["netd.allow-from"] = "192.0.2.0/24".into();
    assert!(!notes(&swarm).contains("DOCKER-USER"));
}
