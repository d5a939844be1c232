//! Small subnets and fixed addresses, with nodes that answer at once.

use model::{
    fields::{NetworkFields, ObjectPatch, Patch},
    ledger::Owner,
};
use netd_gossip::facts::Facts;
use serde_json::{Value, json};

use super::*;
use crate::{
    addresses::{AddressChange, AddressRequest, AddressSpace, InUse, Observed, Returned, SlotRule, Step, Want, pause},
    outside_peers::{self, PeerReport},
};

/// A cluster with the network `app`.
struct Cluster {
    log: Log,
    vni: Vni,
    nodes: BTreeMap<NodeId, (InUse, Returned)>,
}

fn app(cidr: &str, ipam: Value) -> Command {
    let spec = model::NetworkSpec {
        subnet6: "fd77::/64".parse().ok(),
        ..subnet(cidr)
    };
    let mut fields = NetworkFields::default();
    fields.small_subnet = spec.subnet.unwrap().prefix_len() > 24;
    fields.ipam = serde_json::from_value(ipam).unwrap();
    network("app", spec).with_fields(ObjectPatch::Network(
        name("app"),
        Patch::between(&NetworkFields::default(), &fields),
    ))
}

fn on_app(s: &str, mut spec: Value) -> Command {
    spec["networks"] = json!(["app"]);
    service_from(s, spec)
}

impl Cluster {
    fn new(nodes: u8, cidr: &str, ipam: Value) -> Cluster {
        let mut log = Log::new(nodes - 1);
        log.ok(app(cidr, ipam));
        Cluster {
            vni: log.state.intent.networks[&name("app")].vni,
            nodes: log
                .state
                .intent
                .nodes
                .keys()
                .map(|id| (*id, Default::default()))
                .collect(),
            log,
        }
    }

    fn step(&self, command: &Command, applied: u64) -> Option<Step> {
        let observed = Observed {
            facts: &Facts::default(),
            applied: self.nodes.keys().map(|id| (*id, applied)).collect(),
        };
        Some(self.log.state.address_step(command, &observed)?.1)
    }

    fn change(&self, change: AddressChange) -> Command {
        Command::Addresses { vni: self.vni, change }
    }

    fn take(&self, node: NodeId, want: Want) -> Command {
        self.change(AddressChange::Request(node, AddressRequest::Take(want)))
    }

    /// Skips the slow checks of [`Log::run`].
    fn apply(&mut self, command: Command) -> RequestOutcome {
        self.log.index += 1;
        let envelope = Envelope {
            request: self.log.index.into(),
            time_ms: 0,
            command,
        };
        self.log.state.apply(self.log.index, &envelope)
    }

    /// As the leader does.
    fn run(&mut self, command: Command) -> RequestOutcome {
        for _ in 0..100 {
            match self.step(&command, self.log.state.intent.revision) {
                None => return self.apply(command),
                Some(Step::Propose(change)) => drop(self.apply(self.change(change)).unwrap()),
                Some(_) => self.stop_tasks(),
            }
        }
        panic!("no end of steps for {command:?}");
    }

    fn stop_tasks(&mut self) {
        let intent = self.log.state.intent();
        let space = AddressSpace::of(&intent, self.vni).unwrap();
        for id in intent.nodes.keys() {
            let (in_use, returned) = self.nodes.get_mut(id).unwrap();
            in_use.retain(|_, task| {
                task.as_ref()
                    .is_some_and(|(service, slot)| intent.holds(service, *id, *slot))
            });
            for request in returned.give_up(&intent, &space, *id, in_use, |_| false) {
                self.apply(self.change(AddressChange::Request(*id, request))).unwrap();
            }
        }
    }

