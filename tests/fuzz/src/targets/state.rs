//! Fuzz targets for the state machine: snapshots and log commands.

use std::collections::BTreeMap;

use cluster::addresses::{AddressChange, AddressRequest, Want};
use cluster::state::{Command, Envelope, GuardedRollback, InitCluster, JobEnds, NewNode, Secret, State};
use model::{
    ClusterSettings, Name, NetworkSpec, NodeId, ServiceSpec, Vni,
    api::{FileKind, FileSpec, Payload},
    fields::{FieldSet, ObjectPatch, Patch},
    intent::{Availability, Role},
};

use super::{join, pieces, sure};

fn node(n: u8, role: Role) -> NewNode {
    NewNode {
        hostname: format!("host{n}"),
        role,
        key: vec![n; 32],
        rpc: (role == Role::Manager).then(|| format!("198.18.0.{n}:2377")),
    }
}

/// Example commands, in an order in which they are carried out.
fn commands() -> Vec<Command> {
    let name = |s: &str| sure(s.parse());
    let init = InitCluster {
        cluster: "0123456789abcdef0123456789abcdef".into(),
        node: node(1, Role::Manager),
        settings: ClusterSettings {
            default_addr_pool6: Some(sure("fd12:3456:789a::/48".parse())),
            ..ClusterSettings::default()
        },
        default_network: NetworkSpec::default(),
        avoid: vec![sure("192.168.0.0/16".parse())],
        secrets: BTreeMap::from([("ca".into(), Secret(vec![7; 40]))]),
    };
    let app = NetworkSpec {
        subnet: Some(sure("10.77.0.0/24".parse())),
        ipv6: true,
        mtu: Some(1400),
        vni: Some(sure(Vni::try_from(77))),
        ..NetworkSpec::default()
    };
    let web = ServiceSpec {
        networks: vec![name("app")],
        replicas: 3,
        command: vec!["serve".into()],
        publish: vec![sure("80:8080".parse())],
        ..ServiceSpec::default()
    };
    let worker = NodeId(2);
    let vni = sure(Vni::try_from(77));
    let mut all: Vec<Command> = vec![
        Command::InitCluster(init),
        Command::AddNode(node(2, Role::Worker)),
        Command::AddNode(node(3, Role::Worker)),
        Command::CreateNetwork {
            name: name("app"),
            spec: app,
            avoid: vec![],
        },
        Command::CreateNetwork {
            name: name("chosen"),
            spec: NetworkSpec::default(),
            avoid: vec![sure("10.128.0.0/16".parse())],
        },
        Command::CreateService {
            name: name("web"),
            spec: web.clone(),
        },
        Command::ReplaceService {
            name: name("web"),
            spec: ServiceSpec {
                env: BTreeMap::from([("a".into(), "b".into())]),
                ..web
            },
            // The index of the command before.
            seen: 6,
        },
        Command::Scale {
            name: name("web"),
            replicas: 7,
        },
        Command::Publish {
            service: name("web"),
            port: sure("53/udp".parse()),
        },
        Command::Unpublish {
            service: name("web"),
            port: sure("53/udp".parse()),
        },
        Command::AssignBlock { node: worker, vni },
        Command::ReleaseBlocks {
            node: worker,
            vni,
            blocks: vec![1],
        },
        Command::UpdateNode {
            node: worker,
            update: Availability::Drain.into(),
        },
        Command::SetNodeDown {
            node: worker,
            down: true,
        },
        Command::SetRole {
            node: worker,
            role: Role::Manager,
            rpc: Some("198.18.0.2:2377".into()),
        },
        Command::RenewRaft { node: worker, old: 2 },
        Command::Join {
            node: node(4, Role::Worker),
            secret: Secret(vec![1; 16]),
            availability: Availability::Active,
        },
        Command::SetSecrets(BTreeMap::from([("token".into(), Some(Secret(vec![1])))])),
        Command::RemoveService { name: name("web") },
        Command::RemoveNetwork { name: name("app") },
        Command::RemoveNode { node: NodeId(3) },
    ]
    .into_iter()
    .chain(job_with_a_secret())
    .chain(ended_tasks())
    .chain(named_fields())
    .chain([further_subnet()])
    .chain(single_addresses(sure(Vni::try_from(Vni::FIRST))))
    .chain(volumes_and_restores())
    .chain(format_0_6())
    .collect();

    all.extend(guarded_rollback(all.len() as u64 + 1));
    all.extend(replica_files());
    all
}

