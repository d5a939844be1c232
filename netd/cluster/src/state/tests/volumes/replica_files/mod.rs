//! The record of replicas' files, with the rules "stay" and "no empty start".

mod changes;
mod format_7;
mod placement;
mod releases;
mod successors;

use model::{
    STACK_LABEL, ServiceSpec,
    data_rules::{DataRules, Directory, NodeSources, check_files},
    replica_files::{DirectoryId, DirectoryWriter},
};

use super::*;

/// Three nodes with their disks.
struct Cluster {
    log: Log,
    disks: BTreeMap<(NodeId, String), Directory>,
    /// The writers of those directories that a task has begun.
    writers: BTreeMap<(NodeId, String), Vec<DirectoryWriter>>,
}

/// A service of the stack `shop` that has `source` at `/data`.
fn store(source: &str) -> Value {
    let kind = if volumes::is_bind(source) { "bind" } else { "volume" };
    let mount = json!({"type": kind, "source": source, "target": "/data"});
    json!({"command": ["serve"], "labels": {STACK_LABEL: "shop"}, "run": {"image": "db", "mounts": [mount]}})
}

fn with(mut spec: Value, key: &str, value: Value) -> Value {
    spec[key] = value;
    spec
}

fn release_of(service: &str, node: Option<NodeId>, source: Option<&str>) -> Command {
    Command::Volumes(VolumeChange::Release {
        service: name(service),
        target: "/data".into(),
        node,
        source: source.map(str::to_owned),
    })
}

impl Cluster {
    /// `rules` is `strict` for all rules in format 7, or else a value of the setting `volumes` in format 6.
    fn new(rules: &str) -> Cluster {
        let mut cluster = Cluster::before_upgrade(rules);
        if rules == "strict" {
            edit_cluster(&mut cluster.log, |fields| set_format_7(fields, "stay"));
        } else {
            cluster.set_format(6);
        }
        cluster
    }

    fn before_upgrade(rules: &str) -> Cluster {
        let mut log = Log::without_format(2);
        if rules == "strict" {
            log.ok(setting(&log, "volumes", "stay-all"));
        } else if rules != "move" {
            log.ok(setting(&log, "volumes", rules));
        }

        let mut cluster = Cluster {
            log,
            disks: BTreeMap::new(),
            writers: BTreeMap::new(),
        };
        cluster.set_format(5);
        cluster
    }

    fn set_format(&mut self, minor: u32) {
        set_format(&mut self.log, model::Release(0, minor));
    }

    /// Creates or replaces a service. An update reaches no slot yet.
    fn put(&mut self, service: &str, spec: Value) {
        let name = name(service);
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        for mount in &spec.run().mounts {
            self.report_writers(&mount.source);
        }
        self.log.ok(match self.log.state.intent.services.get(&name) {
            Some(old) => Command::ReplaceService {
                seen: old.changed,
                name,
                spec,
            },
            None => Command::CreateService { name, spec },
        });
    }

    fn advance(&mut self, service: &str, slots: &[u32], surge: &[u32]) {
        self.log.ok(Command::Advance {
            service: name(service),
            generation: self.log.service(service).generation,
            slots: slots.iter().copied().collect(),
            surge: surge.iter().copied().collect(),
        });
    }

    fn update(&mut self, service: &str, spec: Value) {
        self.put(service, spec);
        self.advance(service, &[1], &[]);
    }

    /// Lets `db.1` write on n2, where a new service would not be placed.
    fn with_db(mut self, spec: Value) -> Cluster {
        self.log.ok(down(N1, true));
        self.put("db", spec);
        self.log.ok(down(N1, false));
        self.run();
        assert_eq!(node_of(&self.log, "db", 1), Some(N2));
        self
    }

