//! Commands about secrets and configs, and the checks of a service's references to them.
//!
//! Both kinds are called *files* here. Their content is immutable, and only managers hold it: it is part of the
//! replicated state, but not of the intent that every node receives.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Name, NodeId, ServiceSpec, Shared,
    api::{FileKind, FileName, FileSpec},
    limits::{MAX_FILE_LABEL_BYTES, MAX_FILES, MAX_TOTAL_FILE_BYTES},
};

use super::{Applied, Cause, Command, CommandRefusal, Resource, State, annotations, listed};
use crate::{
    files::{self, Files, GoTemplates, StoredFile, TaskContext, go_template, template},
    stored::RaisedLimits,
};

const MAX_PATH_BYTES: usize = 1024;
/// `NAME_MAX` of linux/limits.h.
const MAX_COMPONENT_BYTES: usize = 255;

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
            // Without the extended syntax, a template may have only substitutions.
            template::expand(&spec.data.0, usize::MAX, |_| Some(Vec::new()))
                .map_err(|e| e.into_file_error(kind, name))?;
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
        spec.labels = annotations::patched(spec.labels, labels);
        if spec.labels == old.spec.labels {
            return Ok(Applied::Unchanged);
        }

        check_form(kind, name, &spec)?;
        self.store_file(index, kind, name, spec, old.created)
    }

    /// Adds or replaces a file, unless that would exceed the cluster's limits.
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

        let mut bytes = 0;
        let mut count = 0;
        for file in files
            .of(FileKind::Secret)
            .values()
            .chain(files.of(FileKind::Config).values())
        {
            bytes += file.spec.data.0.len() + annotations::size_in_bytes(&file.spec.labels);
            count += 1;
        }
        if bytes > MAX_TOTAL_FILE_BYTES || count > MAX_FILES {
            return Err(CommandRefusal::conflict(
                Cause::new("exhausted", "cluster", "self"),
                format!(
                    "the cluster would hold {count} secrets and configs with {bytes} bytes; the limits are {MAX_FILES} and {MAX_TOTAL_FILE_BYTES}"
                ),
                format!("netctl {kind} ls\nthen remove unused ones"),
            ));
        }

        self.files = files;
        self.bump_revision(index);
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
        self.bump_revision(index);
        Ok(Applied::Done)
    }

    /// Refuses a service whose tasks could not get their files.
    pub(super) fn check_references(&self, service: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        check_targets(spec, RaisedLimits::of(&self.intent).list_entries)?;

        // A sample task reveals missing files, bad substitutions and an excessive size.
        let task = TaskContext {
            intent: &self.intent,
            service,
            spec,
            slot: 1,
            node: NodeId(1),
            run: None,
        };
        self.files.build_task_files(&task, GoTemplates::Skip)?;
        Ok(())
    }
}

/// Validates a secret or config by itself, including the syntax of a Go template.
pub fn check_file(kind: FileKind, name: &str, spec: &FileSpec) -> Result<(), CommandRefusal> {
    check_form(kind, name, spec)?;
    if spec.template && !template::is_simple(&spec.data.0) {
        go_template::check_syntax(&spec.data.0).map_err(|e| e.into_file_error(kind, name))?;
    }
    Ok(())
}

/// Checks the name, the size and the labels.
fn check_form(kind: FileKind, name: &str, spec: &FileSpec) -> Result<(), CommandRefusal> {
    name.parse::<FileName>().map_err(ApiError::from)?;
    if !(1..=kind.max_size()).contains(&spec.data.0.len()) {
        let how = if spec.data.0.is_empty() { "empty" } else { "too large" };
        return Err(CommandRefusal::invalid(
            format!("the {kind} {name} is {how}"),
            format!("use 1 to {} bytes", kind.max_size()),
        ));
    }
    if annotations::size_in_bytes(&spec.labels) > MAX_FILE_LABEL_BYTES || spec.labels.contains_key("") {
        return Err(CommandRefusal::invalid(
            format!("the labels of the {kind} {name} exceed {MAX_FILE_LABEL_BYTES} bytes, or one has no name"),
            "--label NAME=VALUE",
        ));
    }
    Ok(())
}

/// Whether the path `inner` is `outer`, or lies below it.
fn is_within(inner: &str, outer: &str) -> bool {
    inner
        .strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn is_invalid_component(part: &str) -> bool {
    ["", ".", ".."].contains(&part) || part.len() > MAX_COMPONENT_BYTES || part.contains('\0')
}

/// Whether a file at `path` would collide with another file, or take the place of a mount or of its parent
/// directory. It may lie inside a mount, whereas nothing can lie inside a file.
fn has_path_conflict(path: &str, other_files: &BTreeSet<String>, spec: &ServiceSpec) -> bool {
    other_files
        .iter()
        .any(|other| is_within(other, path) || is_within(path, other))
        || spec.run().mounts.iter().any(|mount| is_within(&mount.target, path))
}

/// Checks the path, mode and owner with which each of a service's files appears in its tasks.
fn check_targets(spec: &ServiceSpec, max_files: usize) -> Result<(), CommandRefusal> {
    let mut paths = BTreeSet::<String>::new();
    for (kind, reference) in files::references(spec) {
        let name: FileName = reference.source.parse().map_err(ApiError::from)?;
        let path = kind.path(reference);

        let why = if paths.len() == max_files {
            format!("exceeds the limit of {max_files} files for a service")
        } else if path.len() > MAX_PATH_BYTES || path.split('/').skip(1).any(is_invalid_component) {
            format!("has the target {path:.80}, which is not the plain path of a file")
        } else if has_path_conflict(&path, &paths, spec) {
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
