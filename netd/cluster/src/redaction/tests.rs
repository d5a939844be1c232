use model::{
    data_sharing::{Program, user_variables},
    intent::{Pending, Rollout, RolloutState, SlotSet},
    register::{VolumeCopy, VolumeRecord},
    replica_files::DirectoryWriter,
};
use netd_gossip::{facts::Facts, testing::members};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{state::etag, volumes};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const SECRET: &[u8] = b"of the managers";

fn cluster() -> Intent {
    let (mut intent, _) = members(&["10.0.0.1", "10.0.0.2"]);
    intent.revision = 1;
    intent.fields.cluster.format = Some(format::CURRENT);
    intent.fields.cluster.worker_access = Some(model::api::CallerRole::Read);
    intent.fields.cluster.strict_protection = true;
    intent.fields.cluster.volumes = Some(model::spec::VolumePolicy::Stay);
    intent
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn put(intent: &mut Intent, text: &str, spec: Value, node: NodeId) {
    intent.revision += 1;
    let service = Service {
        index: intent.revision as u32,
        spec: serde_json::from_value(spec).unwrap(),
        previous: intent.services.get(&name(text)).map(|old| old.spec.clone().into()),
        ..Service::default()
    };
    intent.services.insert(name(text), service);
    let placed = BTreeMap::from([(node, SlotSet::from_iter([1]))]);
    intent.placements.insert(name(text), placed.into());
}

/// The two ends of the stream of `ME`.
#[derive(Default)]
struct Stream {
    redactor: Redactor,
    sent: Intent,
    merger: Option<Merger>,
    /// All that the worker has received.
    wire: String,
}

impl Stream {
    fn send(&mut self, whole: &Intent) -> Intent {
        let redacted = self.redactor.redact(whole, SECRET);
        let own = redacted.own_services(&self.sent, &redacted.changed_since(&self.sent), ME);
        let delta = self.sent.delta_to(&redacted.shared);
        self.wire += &json!([own, delta]).to_string();
        assert!(self.sent.apply(delta));

        let merger = Merger::receive(self.merger.take(), own);
        let merger = self.merger.insert(merger);
        merger.merge(&self.sent, ME).unwrap()
    }
}

fn on_worker(whole: &Intent) -> Intent {
    Stream::default().send(whole)
}

/// A specification with `mark` in each field that takes free text, and is no name of something.
fn marked(mark: &str) -> Value {
    let options = json!({"type": "cifs", "device": "//nas/files", "o": format!("addr=nas,pass={mark}"), mark: mark});
    let mount = json!({"source": "files", "target": "/files", "labels": {mark: mark}, "driver_options": options});
    let run = json!({
        "image": "db", "registry_secret": mark, "entrypoint": [mark], "container_labels": {mark: mark},
        "user": mark, "groups": [mark], "workdir": mark, "sysctls": {mark: mark}, "stop_signal": mark,
        "ulimits": {mark: {"soft": 1, "hard": 1}}, "hosts": {mark: []}, "dns_search": [mark],
        "dns_options": [mark], "secrets": [{"source": "key", "target": mark}], "configs": [{"source": "page", "target": mark}],
        "log_driver": mark, "log_options": {mark: mark}, "security_options": [mark],
        "mounts": [mount],
    });
    json!({
        "command": [mark, mark], "env": {mark: mark, "NETD_RESTART": mark},
        "labels": {mark: mark, "netd.stack.pre-start": mark, "netd.https.headers": mark, "netd.new": mark},
        "annotations": {mark: mark, "docker.spec": mark, "docker.health": mark},
        "health": {"probe": {"command": [mark]}},
        "example": [mark], "gateway_hosts": [mark], "unset_env": [mark], "bind_options": {mark: {}},
        "network_options": {"app": {mark: mark}}, "default_bridge": {mark: mark}, "tmpfs_owners": {mark: [1, 1]},
        "https_routes": {"example.org": {"port": 80, "headers": {mark: mark}}},
        "run": run,
    })
}

#[test]
fn a_worker_gets_the_values_of_its_own_services_only() {
    let mut whole = cluster();
    put(&mut whole, "own", marked("HIDDEN-previous"), OTHER);
    put(&mut whole, "own", marked("mine"), ME);
    put(&mut whole, "db", marked("HIDDEN-first"), OTHER);
    let mut stream = Stream::default();
    stream.send(&whole);

    put(&mut whole, "db", marked("HIDDEN-second"), OTHER);
    let db = whole.services.get_mut(&name("db")).unwrap();
    db.spec.health = serde_json::from_value(json!({"probe": {"http": {"port": 1, "path": "HIDDEN"}}})).unwrap();
    db.rollout = Some(Rollout {
        state: RolloutState::Paused,
        pending: vec![Pending {
            spec: db.previous.clone().unwrap(),
            generation: 1,
            slots: SlotSet::from_iter([1]),
        }],
        surge: SlotSet::default(),
        message: "HIDDEN output".to_owned(),
    });
    let mut copy = VolumeCopy::default();
    let writer = DirectoryWriter::new(name("db"), "/files".into(), "HIDDEN".into(), "HIDDEN".into());
    copy.writers = Some(vec![writer]);
    let mut record = VolumeRecord::default();
    record.copies.insert(OTHER, copy);
    whole.fields.cluster.register.volumes.insert("files".into(), record);

    let merged = stream.send(&whole);
    assert!(!stream.wire.contains("HIDDEN"), "{}", stream.wire);
    assert_eq!(merged.services[&name("own")].spec, whole.services[&name("own")].spec);
    for (name, service) in &whole.services {
        assert_eq!(etag::of_service(&merged.services[name]), etag::of_service(service));
    }
    let cluster = model::intent::ObjectKey::Cluster;
    assert_eq!(merged.fields.json(&cluster), whole.fields.json(&cluster));

    put(&mut whole, "own", marked("mine"), OTHER);
    assert!(!json!(stream.send(&whole)).to_string().contains("mine"));
}

#[test]
fn digests_depend_on_the_secret() {
    let mut whole = cluster();
    put(&mut whole, "db", marked("x"), OTHER);
    let mut redactor = Redactor::default();
    let [one, other] = [b"one", b"two"].map(|secret| redactor.redact(&whole, secret));
    assert_ne!(one.edition, other.edition);

    let [one, other] = [one, other].map(|redacted| json!(redacted.shared).to_string());
    let mut digests = one.split("redacted-").skip(1).map(|rest| &rest[..16]).peekable();
    assert!(digests.peek().is_some() && digests.all(|digest| !other.contains(digest)));
}

#[test]
fn it_begins_with_the_format_of_0_7() {
    let mut whole = cluster();
    assert!(applies_to(&whole, ME));
    whole.fields.cluster.format = Some(format::PREVIOUS);
    assert!(!applies_to(&whole, ME));
}

#[test]
fn labels_that_rules_and_templates_name_stay() {
    let mut whole = cluster();
    let labels = json!({"Tier": "db", "zone": "a", "host": "h", "token": "t"});
    let spec = json!({"labels": labels, "hostname": "{{.Service.Labels.host}}"});
    put(&mut whole, "db", spec, OTHER);
    let mut stream = Stream::default();
    let mut keys = |whole: &Intent| {
        let labels = stream.send(whole).services[&name("db")].spec.labels.clone();
        stream.sent = Intent::default();
        Vec::from_iter(labels.into_keys().filter(|key| key != LABEL)).join(" ")
    };
    assert_eq!(keys(&whole), "host");

    whole
        .fields
        .cluster
        .policy_rules
        .insert("web label:Tier=db:5432".into());
    let rule = json!({"netd.allow.to": "x,label:zone=a"});
    put(&mut whole, "web", json!({"run": {"container_labels": rule}}), OTHER);
    assert_eq!(keys(&whole), "Tier host zone");

    whole.services.remove(&name("web"));
    assert_eq!(keys(&whole), "Tier host zone", "its tasks may still run");
}

#[test]
fn no_intent_comes_before_its_values() {
    let mut whole = cluster();
    put(&mut whole, "own", marked("old"), ME);
    let mut redactor = Redactor::default();
    let earlier = redactor.redact(&whole, SECRET).shared;
    put(&mut whole, "own", marked("new"), ME);
    let later = redactor.redact(&whole, SECRET);

    let nothing = Intent::default();
    let mut merger = Merger::receive(None, later.own_services(&nothing, &later.changed_since(&nothing), ME));
    assert_eq!(merger.merge(&earlier, ME), None);
    let merged = merger.merge(&later.shared, ME).unwrap();
    assert_eq!(merged.services[&name("own")].spec, whole.services[&name("own")].spec);
}

/// One of a few writers of one share, by the bits of `choice`.
fn writer(choice: u8) -> Value {
    let pick = |shift: u8| usize::from(choice >> shift & 1);
    let commands = [
        json!([]),
        json!(["postgres", "-c", "x"]),
        json!(["backup"]),
        json!(["sh"]),
    ];
    let options = json!({"type": "nfs", "device": ":/files", "o": "rw,addr=nas"});
    let (variables, entrypoints) = ([json!({}), json!({"A": "b"})], [json!(null), json!(["init"])]);
    json!({
        "command": commands[usize::from(choice & 3)],
        "env": variables[pick(2)],
        "labels": {model::STACK_LABEL: (["one", "two"][pick(3)])},
        "run": {
            "image": "postgres", "entrypoint": entrypoints[pick(4)], "user": (["1", "2"][pick(5)]),
            "mounts": [{"source": (["a", "b"][pick(6)]), "target": "/data", "driver_options": options}],
        },
    })
}

proptest! {
    #[test]
    fn a_worker_compares_and_decides_as_the_leader_would(steps in prop::collection::vec(any::<[u8; 2]>(), 1..25)) {
        let mut whole = cluster();
        let mut stream = Stream::default();
        for [bits, choice] in steps {
            let service = format!("s{}", bits & 3);
            put(&mut whole, &service, writer(choice), if bits & 4 == 0 { ME } else { OTHER });
            if bits & 0x38 == 0 {
                whole.services.remove(&name(&service));
                whole.placements.remove(&name(&service));
            }
            let merged = stream.send(&whole);
            prop_assert_eq!(&merged, &on_worker(&whole), "increments add up to the snapshot");

            if bits & 0x40 == 0 {
                let stored = serde_json::from_value(json!(merged)).unwrap();
                stream.merger = Merger::resume(&stored);
                prop_assert_eq!(stream.merger.as_ref().unwrap().shared(), &stream.sent);
            }

            for (ours, theirs) in whole.services.keys().flat_map(|a| whole.services.keys().map(move |b| (a, b))) {
                let compare = |intent: &Intent| {
                    let [a, b] = [ours, theirs].map(|name| &intent.services[name].spec);
                    [Program::of(a) == Program::of(b), user_variables(a).eq(user_variables(b)), a.run().user == b.run().user]
                };
                prop_assert_eq!(compare(&merged), compare(&whole));
            }
            for (name, service, slot) in whole.tasks_on(ME) {
                prop_assert_eq!(merged.services[name].template(slot), service.template(slot));
                let wait = |intent| volumes::find_shared_writer(intent, &Facts::default(), name, slot, ME);
                prop_assert_eq!(wait(&merged), wait(&whole));
            }
        }
    }
}
