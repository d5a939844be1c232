//! Values that release 0.2 refuses in its own fields: Go's templates, engine labels, names such as `2048`, and more.
//!
//! `apply` must go on refusing them in older entries of the log. So the leader sets the cluster's field `extended_syntax`
//! before the first change that has one. From then on `apply` checks a [`reduced`] specification, and the leader
//! checks the templates. No manager's state depends on the library that runs them.

use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    fields::{ClusterFields, ObjectPatch, Patch},
    spec::{MountKind, template::MAX_HOSTNAME},
};

use super::{Command, CommandRefusal, State};
use crate::{
    files::{Files, TaskContext, is_simple_setting, template::is_simple},
    placement::{constraint::ENGINE_LABELS, uses_engines},
};

/// Most settings of a service with more than substitutions. Each has its own budget.
const MAX_TEMPLATES: usize = 128;

pub(super) fn patch() -> ObjectPatch {
    let mut set = ClusterFields::default();
    set.extended_syntax = true;
    ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &set))
}

/// The command that switches the extended syntax on.
pub fn switch() -> Command {
    let (patch, command) = (patch(), None);
    Command::SetFields { patch, command }
}

/// Checks a client's command. Returns the part of it that needs the extended syntax, in words for the user.
pub fn needed_by(intent: &Intent, files: &Files, command: &Command) -> Result<Option<String>, ApiError> {
    let needed = match command {
        Command::IfMatch { command, .. }
        | Command::Annotated { command, .. }
        | Command::SetFields {
            command: Some(command), ..
        } => return needed_by(intent, files, command),
        Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } => {
            of_service(intent, files, name, spec)?
        }
        Command::CreateFile { kind, name, spec } if spec.template && !is_simple(&spec.data.0) => {
            Some(format!("the template of the {kind} {name}"))
        }
        _ => None,
    };
    Ok(needed.or_else(|| of_names(command.names())))
}

fn of_names<'a>(mut names: impl Iterator<Item = &'a Name>) -> Option<String> {
    names
        .find(|name| name.is_task_prefix())
        .map(|name| format!("the name {name}"))
}

pub(super) fn of_service(
    intent: &Intent,
    files: &Files,
    name: &Name,
    spec: &ServiceSpec,
) -> Result<Option<String>, ApiError> {
    let task = TaskContext {
        intent,
        service: name,
        spec,
        slot: 1,
        node: intent.nodes.keys().next().copied().unwrap_or(NodeId(1)),
        run: None,
    };
    let has_templates = check_settings(&task)?;
    if files.has_go_templates(spec) {
        files.of_task(&task, true)?;
    }
    let what = match reduced(spec) == *spec {
        true => return Ok(of_names(spec.runner.iter().chain(spec.aliases.keys()))),
        false if has_templates => "a template with more than fields",
        false if uses_engines(spec) => "placement by an engine's labels",
        false => "an empty command or a relative mount path",
    };
    Ok(Some(what.to_owned()))
}

/// Expands the settings that need Go's templates. Returns whether there are any.
fn check_settings(task: &TaskContext<'_>) -> Result<bool, ApiError> {
    let spec = task.spec;
    let texts: Vec<_> = task.go_settings().collect();
    if texts.len() > MAX_TEMPLATES {
        let message = format!(
            "{} settings have templates with more than fields; the maximum is {MAX_TEMPLATES}",
            texts.len()
        );
        return Err(ApiError::new(Code::Invalid, message, "put them into a config"));
    }
    task.check_settings()?;
    let sample = TaskContext {
        run: Some(TaskContext::SAMPLE_RUN),
        ..*task
    };
    if let Some(text) = spec.hostname.as_ref().filter(|text| texts.contains(text))
        && sample.try_fill(text)?.len() > MAX_HOSTNAME
    {
        let message = format!("the template {text:.80} gives a host name of more than {MAX_HOSTNAME} characters");
        return Err(ApiError::new(
            Code::Invalid,
            message,
            "--hostname '{{.Service}}-{{.Slot}}'",
        ));
    }
    Ok(!texts.is_empty())
}

/// Replaces Go's templates by plain text, and paths that a template begins by absolute ones.
pub fn without_templates(spec: &ServiceSpec) -> ServiceSpec {
    let mut plain = spec.clone();
    let replace = |text: &mut String, by: &str| {
        if !is_simple_setting(spec, text) {
            *text = by.to_owned();
        }
    };
    plain
        .env
        .values_mut()
        .chain(&mut plain.hostname)
        .for_each(|text| replace(text, "x"));
    let mounts = plain
        .run
        .iter_mut()
        .filter(|run| run.image.is_some())
        .flat_map(|run| &mut run.mounts);
    for (number, mount) in mounts.enumerate() {
        let options = mount.labels.values_mut().chain(mount.driver_options.values_mut());
        options.for_each(|text| replace(text, "x"));
        let source = (mount.kind == MountKind::Bind).then_some(&mut mount.source);
        for path in source.into_iter().chain([&mut mount.target]) {
            replace(path, &format!("/template-{number}"));
            if path.starts_with("{{") {
                path.insert(0, '/');
            }
        }
        replace(&mut mount.source, "x");
    }
    plain
}

/// Replaces all extended syntax by values that pass the checks of release 0.2.
pub fn reduced(spec: &ServiceSpec) -> ServiceSpec {
    let mut plain = without_templates(spec);
    for key in plain
        .placement
        .constraints
        .iter_mut()
        .chain(&mut plain.placement.spread)
    {
        if let Some(rest) = key.trim_start().strip_prefix(ENGINE_LABELS) {
            *key = format!("node.labels.{rest}");
        }
    }
    let Some(run) = plain.run.as_mut().filter(|run| run.image.is_some()) else {
        return plain;
    };
    // An entry point gets it as an argument.
    if let Some(word) = plain.command.first_mut().filter(|word| word.is_empty()) {
        word.push('x');
    }
    // Docker rejects the task with the reason.
    for (number, mount) in run.mounts.iter_mut().enumerate() {
        let source = (mount.kind == MountKind::Bind).then_some(&mut mount.source);
        for path in source.into_iter().chain([&mut mount.target]) {
            if !path.is_empty() && !path.starts_with('/') {
                *path = format!("/relative-{number}");
            }
        }
    }
    plain
}

impl State {
    /// Applies the switch and then `command`, so that a refused change leaves the switch off. Call it on a copy.
    pub fn try_with_extended_syntax(mut self, command: &Command) -> Result<(), CommandRefusal> {
        self.run(self.applied + 1, &switch())?;
        self.run(self.applied + 2, command).map(drop)
    }
}