    fn choose(&self, node: NodeId, service: &Name, slot: u32) -> Option<u32> {
        let intent = &self.log.state.intent;
        let space = AddressSpace::of(intent, self.vni).unwrap();
        let (in_use, returned) = &self.nodes[&node];
        let mut offsets = returned.usable_addresses(intent, &space, node, &Want::Task(service.clone(), slot));
        if SlotRule::on(intent, &space, node, service, slot) == Some(SlotRule::Dynamic) {
            let blocks = intent.blocks.get(&self.vni).into_iter().flatten();
            let own =
                blocks.filter(|(block, holder)| **holder == node && returned.may_use_block(intent, self.vni, **block));
            offsets.extend(own.flat_map(|(block, _)| space.dynamic_in(*block)));
        }
        offsets.into_iter().find(|offset| !in_use.contains_key(offset))
    }

    /// Returns the tasks' offsets. Tasks that get no address are missing.
    fn start_tasks(&mut self) -> BTreeMap<String, u32> {
        let intent = self.log.state.intent();
        for &node in intent.nodes.keys() {
            for (service, _, slot) in intent.tasks_on(node) {
                let task = Some((service.clone(), slot));
                if self.nodes[&node].0.values().any(|running| *running == task) {
                    continue;
                }
                let vni = self.vni;
                if self.choose(node, service, slot).is_none()
                    && (self.log.state.has_ledger(vni) || self.apply(Command::AssignBlock { node, vni }).is_err())
                {
                    let _ = self.run(self.take(node, Want::Task(service.clone(), slot)));
                }
                if let Some(offset) = self.choose(node, service, slot) {
                    self.nodes.get_mut(&node).unwrap().0.insert(offset, task);
                }
            }
        }
        let mut tasks = BTreeMap::new();
        for (node, (in_use, _)) in self.nodes.iter().filter(|(id, _)| !intent.nodes[id].down) {
            for (offset, task) in in_use {
                assert_eq!(self.log.state.intent.address_holder(self.vni, *offset), Some(*node));
                tasks.extend(
                    task.as_ref()
                        .map(|(service, slot)| (format!("{service}.{slot}"), *offset)),
                );
            }
        }
        tasks
    }

    fn home(&self, offset: u32) -> NodeId {
        self.log.state.intent.address_holder(self.vni, offset).unwrap()
    }
}

#[test]
fn a_subnet_gives_all_its_addresses_in_any_mix() {
    for (prefix, nodes, replicas, usable) in [
        (24, 40, 1, 254),
        (24, 40, 300, 254),
        (24, 3, 200, 254),
        (24, 1, 0, 254),
        (26, 5, 3, 62),
        (28, 3, 1, 14),
        (29, 7, 2, 6),
    ] {
        let mut c = Cluster::new(nodes, &format!("10.77.0.0/{prefix}"), json!({}));
        let mut services = 0;
        let full = loop {
            match c.run(on_app(&format!("s{services}"), json!({"replicas": replicas}))) {
                Ok(_) => services += 1,
                Err(refusal) => break refusal,
            }
            c.start_tasks();
        };
        assert_eq!(
            services + c.start_tasks().len(),
            usable,
            "/{prefix}, {nodes} nodes, {replicas} replicas"
        );
        assert!(full.hint.contains("--subnet-add"), "{full}");
        check(&c.log.state);
    }
}

#[test]
fn a_hundred_deployments_never_run_out_and_workers_follow() {
    for cidr in ["10.77.0.0/24", "10.77.0.0/28"] {
        let mut c = Cluster::new(3, cidr, json!({}));
        let mut worker = Intent::default();
        for _ in 0..100 {
            for s in ["a", "b", "c", "d"] {
                c.run(on_app(s, json!({"replicas": 2}))).unwrap();
            }
            assert_eq!(c.start_tasks().len(), 8);
            for s in ["a", "b", "c", "d"] {
                c.run(Command::RemoveService { name: name(s) }).unwrap();
            }
            c.stop_tasks();
            let delta = serde_json::to_vec(&worker.delta_to(&c.log.state.intent)).unwrap();
            assert!(worker.apply(serde_json::from_slice(&delta).unwrap()));
            assert_eq!(worker, *c.log.state.intent);
        }
    }
}

