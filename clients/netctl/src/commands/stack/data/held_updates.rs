//! Refuses a deployment whose `pre_start` would stop a service that the rules for data then keep from starting.
//!
//! Without `pre_start`, such an update is *held*: the old tasks go on until the new ones have their files.

use model::{
    ApiError, Code, ServiceSpec,
    data_rules::{FilesWait, release_command},
    data_sharing::{SHARE_LABEL, written_mounts},
    replica_files::{Expectation, ExpectedFiles},
    task_data::normalize_target,
};

use crate::{
    CommandResult,
    commands::stack::{
        plan::{Plan, PlannedService},
        report::with_object_name,
    },
    context::Context,
};

/// Fails if the tasks of `planned` would wait for files after its update.
pub(in crate::commands::stack) async fn check_update_can_start(
    cx: &Context,
    plan: &Plan<'_>,
    planned: &PlannedService<'_>,
) -> CommandResult {
    let name = &planned.name;
    let stored = planned.stored.map(|info| &info.service.spec);
    if stored.is_none_or(|stored| stored.replicas == 0 || stored.job.is_some()) {
        return Ok(());
    }

    let mut spec = planned.spec().clone();
    plan.deployment.annotate(name, &mut spec, stored);
    let waits: Vec<FilesWait> = cx
        .client
        .post(&format!("/v1/services/{name}/file-waits"), &spec)
        .await
        .map_err(with_object_name("service", name))?;

    let steps = Vec::from_iter(plan.services.iter().map(Step::of));
    let is_pruned = |files: &ExpectedFiles| plan.pruned.iter().any(|pruned| pruned.name == files.service);
    let is_ended_by_plan = |files: &ExpectedFiles| match files.kind {
        Expectation::Contested => is_pruned(files) || steps.iter().any(|step| step.gives_up(files)),
        _ => steps.iter().any(|step| step.takes_over(files)),
    };
    match waits.iter().find(|wait| !is_ended_by_plan(&wait.files)) {
        Some(wait) => Err(describe_wait(name.as_str(), wait)),
        None => Ok(()),
    }
}

/// What the deployment does to one service. The leader has judged the update without these steps.
struct Step<'a> {
    name: &'a str,
    stored: Option<&'a ServiceSpec>,
    next: &'a ServiceSpec,
}

impl<'a> Step<'a> {
    fn of(planned: &'a PlannedService<'_>) -> Step<'a> {
        Step {
            name: planned.name.as_str(),
            stored: planned.stored.map(|info| &info.service.spec),
            next: planned.spec(),
        }
    }

    /// Whether this is the service that has `files`, and it stops writing to them.
    fn gives_up(&self, files: &ExpectedFiles) -> bool {
        self.name == files.service.as_str() && written_mounts(self.next.run()).all(|mount| mount.source != files.source)
    }

    /// Whether it newly gets `files` at their path, as the old version does in a major upgrade.
    fn takes_over(&self, files: &ExpectedFiles) -> bool {
        let has_files = |spec: &ServiceSpec| {
            written_mounts(spec.run())
                .any(|mount| mount.source == files.source && normalize_target(&mount.target) == files.target)
        };
        self.next.job.is_none() && has_files(self.next) && !self.stored.is_some_and(has_files)
    }
}

fn describe_wait(updated: &str, wait: &FilesWait) -> ApiError {
    let ExpectedFiles {
        service,
        target,
        source,
        hostname,
        ..
    } = &wait.files;
    let release = release_command(service, target, hostname, Some(source));

    let (cause, hint) = match (wait.files.kind, &wait.first_user) {
        (Expectation::Contested, _) => (
            format!("while {service} has {source} on {hostname}"),
            format!(
                "give each its own files\n\
                 if both may write there, add the label {SHARE_LABEL}=true\n\
                 only if the other is obsolete: netctl service rm {service}"
            ),
        ),
        (_, Some(user)) => (
            format!("in a directory of {user}, which may lack the files in {source} on {hostname}"),
            format!("mount {source} at {target} again\nonly once those are copied or obsolete: {release}"),
        ),
        (_, None) => (
            format!("without the files in {source} on {hostname}"),
            format!(
                "mount {source} at {target} again, or scale {updated} to 0 and copy the files\n\
                 only if its pre_start copies them, or if it may start empty: {release}"
            ),
        ),
    };
    let message = format!("{updated} would be stopped for its pre_start, and could not start again {cause}");
    ApiError::new(Code::Conflict, message, hint)
}

#[cfg(test)]
mod tests {
    use model::{NodeId, replica_files::RecordedFiles, spec::Mount};

    use super::*;

    /// Builds a service from mounts such as `old:/data`.
    fn spec(mounts: &[&str]) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        for (source, target) in mounts.iter().filter_map(|mount| mount.split_once(':')) {
            spec.run_mut().mounts.push(Mount {
                source: source.into(),
                target: target.into(),
                ..Mount::default()
            });
        }
        spec
    }

    #[test]
    fn only_a_takeover_ends_the_wait_for_former_files() {
        let recorded = RecordedFiles::new("/data".into(), "old".into(), NodeId(1));
        let files = ExpectedFiles::new(Expectation::Former, "db".parse().unwrap(), &recorded, NodeId(1));

        for (stored, next, ends_wait) in [
            (None, &["old:/data"][..], true),
            (Some(&["other:/data"][..]), &["old:/data"], true),
            (None, &["old:/from", "new:/to"], false),
            (Some(&["old:/data"]), &["old:/data"], false),
            (None, &["old:/backup"], false),
            (None, &["new:/data"], false),
        ] {
            let step = Step {
                name: "other",
                stored: Some(&spec(stored.unwrap_or_default())),
                next: &spec(next),
            };
            assert_eq!(step.takes_over(&files), ends_wait, "{stored:?}, then {next:?}");
        }
    }
}
