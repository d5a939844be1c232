//! Plans the rollback of a stack, and makes the checks that are particular to it.

use cluster::files::Files;
use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    api::{DataSearch, DeploymentView, FileKind},
    is_pre_start_job,
    spec::image::registry,
};
use netd_deployments::deploy::{Plan, draft_rollback, is_of_stack, with_object_name};
use netd_util::shell::Word;

use super::{files::list_files, host_checks::check_job_has_ended, project, store::Head};
use crate::{deployments, volumes::leader::Leader};

pub(super) async fn draft(leader: &Leader, head: &mut Head) -> Result<Plan, ApiError> {
    let stack = head.stack.clone();
    let (files, intent) = leader
        .manager
        .store
        .with(|state| (state.files().clone(), state.intent()));
    let record = deployments::read(&leader.manager, &stack)?;
    let members = || {
        intent
            .services
            .iter()
            .filter(|(_, service)| is_of_stack(&service.spec.labels, &stack))
    };

    // The old tasks must not start beside a migration that the deployment has stopped waiting for.
    for (name, _) in members().filter(|(_, service)| is_pre_start_job(&service.spec.labels)) {
        check_job_has_ended(leader, name)?;
        head.note(format!(
            "the job {name} stays with its logs, until: netctl service rm {name}"
        ));
    }
    if members().any(|(_, service)| service.spec.labels.contains_key(ServiceSpec::HOME_LABEL)) {
        // A search waits for each node's answer or death, so gossip then knows of a death of the last seconds too.
        project::search_nodes(leader, &DataSearch::default()).await;
    }

    let facts = leader.member.facts();
    let plan = draft_rollback(&stack, &intent, &record, &mut head.view, |step, view| {
        renew_login(&intent, &files, &stack, &step.name, &mut step.spec, view);
        view.notes.extend(project::free_from_dead_home(
            &intent,
            &facts,
            &step.name,
            &mut step.spec,
        ));
    })?;
    for service in &plan.services {
        if let Some(spec) = service.spec() {
            check_references(&intent, &files, spec).map_err(with_object_name("service", &service.name))?;
            head.needed_files.extend(list_files(spec));
        }
    }
    Ok(plan)
}

/// Fails if the user has removed a network, secret or config that `spec` needs.
fn check_references(intent: &Intent, files: &Files, spec: &ServiceSpec) -> Result<(), ApiError> {
    let is_gone = |name: &&Name| !intent.networks.contains_key(*name) || intent.fields.is_removed(name);
    if let Some(network) = spec.networks.iter().find(is_gone) {
        let message = format!("its network {network} has been removed");
        return Err(ApiError::new(Code::Conflict, message, "deploy the former file"));
    }

    // A label may name a secret that netd has made no route of.
    let mut used = spec.clone();
    used.labels.clear();
    used.run_mut().container_labels.clear();
    match list_files(&used)
        .into_iter()
        .find(|(kind, name)| !files.of(*kind).contains_key(name))
    {
        Some((kind, name)) => Err(ApiError::new(
            Code::Conflict,
            format!("its {kind} {name} has been removed"),
            format!("netctl {kind} create {} FILE", Word(&name)),
        )),
        None => Ok(()),
    }
}

/// Gives `spec` the stack's present login for its registry. The recorded one may have expired, and that of a pruned
/// service was removed with it.
fn renew_login(
    intent: &Intent,
    files: &Files,
    stack: &str,
    name: &Name,
    spec: &mut ServiceSpec,
    view: &mut DeploymentView,
) {
    let Some(recorded) = spec.run().registry_secret.clone() else {
        return;
    };
    let wanted = spec.run().image.as_deref().map(registry);
    let login_of = |other: &ServiceSpec| {
        let run = other.run();
        let is_of_use = is_of_stack(&other.labels, stack) && run.image.as_deref().map(registry) == wanted;
        run.registry_secret.clone().filter(|_| is_of_use)
    };

    let own = intent.services.get(name).and_then(|service| login_of(&service.spec));
    let login = own
        .or_else(|| files.of(FileKind::Secret).contains_key(&recorded).then_some(recorded))
        .or_else(|| intent.services.values().find_map(|service| login_of(&service.spec)));
    if login.is_none() {
        let warning = format!("the registry login of {name} is gone, so its nodes pull the image without one");
        view.warnings.push(warning);
    }
    spec.run_mut().registry_secret = login;
}