#[test]
fn a_quarantine_lasts_while_a_node_lags() {
    let mut c = Cluster::new(2, "10.77.0.0/24", json!({"ip_ranges": ["10.77.0.9/32"]}));
    c.log.ok(on_app("a", json!({})));
    let (removed, _) = c.run(Command::RemoveService { name: name("a") }).unwrap();
    let next = on_app("b", json!({}));
    assert!(matches!(c.step(&next, removed - 1), Some(Step::Wait)));
    assert!(matches!(c.step(&next, removed), Some(Step::Propose(_))));
    assert!(c.log.no(next.clone()).message.contains("1 are in quarantine"));
    let spec = Box::new(model::ServiceSpec {
        networks: vec![name("app")],
        ..Default::default()
    });
    c.log.state.clone().preview(&name("b"), &Proposal::Spec(spec)).unwrap();
    c.log.time += QUARANTINE_MS;
    c.log.ok(next);
}

#[test]
fn an_address_follows_its_slot() {
    for spec in [
        json!({"fixed_ips": ["10.77.0.20", "fd77::15"], "replicas": 2}),
        json!({"keep_ips": true, "replicas": 2}),
    ] {
        let mut c = Cluster::new(3, "10.77.0.0/24", json!({}));
        c.log.ok(Command::AssignBlock {
            node: NodeId(3),
            vni: c.vni,
        });
        c.run(on_app("db", spec)).unwrap();
        let before = c.start_tasks();
        assert_eq!(before.len(), 2);
        let node = c.home(before["db.1"]);
        c.log.ok(Command::UpdateNode {
            node,
            update: Availability::Drain.into(),
        });
        c.start_tasks();
        assert_eq!(c.home(before["db.1"]), node, "the old task still runs");
        c.log.ok(Command::Release {
            service: name("db"),
            node,
            slots: [1].into_iter().collect(),
        });
        c.stop_tasks();
        assert_eq!(c.start_tasks(), before, "after a drain");
        c.log.ok(Command::SetNodeDown {
            node: c.home(before["db.1"]),
            down: true,
        });
        assert_eq!(c.start_tasks(), before, "after a death");
        c.log.ok(scale("db", 0));
        c.stop_tasks();
        c.log.ok(scale("db", 2));
        assert_eq!(c.start_tasks(), before, "after scaling to 0");
        c.log.ok(Command::RemoveService { name: name("db") });
        c.stop_tasks();
        assert!(
            c.log.state.intent.fields.ledgers[&c.vni]
                .grants
                .values()
                .all(|grant| grant.is_quarantined())
        );
    }
}

#[test]
fn neither_a_late_request_nor_an_old_view_nor_another_node_frees_an_address() {
    let mut c = Cluster::new(2, "10.77.0.0/29", json!({}));
    let me = NodeId(2);
    c.log.ok(c.take(me, Want::At(3)));
    let old = c.log.state.intent();
    let space = AddressSpace::of(&old, c.vni).unwrap();
    let mut returned = Returned::default();
    let late = returned.give_up(&old, &space, me, &InUse::new(), |_| false).remove(0);
    assert!(returned.usable_addresses(&old, &space, me, &Want::At(3)).is_empty());
    c.log.ok(c.change(AddressChange::Request(NodeId(1), late.clone())));
    c.log.ok(c.change(AddressChange::Reclaim(me, late.clone())));
    assert_eq!(c.home(3), me);
    c.log.ok(c.take(me, Want::At(3)));
    c.log.ok(c.change(AddressChange::Request(me, late)));
    assert_eq!(
        returned.usable_addresses(&c.log.state.intent, &space, me, &Want::At(3)),
        [3]
    );
    c.log.ok(Command::RemoveNode { node: me });
    assert!(matches!(
        c.log.state.intent.grant(c.vni, 3).unwrap().owner,
        Owner::Quarantine(_)
    ));
}