fn job_with_a_secret() -> [Command; 5] {
    let (kind, name) = (FileKind::Secret, || "key".to_owned());
    let template = r#"{{- secret "key" -}} {{env `A`}} {{index .Service.Labels "a"}} {{.Task.Slot}} {{/* a */}}"#;
    let job = r#"{"command":["work"],"replicas":5,"job":{"max_concurrent":2},"run":{"secrets":[{"source":"key"}]}}"#;
    let slot = |slot| [(NodeId(1), [slot].into_iter().collect())].into();
    [
        Command::CreateFile {
            kind,
            name: name(),
            spec: FileSpec {
                annotations: Default::default(),
                data: Payload(template.into()),
                labels: BTreeMap::new(),
                template: true,
            },
        },
        Command::CreateService {
            name: sure("job".parse()),
            spec: sure(serde_json::from_str(job)),
        },
        Command::EndJobTasks {
            service: sure("job".parse()),
            // The index of the command before.
            generation: 23,
            ends: JobEnds {
                completed: slot(1),
                failed: slot(2),
            },
        },
        Command::LabelFile {
            kind,
            name: name(),
            labels: BTreeMap::from([("a".into(), Some("b".into()))]),
        }
        .annotated([("c".into(), Some("d".into()))].into()),
        Command::RemoveFile { kind, name: name() },
    ]
}

fn ended_tasks() -> [Command; 2] {
    let name: Name = sure("seed".parse());
    let spec = r#"{"command":["work"],"replicas":4,"restart":{"condition":"none"}}"#;
    let on = |node| BTreeMap::from([(NodeId(node), (1..=4).collect())]);
    [
        Command::CreateService {
            name: name.clone(),
            spec: sure(serde_json::from_str(spec)),
        },
        Command::EndTasks {
            service: name,
            // The index of the command before.
            generation: 27,
            ends: JobEnds {
                completed: on(1),
                failed: on(4),
            },
        },
    ]
}

/// They come last, since they give the network a ledger.
fn single_addresses(vni: Vni) -> impl Iterator<Item = Command> {
    let request = |request| AddressChange::Request(NodeId(1), request);
    let changes = [
        AddressChange::Open,
        AddressChange::MoveVip { from: 2, to: 9 },
        request(AddressRequest::Take(Want::Any)),
        request(AddressRequest::Take(Want::At(9))),
        request(AddressRequest::Take(Want::Task(sure("named".parse()), 1))),
        AddressChange::Recall([256].into()),
        request(AddressRequest::Split {
            block: 256,
            recalled: 40,
            in_use: [(4096, None)].into(),
        }),
        AddressChange::Reclaim(NodeId(1), AddressRequest::Return([(9, 40)].into())),
        AddressChange::EndQuarantine(50),
    ];
    changes
        .into_iter()
        .map(move |change| Command::Addresses { vni, change })
}

