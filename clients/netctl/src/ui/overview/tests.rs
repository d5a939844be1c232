use model::{
    EndpointState::{self, Draining, Ready, Starting},
    NodeId,
    api::{BackendView, FlowCounts, FlowKey, FlowRow, Flows, NodeFlows, ServiceView, TaskView},
    reasons::BackendReason,
};
use serde_json::{from_value, json};

use super::{BackendState, Service, Traffic};

fn endpoint(id: &str, state: EndpointState, why: Option<&str>) -> BackendView {
    let reason = why.map(|why| match why {
        "node @2 is down" => BackendReason::NodeDown,
        "unhealthy" => BackendReason::Unhealthy,
        "starting" => BackendReason::Starting,
        _ => BackendReason::Other,
    });
    let view = json!({
        "endpoint": id, "node": 2, "hostname": "beta", "slot": 1, "vni": 4097, "v4": "10.0.0.5",
        "state": state, "in_use": why.is_none(), "why": why, "reason": reason, "listening": [],
    });
    from_value(view).unwrap()
}

fn task(state: &str, message: &str) -> TaskView {
    let view = json!({
        "id": "web.1", "service": "web", "slot": 1, "node": 2, "hostname": "beta", "desired": true,
        "state": state, "since_s": 0, "message": message, "addresses": [], "restarts": 0,
    });
    from_value(view).unwrap()
}

fn web(backends: Vec<BackendView>) -> ServiceView {
    ServiceView {
        name: "web".parse().unwrap(),
        service: Default::default(),
        wanted: 1,
        ready: 0,
        backends,
        stuck: None,
        complete: 0,
        failed: 0,
        failing: None,
        failing_reason: None,
        site_orders: None,
        ways_out: Vec::new(),
        meta: Default::default(),
    }
}

#[test]
fn a_backend_that_is_out_has_the_most_precise_reason() {
    use BackendState::{Failed, Waiting};
    #[rustfmt::skip]
    let cases = [
        (Some((Ready, "node @2 is down")), ("running", ""), Failed, "node beta is down"),
        (Some((Starting, "unhealthy")), ("running", ""), Failed, "unhealthy"),
        (Some((Draining, "draining")), ("running", ""), Waiting, "draining"),
        (Some((Starting, "nothing listens on 80/tcp")), ("running", ""), Waiting, "nothing listens on 80/tcp"),
        (Some((Starting, "nothing listens on 80/tcp")), ("failed", "exit status 1"), Failed, "exit status 1"),
        (Some((Starting, "starting")), ("running", "/ answers 503"), Waiting, "starting: / answers 503"),
        (None, ("rejected", "no such file"), Failed, "no such file"),
        (None, ("assigned", ""), Waiting, "its node has not started it yet"),
    ];
    for (attached, (stage, message), state, why) in cases {
        let endpoints = attached.map(|(state, why)| endpoint("web.1", state, Some(why)));
        let service = Service::new(
            &web(Vec::from_iter(endpoints)),
            &[task(stage, message)],
            &Traffic::default(),
        );
        let found: Vec<_> = service.backends.iter().map(|b| (b.state, b.why.as_deref())).collect();
        assert_eq!(found, [(state, Some(why))]);
    }
}

#[test]
fn a_closed_way_out_is_a_problem_unless_its_family_has_no_address() {
    for (way, problem) in [
        (json!({"address": "192.0.2.80", "node": 2}), None),
        (json!({"family": "ipv6", "closed": "no address"}), None),
        (
            json!({"gateway": "vpn", "closed": "no task"}),
            Some("its connections to the outside are refused: no task"),
        ),
    ] {
        let mut view = web(vec![endpoint("web.1", Ready, None)]);
        view.ways_out = vec![from_value(way).unwrap()];
        let service = Service::new(&view, &[], &Traffic::default());
        assert_eq!(service.problem.as_deref(), problem);
        assert_eq!(service.ways_out.len(), 1);
    }
}

