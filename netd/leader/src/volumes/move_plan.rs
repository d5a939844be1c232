//! Checks a move with both nodes before any task stops.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{
    view::forwards,
    volumes::{self, Group, VolumeChange},
};
use model::{
    ApiError, Code, NodeId,
    api::{DataSearch, NodeData, VolumeAction, VolumeFacts},
    intent::Availability,
    register::{CopyState, VolumeMove},
    spec::MountKind,
    task_data,
};

use super::{
    leader::{Leader, is_of_docker, search_for},
    node_inventory::is_unbound,
};

/// The only node with a current copy.
pub async fn find_source(leader: &Leader, name: &str) -> Result<NodeId, ApiError> {
    let intent = leader.intent();
    let has_users = |node: &NodeId| volumes::copy(&intent, name, *node).is_some_and(|copy| !copy.users.is_empty());
    let mut sources = Vec::from_iter(intent.nodes.keys().copied().filter(has_users));
    let hint = format!("netctl volume move {name} NODE --from NODE");
    if sources.is_empty() {
        let call = leader.search(&search_for(&[name.to_owned()].into()));
        let mut empty = Vec::new();
        for (node, answer) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
            let silent = |e: ApiError| {
                format!(
                    "{} may have the volume {name}, but does not say: {}",
                    leader.hostname(node),
                    e.message
                )
            };
            let data = answer.map_err(|e| ApiError::new(Code::Conflict, silent(e), &hint))?;
            let is_stale = volumes::copy(&intent, name, node)
                .is_some_and(|copy| matches!(copy.state, CopyState::Incoming | CopyState::Outdated));
            match data.volume(name).filter(|_| !is_stale) {
                Some(store) if store.empty => empty.push(node),
                Some(_) => sources.push(node),
                None => {}
            }
        }
        if sources.is_empty() {
            sources = empty;
        }
    }
    match sources[..] {
        [] => Err(ApiError::new(
            Code::NotFound,
            format!("no node has a current volume {name}"),
            "netctl volume ls",
        )),
        [only]
            if intent.is_confined(only)
                && volumes::copy(&intent, name, only).is_none_or(|copy| copy.state == CopyState::Unconfirmed) =>
        {
            let host = leader.hostname(only);
            let message = format!("only the confined worker {host} says that it has the volume {name}");
            Err(ApiError::new(
                Code::Conflict,
                message,
                format!("if so: netctl volume move {name} NODE --from {host}"),
            ))
        }
        [only] => Ok(only),
        _ => {
            let hosts = Vec::from_iter(sources.iter().map(|node| leader.hostname(*node))).join(", ");
            Err(ApiError::new(
                Code::Ambiguous,
                format!("{hosts} each have a volume {name}"),
                hint,
            ))
        }
    }
}

/// What a move takes from its source.
pub struct Source<'a> {
    leader: &'a Leader,
    name: &'a str,
    from: NodeId,
    volumes: BTreeMap<String, Part>,
    /// The binds of its tasks that the target must have too.
    binds: BTreeSet<String>,
}

struct Part {
    of_docker: bool,
    /// 0 if there were too many files to count in time. The copy then finds out.
    bytes: u64,
    facts: VolumeFacts,
}