/// Only debug builds have the field `example`. In the others the patches and the service are empty.
fn named_fields() -> [Command; 4] {
    fn example<T: FieldSet>() -> T {
        serde_json::from_str(r#"{"example":["a"]}"#).unwrap_or_default()
    }
    fn patch<T: FieldSet>() -> Patch<T> {
        Patch::between(&T::default(), &example())
    }
    let name: Name = sure("named".parse());
    let network = Command::CreateNetwork {
        name: name.clone(),
        spec: NetworkSpec::default(),
        avoid: vec![],
    };
    [
        Command::SetFields {
            patch: ObjectPatch::Node(NodeId(1), patch()),
            command: None,
        },
        Command::UpdateSettings(vec![]).with_fields(ObjectPatch::Cluster(patch())),
        network.with_fields(ObjectPatch::Network(name.clone(), patch())),
        Command::CreateService { name, spec: example() },
    ]
}

fn further_subnet() -> Command {
    let patch = r#"{"names":["further_subnets"],"values":{"further_subnets":["10.41.0.8/29"]}}"#;
    Command::SetFields {
        patch: ObjectPatch::Network(sure("named".parse()), sure(serde_json::from_str(patch))),
        command: None,
    }
}

fn volumes_and_restores() -> Vec<Command> {
    let changes = [
        r#"{"Used":{"node":1,"uses":[{"service":"named","slot":1,"volume":"v","writes":true}],"unbound":[]}}"#,
        r#"{"Found":{"node":1,"volumes":["v","w"]}}"#,
        r#"{"BeginMove":{"volume":"v","volumes":["v"],"from":1,"to":2}}"#,
        r#"{"EndMove":{"volume":"v","began":50,"failure":null}}"#,
        r#"{"CancelMove":{"volume":"v"}}"#,
        r#"{"Homes":{"service":"named","slots":{"1":1}}}"#,
        r#"{"Choose":{"volume":"v","node":1}}"#,
        r#"{"Missing":{"node":1,"volumes":["w"],"seen":99}}"#,
        r#"{"Forget":{"volume":"v","node":1}}"#,
    ];
    let mut all = Vec::from(changes.map(|json| Command::Volumes(sure(serde_json::from_str(json)))));
    all.push(Command::LiftFence(sure(serde_json::from_str(
        r#"{"service":"named","node":1,"revision":9}"#,
    ))));
    all.push(Command::OpenPorts {
        service: sure("named".parse()),
        revision: 9,
    });
    all.push(Command::Move(sure(serde_json::from_str(
        r#"{"service":"named","to":{"2":[[1,1]]},"begin":[[2,2]],"end":[[3,3]]}"#,
    ))));
    all.push(Command::AvoidAfterFailures {
        service: sure("named".parse()),
        node: NodeId(1),
        slot: 1,
        attempts: 3,
    });
    all.push(Command::DropFirst {
        slots: [1].into_iter().collect(),
        command: Box::new(Command::Scale {
            name: sure("named".parse()),
            replicas: 1,
        }),
    });
    all.push(Command::Meet {
        node: NodeId(1),
        survivor: sure(serde_json::from_str(
            r#"{"revision":99,"blocks":{"4097":[1,2]},"lost":["web"]}"#,
        )),
    });
    all
}

/// Finishes the upgrade to 0.6, which starts the record of the replicas' files, and sets that release's fields.
fn format_0_6() -> [Command; 4] {
    fn set_fields(patch: ObjectPatch) -> Command {
        Command::SetFields { patch, command: None }
    }
    fn parse_patch<T: FieldSet>(json: &str) -> Patch<T> {
        let values: T = sure(serde_json::from_str(json));
        Patch::between(&T::default(), &values)
    }

    let settings = r#"{"strict_protection":true,"access_log_off":true,"acme_dns_wait_ms":120000,
        "paused_quarantines":{"named":[[2,1000]]}}"#;
    let node_fields = r#"{"connects_from":"198.18.1.1"}"#;
    [
        set_fields(ObjectPatch::Cluster(parse_patch(r#"{"format":[0,6]}"#))),
        set_fields(ObjectPatch::Cluster(parse_patch(settings))),
        set_fields(ObjectPatch::Node(NodeId(1), parse_patch(node_fields))),
        // Only node 1 remains active, so later commands know where a new replica runs.
        Command::UpdateNode {
            node: NodeId(4),
            update: Availability::Drain.into(),
        },
    ]
}

/// Creates the service `shop_db` at the log index `created_at`, updates it, and rolls that update back.
fn guarded_rollback(created_at: u64) -> [Command; 3] {
    let name: Name = sure("shop_db".parse());
    let json = r#"{"command":["serve"],"replicas":1,"labels":{"com.docker.stack.namespace":"shop"},
        "annotations":{"netd.stack.takes-over":"{\"shop_old\":{\"has_left_file\":true}}"},
        "allow_link_local_v6":["fd00:ec2::254"],
        "run":{"image":"db","mounts":[{"type":"volume","source":"data","target":"/data"}]}}"#;
    let spec: ServiceSpec = sure(serde_json::from_str(json));
    let updated = ServiceSpec {
        command: vec!["fail".into()],
        ..spec.clone()
    };

    let updated_at = created_at + 1;
    [
        Command::CreateService {
            name: name.clone(),
            spec: spec.clone(),
        },
        Command::ReplaceService {
            name: name.clone(),
            spec: updated,
            seen: created_at,
        },
        Command::RollBackTo(GuardedRollback {
            service: name,
            generation: updated_at,
            seen: updated_at,
            spec,
            reason: "exit status 1".into(),
            kept: vec!["the allow list".into()],
        }),
    ]
}

/// Reports on the files of the service that [`guarded_rollback`] creates, and releases them.
fn replica_files() -> [Command; 5] {
    let changes = [
        r#"{"Inventory":{"node":1,"unnamed":[],"binds":[],"unbound":[]}}"#,
        r#"{"Used":{"node":1,"uses":[{"service":"shop_db","slot":1,"volume":"data","writes":true}],"unbound":[]}}"#,
        r#"{"Examined":{"node":1,"seen":999,"findings":[{"service":"shop_db","slot":1,"target":"/data",
            "source":"data","outcome":{"Started":{"inode":7,"born_ns":9}}}]}}"#,
        r#"{"Writers":{"node":1,"writers":{"w":null,
            "data":[{"service":"shop_db","target":"/data","program":"a","variables":"b"}]}}}"#,
        r#"{"Release":{"service":"shop_db","target":"/data","node":1,"source":"data"}}"#,
    ];
    changes.map(|json| Command::Volumes(sure(serde_json::from_str(json))))
}