#[test]
fn refusals_name_the_holder_and_the_way_out() {
    let ipam =
        json!({"ip_ranges": ["10.77.0.128/25"], "gateways": ["10.77.0.1"], "aux_addresses": {"10.77.0.128": "nas"}});
    let mut c = Cluster::new(2, "10.77.0.0/24", ipam);
    c.log.ok(on_app("web", json!({})));
    c.log.ok(on_app(
        "dns",
        json!({"fixed_vips": ["10.77.0.53"], "fixed_ips": ["10.77.0.54"]}),
    ));
    assert_eq!(c.start_tasks(), [("dns.1".into(), 54), ("web.1".into(), 144)].into());
    for (spec, words) in [
        (json!({"fixed_vips": ["10.77.0.129"]}), "service web as its VIP"),
        (json!({"fixed_ips": ["fd77::35"]}), "service dns as its VIP"),
        (json!({"fixed_vips": ["10.77.0.54"]}), "task dns.1 on host"),
        (json!({"fixed_ips": ["10.77.0.144"]}), "task web.1 on host"),
        (json!({"fixed_vips": ["10.77.0.1"]}), "the gateway"),
        (json!({"fixed_vips": ["10.77.0.128"]}), "--aux-address nas"),
        (json!({"fixed_vips": ["10.77.0.255"]}), "the last address"),
        (
            json!({"fixed_vips": ["10.78.0.5"]}),
            "outside the networks of x: app (10.77.0.0/24",
        ),
        (json!({"fixed_vips": ["fd77::100"]}), "end at fd77::fe"),
        (json!({"fixed_vips": ["10.77.0.5", "10.77.0.6"]}), "2 VIPs"),
        (
            json!({"fixed_vips": ["10.77.0.5"], "fixed_ips": ["10.77.0.5"]}),
            "twice",
        ),
        (json!({"fixed_vips": ["10.77.0.5"], "endpoint_mode": "dnsrr"}), "no VIP"),
        (
            json!({"fixed_ips": ["10.77.0.5", "fd77::5"], "replicas": 2}),
            "--replicas 1",
        ),
        (
            json!({"keep_ips": true, "update": {"order": "start-first"}}),
            "--update-order stop-first",
        ),
        (json!({"keep_ips": true, "mode": "global"}), "only replicated"),
    ] {
        let refusal = c.run(on_app("x", spec)).unwrap_err().to_string();
        assert!(refusal.contains(words), "{refusal}");
    }
    for (cidr, ipam, words) in [
        ("10.77.0.0/30", json!({}), "/8 and /29"),
        ("10.77.0.0/24", json!({"ip_ranges": ["10.77.1.0/25"]}), "outside"),
        (
            "10.77.0.0/24",
            json!({"ip_ranges": ["10.77.0.0/25", "10.77.0.64/26"]}),
            "overlap",
        ),
        ("10.77.0.0/24", json!({"ip_ranges": ["10.77.0.0/32"]}), "no address"),
        ("10.77.0.0/24", json!({"gateways": ["10.77.1.1"]}), "outside"),
    ] {
        let refusal = Log::new(0).no(app(cidr, ipam));
        assert!(refusal.message.contains(words), "{refusal}");
    }
}

#[test]
fn the_addresses_of_outside_machines_are_given_out_last() {
    let mut cluster = Cluster::new(1, "10.77.0.0/24", json!({}));
    let node = NodeId(1);
    let report = PeerReport {
        revision: 1,
        confirmed: ["10.77.0.2".parse().unwrap()].into(),
        senders: ["fd77::13".parse().unwrap()].into(),
    };
    let reports = [(node, &report)];
    let mut intent = (*cluster.log.state.intent()).clone();
    let patch = outside_peers::plan_record(&intent, &reports).unwrap();
    intent.fields.apply(&patch);
    assert_eq!(
        outside_peers::plan_record(&intent, &[]),
        None,
        "a new leader keeps them"
    );
    cluster.log.ok(Command::SetFields { patch, command: None });

    let block = cluster.log.ok(Command::AssignBlock { node, vni: cluster.vni });
    assert_eq!(block, Applied::Block(2));

    // The pool of VIPs runs out on the way, and the network changes to a ledger.
    let mut last_octets = Vec::new();
    for number in 0..254 - 16 {
        let service = format!("s{number}");
        cluster.run(on_app(&service, json!({"replicas": 0}))).unwrap();
        last_octets.push(
            cluster.log.state.intent.services[&name(&service)].vips[&name("app")]
                .v4
                .octets()[3],
        );
    }
    assert!(last_octets.ends_with(&[2, 0x13]), "{last_octets:?}");
}