    fn may_start(&self, service: &str, slot: u32) -> bool {
        let Some(node) = node_of(&self.log, service, slot) else {
            return false;
        };
        let stored = self.log.service(service);
        let expected = volumes::expected_files(&self.log.state.intent, &name(service), stored, slot, node);
        let on_node = self.disks.iter().filter(|((holder, _), _)| *holder == node);
        let found = NodeSources {
            directories: on_node.map(|((_, source), found)| (source.clone(), *found)).collect(),
            ..NodeSources::default()
        };
        check_files(&expected, &stored.template(slot).0.run().mounts, &found).is_ok()
    }

    fn write(&mut self, node: NodeId, source: &str) {
        let id = Some(DirectoryId::new(7, Some(self.log.state.applied())));
        self.disks.entry((node, source.to_owned())).or_insert(Directory {
            id,
            ..Directory::default()
        });
    }

    /// Keeps the origin of a directory as its node does. Call it before the task writes.
    fn add_writer(&mut self, node: NodeId, question: &volumes::FileQuestion) {
        let key = (node, question.source.clone());
        if self.disks.contains_key(&key) && !self.writers.contains_key(&key) {
            return;
        }

        let (spec, _generation) = self.log.service(question.service.as_str()).template(question.slot);
        let mounts = spec.run().mounts.iter().filter(|mount| mount.source == question.source);
        let writers = mounts.map(|mount| volumes::describe_directory_writer(&question.service, spec, &mount.target));
        self.writers.entry(key).or_default().extend(writers);
    }

    /// Records the writers of a volume on all nodes that have it, as the search before a service's change does.
    fn report_writers(&mut self, volume: &str) {
        if !DataRules::can_hold_in_full(&self.log.state.intent.fields.cluster) {
            return;
        }
        for key in self.disks.keys().filter(|(_, source)| source == volume) {
            self.log.ok(Command::Volumes(VolumeChange::Writers {
                node: key.0,
                writers: [(volume.to_owned(), self.writers.get(key).cloned())].into(),
            }));
        }
    }

    /// Lets all tasks write that may start, and records that as the leader does.
    fn run(&mut self) {
        let intent = self.log.state.intent();
        for (node, questions) in volumes::file_questions(&intent) {
            let mut findings = Vec::new();
            for question in questions {
                let has_started =
                    question.is_container.is_some() && self.may_start(question.service.as_str(), question.slot);
                if has_started {
                    self.add_writer(node, &question);
                    self.write(node, &question.source);
                }
                findings
                    .extend(question.conclude(has_started, self.disks.get(&(node, question.source.clone())).copied()));
            }
            self.log.ok(Command::Volumes(VolumeChange::Examined {
                node,
                findings,
                seen: intent.revision,
            }));
        }

        for (node, mut uses) in volumes::unrecorded_uses(&self.log.state.intent()) {
            uses.retain(|used| self.may_start(used.service.as_str(), used.slot));
            self.log.ok(Command::Volumes(VolumeChange::Used {
                node,
                uses,
                unbound: BTreeSet::new(),
            }));
        }
    }

    /// Fills `volume` on `node` from outside netd, and records a search that finds it.
    fn restore_volume(&mut self, node: NodeId, volume: &str) {
        self.write(node, volume);
        self.writers.remove(&(node, volume.to_owned()));
        self.log.ok(Command::Volumes(VolumeChange::Found {
            node,
            volumes: [volume.to_owned()].into(),
        }));
        self.report_writers(volume);
    }

    fn release(&mut self, service: &str) {
        self.log.ok(release_of(service, None, None));
    }

    fn move_data_to_n3(&mut self) {
        let volume = "data".to_owned();
        self.log.ok(Command::Volumes(VolumeChange::BeginMove {
            volume: volume.clone(),
            volumes: [volume.clone()].into(),
            from: N2,
            to: N3,
        }));
        let began = self.log.state.intent.revision;
        self.write(N3, "data");
        self.log.ok(Command::Volumes(VolumeChange::EndMove {
            volume,
            began,
            failure: None,
        }));
        self.run();
    }

    fn notes(&self) -> String {
        volumes::all_left_behind(&self.log.state.intent)
            .into_iter()
            .filter(|note| note.accepted)
            .map(|note| note.message)
            .collect()
    }
}