impl<'a> Source<'a> {
    pub async fn examine(
        leader: &'a Leader,
        name: &'a str,
        from: NodeId,
        ignore_binds: bool,
    ) -> Result<Source<'a>, ApiError> {
        let (intent, host) = (leader.intent(), leader.hostname(from));
        let group = Group::around(&intent, [name.to_owned()].into(), from);
        let mut binds = Vec::new();
        for (service, spec) in group
            .slots
            .keys()
            .filter_map(|name| Some((name, &intent.services.get(name)?.spec)))
        {
            let own = spec
                .run()
                .mounts
                .iter()
                .filter(|mount| mount.kind == MountKind::Bind && volumes::is_bind(&mount.source) && !ignore_binds);
            binds.extend(own.map(|mount| (service, mount)));
        }
        let paths = BTreeSet::from_iter(binds.iter().map(|(_, mount)| mount.source.clone()));
        let data = leader
            .data_on(
                from,
                &DataSearch {
                    sizes: true,
                    paths,
                    ..search_for(&group.volumes)
                },
            )
            .await?;
        if let Some((service, mount)) = binds
            .iter()
            .find(|(_, mount)| task_data::is_data_bind(mount) && task_data::has_local_files(&data, &mount.source))
        {
            let message = format!(
                "{service} would move with {name}, but may also write to {} on {host}, which netd does not copy",
                mount.source
            );
            return Err(ApiError::new(Code::Conflict, message, bind_hint(name)));
        }
        let mut source = Source {
            leader,
            name,
            from,
            volumes: BTreeMap::new(),
            binds: data.paths.keys().cloned().collect(),
        };
        for volume in &group.volumes {
            let is_needed = volume == name || volumes::copy(&intent, volume, from).is_some();
            match data.volume(volume).zip(is_of_docker(&data, volume)?) {
                Some((store, of_docker)) if is_needed || !is_unbound(store) => {
                    let (facts, _) = leader.ask(from, volume, of_docker, VolumeAction::Examine).await?;
                    source.volumes.insert(
                        volume.clone(),
                        Part {
                            of_docker,
                            bytes: store.bytes.unwrap_or(0),
                            facts,
                        },
                    );
                }
                None if is_needed => {
                    return Err(ApiError::new(
                        Code::NotFound,
                        format!("{host} has no volume {volume}"),
                        "netctl volume ls",
                    ));
                }
                _ => {}
            }
        }
        Ok(source)
    }

    /// The move to the node with the fewest tasks among those that pass all checks.
    pub async fn to_any_node(&self) -> Result<VolumeMove, ApiError> {
        let (intent, facts) = (self.leader.intent(), self.leader.c.facts());
        let open = intent.nodes.iter().filter(|(id, node)| {
            **id != self.from && node.availability == Availability::Active && forwards(&facts, **id)
        });
        let mut targets = Vec::from_iter(open.map(|(id, _)| *id));
        targets.sort_by_cached_key(|node| intent.tasks_on(*node).count());
        let mut refusals = Vec::new();
        for node in targets {
            match self.to(node).await {
                Ok(planned) => return Ok(planned),
                Err(e) => refusals.push(e),
            }
        }
        refusals.dedup_by(|a, b| a.message == b.message);
        let reasons = String::from_iter(refusals.iter().take(5).map(|e| format!("\n  {}", e.message)));
        let hint = refusals.first().map_or("netctl node ls", |e| &e.hint);
        Err(ApiError::new(
            Code::Conflict,
            format!("no other active node can take the volume {}{reasons}", self.name),
            hint,
        ))
    }

    pub async fn to(&self, to: NodeId) -> Result<VolumeMove, ApiError> {
        let (leader, names) = (self.leader, BTreeSet::from_iter(self.volumes.keys().cloned()));
        let (intent, host) = (leader.intent(), leader.hostname(to));
        let search = search_for(&(&names | &self.binds));
        leader.rehearse(&self.change(to)).await?;
        let data = leader.data_on(to, &search).await?;
        let refuse = |message: String, hint: String| Err(ApiError::new(Code::Conflict, message, hint));
        if let Some(path) = self.binds.iter().find(|path| !data.paths.contains_key(*path)) {
            return refuse(
                format!("the tasks of {} also mount {path}, which {host} lacks", self.name),
                bind_hint(self.name),
            );
        }
        let bytes: u64 = self
            .volumes
            .values()
            .map(|part| part.bytes)
            .fold(0, u64::saturating_add);
        for (name, part) in &self.volumes {
            let state = volumes::copy(&intent, name, to).map(|copy| copy.state);
            let remove = format!("to delete that: netctl volume rm {name} --node {host}");
            if data.has_files(name) && state != Some(CopyState::Incoming) {
                let what = if state == Some(CopyState::Outdated) {
                    "the source of an earlier move"
                } else {
                    "other data"
                };
                return refuse(format!("{host} has {what} under the name {name}"), remove);
            }
            let (facts, _) = leader
                .ask::<VolumeFacts>(to, name, part.of_docker, VolumeAction::Examine)
                .await?;
            if facts.remapped_root != part.facts.remapped_root {
                return refuse(
                    format!(
                        "Docker on {host} has another userns-remap, so the files of {name} would have the wrong owners"
                    ),
                    "choose another node".to_owned(),
                );
            }
            if facts.free_bytes < bytes {
                let message = format!(
                    "{host} has room for {} MiB, and the move needs {} MiB",
                    facts.free_bytes >> 20,
                    bytes.div_ceil(1 << 20)
                );
                let hint = match state {
                    Some(CopyState::Incoming) => format!("an interrupted move has left files there; {remove}"),
                    _ => "free some room there, or choose another node".to_owned(),
                };
                return refuse(message, hint);
            }
        }
        Ok(VolumeMove::new(self.from, to, names, 0))
    }

    pub fn change(&self, to: NodeId) -> VolumeChange {
        VolumeChange::BeginMove {
            volume: self.name.to_owned(),
            volumes: self.volumes.keys().cloned().collect(),
            from: self.from,
            to,
        }
    }
}

fn bind_hint(volume: &str) -> String {
    format!(
        "share that path, or scale the service to 0 and copy it; then: netctl volume move {volume} NODE --ignore-binds"
    )
}
