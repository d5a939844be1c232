//! Commands about secrets and configs, and the checks of a service's references to them.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Name, NodeId, ServiceSpec, Shared,
    api::{FileKind, FileName, FileSpec},
};

use super::{Applied, Cause, Command, CommandRefusal, Resource, State, listed};
use crate::files::{self, Files, StoredFile, TaskContext, go_template, template};

/// Most bytes of all secrets and configs with their labels. A backup with them must fit into one answer.
const MAX_TOTAL: usize = 32 << 20;
/// Most secrets and configs together.
const MAX_FILES: usize = 10_000;
/// Most bytes of labels. With the largest config they fit into one command.
const MAX_LABELS: usize = 16 << 10;
/// Per service.
const MAX_REFERENCES: usize = 256;
/// In bytes.
const MAX_PATH: usize = 1024;

impl Resource for Files {
    fn tag(&self) -> &'static str {
        "files"
    }

    fn satisfies(&self, command: &Command) -> bool {
        match command {
            Command::CreateFile { kind, name, spec } => {
                self.of(*kind).get(name).is_some_and(|file| *file.spec == *spec)
            }
            Command::RemoveFile { kind, name } => !self.of(*kind).contains_key(name),
            _ => false,
        }
    }
}

impl State {
    /// The secrets and configs of users.
    pub fn files(&self) -> &Files {
        &self.files
    }

    pub(super) fn create_file(
        &mut self,
        index: u64,
        kind: FileKind,
        name: &str,
        spec: &FileSpec,
    ) -> Result<Applied, CommandRefusal> {
        check_form(kind, name, spec)?;
        if spec.template && !self.intent.fields.cluster.extended_syntax {
            template::expand(&spec.data.0, usize::MAX, |_| Some(Vec::new())).map_err(|e| e.of(kind, name))?;
        }
        if self.files.of(kind).contains_key(name) {
            return Err(CommandRefusal::conflict(
                Cause::new("exists", kind.noun(), name),
                format!("the {kind} {name} exists already, and its content cannot change"),
                format!("use another name, and give it to the services with --{kind}-add"),
            ));
        }
        self.store_file(index, kind, name, spec.clone(), index)
    }

    pub(super) fn label_file(
        &mut self,
        index: u64,
        kind: FileKind,
        name: &str,
        labels: &BTreeMap<String, Option<String>>,
    ) -> Result<Applied, CommandRefusal> {
        let old = self.files.get(kind, name)?;
        let mut spec = FileSpec::clone(&old.spec);
        spec.labels = super::annotations::patched(spec.labels, labels);
        if spec.labels == old.spec.labels {
            return Ok(Applied::Unchanged);
        }
        check_form(kind, name, &spec)?;
        self.store_file(index, kind, name, spec, old.created)
    }

    fn store_file(
        &mut self,
        index: u64,
        kind: FileKind,
        name: &str,
        spec: FileSpec,
        created: u64,
    ) -> Result<Applied, CommandRefusal> {
        let mut files = self.files.clone();
        let file = StoredFile {
            spec: Shared::new(spec),
            created,
            changed: index,
        };
        files.of_mut(kind).insert(name.to_owned(), file);
        let all = || {
            files
                .of(FileKind::Secret)
                .values()
                .chain(files.of(FileKind::Config).values())
        };
        let bytes: usize = all().map(|file| file.spec.data.0.len() + label_bytes(&file.spec)).sum();
        let count = all().count();
        if bytes > MAX_TOTAL || count > MAX_FILES {
            return Err(CommandRefusal::conflict(
                Cause::new("exhausted", "cluster", "self"),
                format!(
                    "the cluster would hold {count} secrets and configs with {bytes} bytes; the limits are {MAX_FILES} and {MAX_TOTAL}"
                ),
                format!("netctl {kind} ls\nthen remove unused ones"),
            ));
        }
        self.files = files;
        self.change(index);
        Ok(Applied::Done)
    }

    pub(super) fn remove_file(&mut self, index: u64, kind: FileKind, name: &str) -> Result<Applied, CommandRefusal> {
        self.files.get(kind, name)?;
        if let Some(users) = files::users(&self.intent, kind).get(name) {
            let users = listed(users.iter().map(ToString::to_string).collect());
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", kind.noun(), name),
                format!("the {kind} {name} is in use by: {users}"),
                format!("take it from these services with --{kind}-rm, and let their updates finish"),
            ));
        }
        self.files.of_mut(kind).remove(name);
        self.change(index);
        Ok(Applied::Done)
    }

    /// Refuses a service whose tasks could not get their files.
    pub(super) fn check_references(&self, service: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        check_targets(spec)?;
        let task = TaskContext {
            intent: &self.intent,
            service,
            spec,
            slot: 1,
            node: NodeId(1),
            run: None,
        };
        self.files.of_task(&task, false)?;
        Ok(())
    }
}

fn label_bytes(spec: &FileSpec) -> usize {
    spec.labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum()
}

/// Validates a secret or config by itself.
pub fn check_file(kind: FileKind, name: &str, spec: &FileSpec) -> Result<(), CommandRefusal> {
    check_form(kind, name, spec)?;
    if spec.template && !template::is_simple(&spec.data.0) {
        go_template::check_syntax(&spec.data.0).map_err(|e| e.of_file(kind, name))?;
    }
    Ok(())
}

fn check_form(kind: FileKind, name: &str, spec: &FileSpec) -> Result<(), CommandRefusal> {
    name.parse::<FileName>().map_err(ApiError::from)?;
    if !(1..=kind.max_size()).contains(&spec.data.0.len()) {
        let how = if spec.data.0.is_empty() { "empty" } else { "too large" };
        return Err(CommandRefusal::invalid(
            format!("the {kind} {name} is {how}"),
            format!("use 1 to {} bytes", kind.max_size()),
        ));
    }
    if label_bytes(spec) > MAX_LABELS || spec.labels.contains_key("") {
        return Err(CommandRefusal::invalid(
            format!("the labels of the {kind} {name} exceed {MAX_LABELS} bytes, or one has no name"),
            "--label NAME=VALUE",
        ));
    }
    Ok(())
}

fn check_targets(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let mut paths = BTreeSet::<String>::new();
    for (kind, reference) in files::references(spec) {
        let name: FileName = reference.source.parse().map_err(ApiError::from)?;
        let path = kind.path(reference);
        let below = |inner: &str, outer: &str| {
            inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let odd = |part: &str| ["", ".", ".."].contains(&part) || part.len() > 255 || part.contains('\0');
        let why = if paths.len() == MAX_REFERENCES {
            format!("exceeds the limit of {MAX_REFERENCES} files for a service")
        } else if path.len() > MAX_PATH || path.split('/').skip(1).any(odd) {
            format!("has the target {path:.80}, which is not the plain path of a file")
        } else if paths.iter().any(|other| below(other, &path) || below(&path, other))
            || spec.run().mounts.iter().any(|mount| below(&mount.target, &path))
        {
            format!("has the target {path}, which conflicts with another file or mount")
        } else if let Some(mode) = reference.mode.filter(|mode| *mode > 0o777) {
            format!("has the mode {mode:o}, which exceeds 777 in octal")
        } else if reference.uid.max(reference.gid) == u32::MAX {
            format!("has the uid or gid {}, which is reserved", u32::MAX)
        } else {
            paths.insert(path);
            continue;
        };
        return Err(CommandRefusal::invalid(
            format!("the {kind} {name} {why}"),
            format!("write --{kind} source={name},target=PATH,mode=0400"),
        ));
    }
    Ok(())
}