impl Cluster {
    /// Records that the netd of node 2 has stopped, or that it is back.
    fn set_paused(&mut self, is_paused: bool) {
        let mut intent = (*self.log.state.intent()).clone();
        intent.fields.cluster.format = Some(model::Release(0, 6));
        let trusting = is_paused.then_some((self.vni, NodeId(2))).into_iter().collect();
        let now_ms = self.log.state.now_ms();
        if !is_paused {
            let planned = pause::plan_record(&intent, &trusting, |_| false, now_ms);
            assert_eq!(planned, None, "a new leader keeps the pause");
        }

        let patch = pause::plan_record(&intent, &trusting, |_| true, now_ms).unwrap();
        self.log.ok(Command::SetFields { patch, command: None });
    }
}

#[test]
fn no_vip_is_reused_during_a_pause() {
    // The larger network begins with pools, and changes to a ledger during the pause.
    for (cidr, capacity) in [("10.77.0.0/28", 14), ("10.77.0.0/24", 254)] {
        let mut cluster = Cluster::new(2, cidr, json!({}));
        let idle = |service: &str| on_app(service, json!({"replicas": 0}));
        cluster.run(idle("before")).unwrap();
        cluster.run(idle("during")).unwrap();
        let released = cluster.log.service("before").vips[&name("app")].v4;
        let offset = u32::from(released.octets()[3]);

        cluster.log.ok(Command::RemoveService { name: name("before") });
        cluster.set_paused(true);
        cluster.log.time += 2 * QUARANTINE_MS;
        cluster.log.ok(Command::RemoveService { name: name("during") });
        cluster.log.time += 2 * QUARANTINE_MS;
        cluster.log.ok(idle("first"));
        for number in 3..capacity {
            cluster.run(idle(&format!("s{number}"))).unwrap();
        }

        cluster
            .apply(cluster.change(AddressChange::EndQuarantine(u64::MAX)))
            .unwrap();
        for (command, cause) in [
            (idle("heir"), "none is reused until netd runs on"),
            (cluster.take(NodeId(1), Want::Any), "none is reused until netd runs on"),
            (cluster.take(NodeId(1), Want::At(offset)), "is withheld"),
        ] {
            let refusal = format!("{:?}", cluster.run(command).unwrap_err());
            assert!(refusal.contains(cause), "{cidr}: {refusal}");
        }

        cluster.set_paused(false);
        cluster.run(idle("heir")).unwrap();
    }
}

#[test]
fn no_block_is_reused_during_a_pause() {
    let mut cluster = Cluster::new(2, "10.77.0.0/24", json!({}));
    let node = NodeId(1);
    let vni = cluster.vni;
    for _ in 1..16 {
        cluster.log.ok(Command::AssignBlock { node, vni });
    }

    cluster.set_paused(true);
    for block in [3, 4] {
        cluster.log.ok(Command::ReleaseBlocks {
            node,
            vni,
            blocks: vec![block],
        });
        cluster.log.time += 2 * BLOCK_QUARANTINE_MS;
        cluster.log.no(Command::AssignBlock { node, vni });
    }

    cluster.set_paused(false);
    assert_eq!(cluster.log.ok(Command::AssignBlock { node, vni }), Applied::Block(3));
}