#[test]
fn a_backend_is_judged_by_its_reason_whatever_the_words() {
    for (reason, state, why) in [
        (BackendReason::NodeDown, BackendState::Failed, "node beta is down"),
        (BackendReason::Unhealthy, BackendState::Failed, "reworded"),
        (BackendReason::Starting, BackendState::Waiting, "starting: slow"),
        (BackendReason::Other, BackendState::Waiting, "reworded"),
    ] {
        let mut view = endpoint("web.1", Starting, Some("reworded"));
        view.reason = Some(reason);
        let service = Service::new(&web(vec![view]), &[task("running", "slow")], &Traffic::default());
        let backend = &service.backends[0];
        assert_eq!((backend.state, backend.why.as_deref()), (state, Some(why)));
    }
}

/// Node `n` of ten sends `n` connections a second to each network of the task.
fn reading(second: u64) -> Flows {
    let node = |n: u64| {
        let row = |backend: &str| FlowRow {
            key: FlowKey {
                service: "web".parse().ok(),
                backend: backend.parse().ok(),
                backend_node: Some(NodeId(2)),
                ingress: Some(NodeId(n)),
            },
            counts: FlowCounts {
                connections: n * second,
                ..FlowCounts::default()
            },
        };
        let flows = NodeFlows {
            clock_ms: second * 1000,
            rows: vec![row("web.1"), row("web.1.back")],
            ..NodeFlows::default()
        };
        (NodeId(n), flows)
    };
    Flows {
        nodes: (1..=10).map(node).collect(),
        ..Flows::default()
    }
}

#[test]
fn ingress_nodes_and_backends_each_add_up_to_the_service() {
    let view = web(vec![
        endpoint("web.1", Ready, None),
        endpoint("web.1.back", Ready, None),
    ]);
    let service = Service::new(&view, &[], &Traffic::between(Some(&reading(1)), &reading(3), &[]));
    let ingress: Vec<_> = service
        .ingress
        .iter()
        .map(|i| (i.nodes.len(), i.rates.connections))
        .collect();
    let backends: Vec<_> = service.backends.iter().map(|b| b.rates.connections).collect();
    assert_eq!(service.rates.connections, 110.0);
    assert_eq!(backends, [110.0]);
    assert_eq!(
        ingress,
        [(1, 12.0), (1, 14.0), (1, 16.0), (1, 18.0), (1, 20.0), (5, 30.0)]
    );
}

#[test]
fn a_dead_node_is_a_problem_of_a_service_until_its_tasks_are_replaced() {
    let mut view = web(vec![endpoint("web.1", Ready, Some("node @2 is down"))]);
    assert!(Service::new(&view, &[], &Traffic::default()).problem.is_some());
    view.backends.push(BackendView {
        node: NodeId(3),
        ..endpoint("web.1", Ready, None)
    });
    view.ready = 1;
    assert_eq!(Service::new(&view, &[], &Traffic::default()).problem, None);
}

#[test]
fn bytes_come_from_the_balancers_or_from_the_tasks() {
    for (balanced, at_task, shown) in [(0, 900, 900.0), (10, 900, 900.0), (400, 900, 400.0), (400, 0, 400.0)] {
        let mut now = reading(2);
        let rows = &mut now.nodes.get_mut(&NodeId(2)).unwrap().rows;
        rows[0].counts.bytes_out = balanced;
        (rows[1].key.ingress, rows[1].counts.bytes_out) = (None, at_task);
        let traffic = Traffic::between(Some(&reading(1)), &now, &[]);
        assert_eq!(Service::new(&web(Vec::new()), &[], &traffic).rates.bytes_out, shown);
    }
}

#[test]
fn the_page_warns_if_one_of_several_nodes_runs_the_proxy() {
    for (proxies, nodes, warns) in [(1, 3, true), (2, 3, false), (1, 1, false)] {
        let mut status = crate::fixture::status();
        status.nodes.truncate(nodes);
        status.services = vec![ServiceView {
            name: model::https::PROXY.parse().unwrap(),
            wanted: proxies,
            ..crate::fixture::service()
        }];
        let warning = super::Overview::new(&status, &[], &Traffic::default()).single_proxy;
        assert_eq!(warning.is_some(), warns, "{proxies} on {nodes}");
    }
}