fn envelope(n: usize, command: Command) -> Envelope {
    Envelope {
        request: n as u128 + 1,
        time_ms: n as u64 * 1000,
        command,
    }
}

/// A state after the first `n` commands.
fn after(n: usize) -> State {
    let mut state = State::default();
    for (i, c) in commands().into_iter().take(n).enumerate() {
        let _ = state.apply(i as u64 + 1, &envelope(i, c));
    }
    state
}

/// The first byte selects the starting state. Commands follow.
pub(super) fn open(octets: &[u8]) {
    let Some((what, rest)) = octets.split_first() else {
        return;
    };
    let mut state = after(usize::from(*what));
    for piece in pieces(rest) {
        if let Ok(e) = Envelope::decode(piece) {
            let _ = state.apply(state.applied() + 1, &e);
        }
    }
    let _ = state.encode();
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let all = commands();
    let encoded: Vec<Vec<u8>> = all
        .iter()
        .cloned()
        .enumerate()
        .map(|(i, c)| sure(envelope(i + 100, c).encode()))
        .collect();
    let mut out: Vec<Vec<u8>> = Vec::new();
    for (i, e) in encoded.iter().enumerate() {
        let what = u8::try_from(i).unwrap_or(0);
        out.push([&[what][..], &join(std::slice::from_ref(e))].concat());
    }
    out.push([&[0][..], &join(&encoded)].concat());
    out
}

/// A snapshot that decodes must also be usable afterwards.
pub(super) fn open_snapshot(octets: &[u8]) {
    let Ok(mut state) = State::decode(octets) else {
        return;
    };
    for (i, c) in commands().into_iter().enumerate().skip(1) {
        let _ = state.apply(state.applied().saturating_add(1), &envelope(i + 1000, c));
    }
    let _ = state.encode();
}

pub(super) fn snapshot_seeds() -> Vec<Vec<u8>> {
    // Counting back from the last command keeps the fields of new commands in the seeds.
    let later_counts = (31..=commands().len()).rev().step_by(3);
    [0, 1, 6, 12, 17, 25, 30]
        .into_iter()
        .chain(later_counts)
        .map(|n| sure(after(n).encode()))
        .collect()
}

#[cfg(test)]
mod tests {
    use cluster::state::Applied;

    use super::*;

    #[test]
    fn the_examples_of_release_0_6_take_effect() {
        let mut state = State::default();
        for (position, command) in commands().into_iter().enumerate() {
            let is_rollback = matches!(command, Command::RollBackTo(_));
            let outcome = state.apply(position as u64 + 1, &envelope(position, command));
            assert!(!is_rollback || matches!(outcome, Ok((_, Applied::Done))), "{outcome:?}");
        }

        let intent = state.intent();
        assert!(intent.fields.cluster.strict_protection);
        assert!(!intent.fields.cluster.replica_files.is_empty());
    }
}
