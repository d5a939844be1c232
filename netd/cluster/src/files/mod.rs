//! Secrets and configs as managers hold them, and the files that a task gets from them.
//!
//! A file may be a template, which a manager expands for each task in [`Files::deliver`]. `template` handles plain
//! substitutions, `go_template` the full language, and `task_context` supplies the values. A *run* is one start of a
//! task's container; only the runner on the node knows its id.

pub(crate) mod go_template;
mod task_context;
pub(crate) mod template;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use model::{
    ApiError, Code, EndpointId, Intent, Map, Name, NodeId, ServiceSpec, Shared,
    api::{FileKind, FileSpec, Payload, TaskFile, TaskFiles, TaskIds},
    intent::Service,
    limits::MAX_TASK_FILE_BYTES,
    spec::FileReference,
};
use serde::{Deserialize, Serialize};

use go_template::Sources;
pub use task_context::TaskContext;
pub(crate) use task_context::{MAX_GROWTH, is_simple_setting};
use template::Term;

const DEFAULT_MODE: u32 = 0o444;

/// What to do with templates that have more than substitutions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GoTemplates {
    Run,
    /// They give empty files. This is for the state machine, whose results must not depend on the template library.
    Skip,
}

/// A secret or a config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    pub spec: Shared<FileSpec>,
    /// The revision of the log that created it.
    pub created: u64,
    /// The revision of its last change.
    pub changed: u64,
}

/// All secrets and configs. A copy is free.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Files {
    secrets: Map<String, StoredFile>,
    configs: Map<String, StoredFile>,
}

impl Files {
    pub fn of(&self, kind: FileKind) -> &Map<String, StoredFile> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    pub(crate) fn of_mut(&mut self, kind: FileKind) -> &mut Map<String, StoredFile> {
        match kind {
            FileKind::Secret => &mut self.secrets,
            FileKind::Config => &mut self.configs,
        }
    }

    pub fn get(&self, kind: FileKind, name: &str) -> Result<&StoredFile, ApiError> {
        self.of(kind).get(name).ok_or_else(|| {
            ApiError::new(
                Code::NotFound,
                format!("there is no {kind} {name:.64}"),
                format!("netctl {kind} ls"),
            )
            .about(kind.noun(), format!("{name:.64}"))
        })
    }

    /// Builds the files of a task. Fails unless `intent` places that generation of it on `node`.
    ///
    /// Without the id of a `run`, templates name the slot instead, and `per_run` says whether the id would matter.
    pub fn deliver(
        &self,
        intent: &Intent,
        node: NodeId,
        id: &EndpointId,
        generation: u64,
        run: Option<&str>,
    ) -> Result<TaskFiles, ApiError> {
        let (service, slot, spec) = placed_task(intent, node, id, generation)?;
        let task = TaskContext {
            intent,
            service: &service,
            spec,
            slot,
            node,
            run,
        };

        let mut files = self.build_task_files(&task, GoTemplates::Run)?;
        let is_container = spec.run().image.is_some();
        if run.is_none() && is_container && self.templates(spec).next().is_some() {
            // The files depend on the run's id if a trial id changes them.
            let run = Some(TaskContext::SAMPLE_RUN);
            files.per_run = self.build_task_files(&TaskContext { run, ..task }, GoTemplates::Run)? != files;
        }
        Ok(files)
    }

    fn templates<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a FileSpec> {
        let files = references(spec).filter_map(|(kind, reference)| self.of(kind).get(&reference.source));
        files.map(|file| &*file.spec).filter(|file| file.template)
    }

    pub(crate) fn has_go_templates(&self, spec: &ServiceSpec) -> bool {
        self.templates(spec).any(|file| !template::is_simple(&file.data.0))
    }

    /// Builds the files of a task, wherever it is placed.
    pub(crate) fn build_task_files(
        &self,
        task: &TaskContext<'_>,
        go_templates: GoTemplates,
    ) -> Result<TaskFiles, ApiError> {
        let mut files = Vec::new();
        let mut remaining_bytes = MAX_TASK_FILE_BYTES;

        // Expand the environment once for all terms. A long template may expand to nothing, so the limit on the
        // result would not bound the work.
        let env: BTreeMap<_, _> = task
            .spec
            .env
            .iter()
            .map(|(name, text)| (name, task.fill(text)))
            .collect();
        let mut go_inputs = None;

        for (kind, reference) in references(task.spec) {
            let name = &reference.source;
            let spec = &self.get(kind, name)?.spec;
            let content = &spec.data.0;
            let data = if !spec.template {
                content.clone()
            } else if template::is_simple(content) {
                template::expand(content, remaining_bytes, |term| self.term_value(task, &env, term))
                    .map_err(|e| e.into_file_error(kind, name))?
            } else if go_templates == GoTemplates::Run {
                let (fields, sources) = go_inputs.get_or_insert_with(|| self.go_template_inputs(task));
                go_template::run(content, fields, Some(sources), remaining_bytes)
                    .map_err(|e| e.into_file_error(kind, name))?
                    .into_bytes()
            } else {
                Vec::new()
            };

            remaining_bytes = remaining_bytes.checked_sub(data.len()).ok_or_else(|| {
                let message = format!("with the {kind} {name} the files of a task exceed {MAX_TASK_FILE_BYTES} bytes");
                ApiError::new(Code::Invalid, message, "use fewer or smaller secrets and configs")
            })?;
            files.push(TaskFile {
                path: kind.path(reference),
                uid: reference.uid,
                gid: reference.gid,
                mode: reference.mode.unwrap_or(DEFAULT_MODE),
                data: Payload(data),
            });
        }

        Ok(TaskFiles {
            files,
            registry_auth: self.registry_auth(task.spec)?,
            per_run: false,
        })
    }

