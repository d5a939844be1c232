//! The *extended syntax*: values that the state machine's own checks refuse, such as Go's templates, constraints
//! on engine labels, and names like `2048`.
//!
//! A replayed log must give the same state, so [`State::apply`] must go on refusing them in older entries. Therefore
//! the leader commits [`switch`] before the first change that has such a value. From then on `apply` checks a
//! [`reduced`] specification, and only the leader checks the templates. So no manager's state depends on the library
//! that runs them.

use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    fields::{ClusterFields, ObjectPatch, Patch},
    limits::MAX_TEMPLATES,
    spec::template::MAX_HOSTNAME,
};

use super::{Command, CommandRefusal, State};
use crate::{
    files::{Files, GoTemplates, TaskContext, template::is_simple},
    placement::uses_engines,
    stored::original_syntax::reduced,
};

/// The patch that sets the cluster's field `extended_syntax`.
pub(super) fn patch() -> ObjectPatch {
    let mut fields = ClusterFields::default();
    fields.extended_syntax = true;
    ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields))
}

/// The command that switches the extended syntax on.
pub fn switch() -> Command {
    Command::SetFields {
        patch: patch(),
        command: None,
    }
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
            needed_by_service(intent, files, name, spec)?
        }
        Command::CreateFile { kind, name, spec } if spec.template && !is_simple(&spec.data.0) => {
            Some(format!("the template of the {kind} {name}"))
        }
        _ => None,
    };
    Ok(needed.or_else(|| needed_by_names(command.names())))
}

fn needed_by_names<'a>(mut names: impl Iterator<Item = &'a Name>) -> Option<String> {
    names
        .find(|name| name.is_task_prefix())
        .map(|name| format!("the name {name}"))
}

/// Like [`needed_by`], for a service. Tries its templates on a sample task.
pub(super) fn needed_by_service(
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
        files.build_task_files(&task, GoTemplates::Run)?;
    }

    if reduced(spec) == *spec {
        return Ok(needed_by_names(spec.runner.iter().chain(spec.aliases.keys())));
    }
    let what = if has_templates {
        "a template with more than fields"
    } else if uses_engines(spec) {
        "placement by an engine's labels"
    } else {
        "an empty command or a relative mount path"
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

impl State {
    /// Tries `command` with the extended syntax, so that the leader need not switch it on for a change that would be
    /// refused. Call it on a copy of the state.
    pub fn try_with_extended_syntax(mut self, command: &Command) -> Result<(), CommandRefusal> {
        self.execute(self.applied + 1, &switch())?;
        self.execute(self.applied + 2, command).map(drop)
    }
}