    /// Collects the fields, and the files and variables, that a task's Go templates may read.
    fn go_template_inputs(&self, task: &TaskContext<'_>) -> (gotmpl::Value, Arc<Sources>) {
        let slot_name = EndpointId::task(task.service, task.slot);
        let run = Some(task.run.unwrap_or(slot_name.as_str()));
        let task = TaskContext { run, ..*task };
        let mut sources = Sources {
            env: task
                .spec
                .env
                .iter()
                .map(|(name, text)| (name.clone(), task.fill(text)))
                .collect(),
            ..Sources::default()
        };

        // A template may name a file by its source or by its target. Targets come last, so they win.
        for by_target in [false, true] {
            for (kind, reference) in references(task.spec) {
                let key = if by_target {
                    target_name(reference)
                } else {
                    &reference.source
                };
                let files = match kind {
                    FileKind::Secret => &mut sources.secrets,
                    FileKind::Config => &mut sources.configs,
                };
                if let Some(file) = self.of(kind).get(&reference.source) {
                    files.insert(key.clone(), file.spec.clone());
                }
            }
        }
        (task.data(), Arc::new(sources))
    }

    /// The content of `run.registry_secret`.
    pub fn registry_auth(&self, spec: &ServiceSpec) -> Result<Option<Payload>, ApiError> {
        let name = spec.run().registry_secret.as_ref();
        name.map(|name| Ok(self.get(FileKind::Secret, name)?.spec.data.clone()))
            .transpose()
    }

    /// Evaluates one substitution. Returns `None` for a file that the task does not reference.
    fn term_value(&self, task: &TaskContext<'_>, env: &BTreeMap<&String, String>, term: Term) -> Option<Vec<u8>> {
        let text = match term {
            Term::File(kind, name) => {
                let reference = find_reference(task.spec, kind, &name)?;
                return Some(self.of(kind).get(&reference.source)?.spec.data.0.clone());
            }
            Term::Text(text) => return Some(text.into_bytes()),
            Term::TaskName if task.run.is_none() => task.value(Term::TaskId),
            Term::Env(name) => env.get(&name).cloned(),
            other => task.value(other),
        };

        // Without a run, the slot stands in its place.
        let id = EndpointId::task(task.service, task.slot);
        Some(
            text.unwrap_or_default()
                .replace(TaskIds::RUN_PLACEHOLDER, id.as_str())
                .into_bytes(),
        )
    }
}

/// The service, slot and specification of a task, if `intent` places that generation of it on `node`.
pub fn placed_task<'a>(
    intent: &'a Intent,
    node: NodeId,
    id: &EndpointId,
    generation: u64,
) -> Result<(Name, u32, &'a ServiceSpec), ApiError> {
    let found = id.slot().and_then(|(service, slot)| {
        let spec = crate::replica_record::template_of_task(intent, &service, slot, generation)?;
        intent.holds(&service, node, slot).then_some((service, slot, spec))
    });
    found.ok_or_else(|| {
        let message = format!("generation {generation} of the task {id} is not placed on {node}");
        ApiError::new(Code::NotFound, message, "netctl task ls -o wide")
            .because("not_placed_here")
            .about("task", id)
    })
}

fn target_name(reference: &FileReference) -> &String {
    reference.target.as_ref().unwrap_or(&reference.source)
}

/// Finds a service's secret or config by its target, or else by its source.
fn find_reference<'a>(spec: &'a ServiceSpec, kind: FileKind, name: &str) -> Option<&'a FileReference> {
    let references = match kind {
        FileKind::Secret => &spec.run().secrets,
        FileKind::Config => &spec.run().configs,
    };
    let by_target = references.iter().find(|reference| target_name(reference) == name);
    by_target.or_else(|| references.iter().find(|reference| reference.source == name))
}

/// Lists the secrets, then the configs, that a service mounts.
pub(crate) fn references(spec: &ServiceSpec) -> impl Iterator<Item = (FileKind, &FileReference)> {
    let secrets = spec.run().secrets.iter().map(|reference| (FileKind::Secret, reference));
    secrets.chain(spec.run().configs.iter().map(|reference| (FileKind::Config, reference)))
}

/// The specifications that may start tasks without a further request. An open update may still roll back.
fn live_specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    let updating = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_open() && !rollout.is_rollback());
    let pending = service
        .rollout
        .iter()
        .flat_map(|rollout| &rollout.pending)
        .map(|pending| &*pending.spec);
    let rollback_target = if updating { service.previous.as_deref() } else { None };
    pending.chain(rollback_target).chain([&service.spec])
}

/// The services that use each secret, or each config.
pub fn users(intent: &Intent, kind: FileKind) -> BTreeMap<&str, BTreeSet<&Name>> {
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, service) in &intent.services {
        for spec in live_specs(service) {
            let registry = spec.run().registry_secret.iter().map(|name| (FileKind::Secret, name));
            let used = references(spec)
                .map(|(kind, reference)| (kind, &reference.source))
                .chain(registry);
            for (_, file) in used.filter(|(other_kind, _)| *other_kind == kind) {
                users.entry(file.as_str()).or_default().insert(name);
            }
        }
    }
    users
}
