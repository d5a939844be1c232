//! Computes the specification to which one service returns.
//!
//! How the tasks run returns as a whole, since a mixture of two versions has never run. Later changes stay if they
//! concern the service's surroundings: how many tasks it has, where they run, and who may reach them.

use model::{Intent, Name, ServiceSpec, data_rules::DataRules, intent::Rollout, spec::DockerHealth};

use crate::{
    guards::labels::keep_label_of_allow_list,
    later_changes::{copy_label, keep_later_changes},
    stages,
};

const VOLUMES_LABEL: &str = "netd.volumes";

/// On a service with a pushed image, holds the name that the stack's files give that image.
pub const PUSHED_FROM_LABEL: &str = "netd.pushed-from";

/// Whether two specifications differ in more than the bookkeeping of netd and its clients.
///
/// `docker stack deploy` stores each service anew, and both clients restart tasks and run jobs by storing a mark.
pub fn differs(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    without_bookkeeping(first) != without_bookkeeping(second) || DockerHealth::of(first) != DockerHealth::of(second)
}

fn without_bookkeeping(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.unmark();
    spec.annotations.clear();
    spec.labels.remove(PUSHED_FROM_LABEL);
    // A login may be new at each deployment, and the platforms follow from the image.
    spec.run_mut().registry_secret = None;
    spec.platforms.clear();
    spec
}

/// Returns `before`, with the later changes that a rollback keeps. `intent` has the cluster's present services.
///
/// Applied to its own result, it changes nothing more. So a rollback can be repeated.
pub fn restored_spec(
    intent: &Intent,
    name: &Name,
    before: &ServiceSpec,
    deployed: &ServiceSpec,
    current: &ServiceSpec,
) -> ServiceSpec {
    let before = &stages::completed(before);
    let mut restored = before.clone();
    let mut deployed = deployed.clone();

    // What an interrupted rollback has withheld is no later change. But the annotation may be older than the
    // deployment, if that has only scaled a first stage to 0 for its `pre_start`.
    let is_between_stages = current.annotations.get(stages::ANNOTATION) != deployed.annotations.get(stages::ANNOTATION);
    let second_stage = stages::second_stage(current).filter(|_| is_between_stages);
    let current = second_stage.as_ref().unwrap_or(current);

    let rollout = intent.services.get(name).and_then(|service| service.rollout.as_ref());
    let has_rolled_back =
        rollout.is_some_and(Rollout::is_rollback) && deployed.replaces(before) && !current.replaces(before);
    if has_rolled_back {
        // An automatic rollback closes the ports and routes in which the two versions differ. Nobody has asked for
        // that, so it does not count as a later change.
        let failed = crate::guards::with_service(intent, name, &deployed);
        if let Ok(rollback) = crate::guards::rollback::plan(&failed, name, &deployed, before) {
            deployed = rollback.spec;
        }
    }

    keep_later_changes(&mut restored, &deployed, current);
    keep_label_of_allow_list(&mut restored, current);
    keep_data(intent, &mut restored, current);

    // These say whose files the service has taken over, which a rollback does not undo.
    let is_about_siblings = |key: &str| key.starts_with("netd.stack.");
    restored.annotations.retain(|key, _| !is_about_siblings(key));
    restored.annotations.extend(
        current
            .annotations
            .clone()
            .into_iter()
            .filter(|(key, _)| is_about_siblings(key)),
    );
    restored
}

/// Keeps the service on its data, even if it was the deployment that moved or protected that data.
fn keep_data(intent: &Intent, restored: &mut ServiceSpec, current: &ServiceSpec) {
    // Under a weaker policy, the unnamed volumes would end with the tasks.
    let keeps_them = |spec: &ServiceSpec| DataRules::of(intent, spec).covers_all_data();
    if keeps_them(current) && !keeps_them(restored) {
        restored.stay_all = current.stay_all;
        restored.volumes = current.volumes;
        copy_label(restored, current, VOLUMES_LABEL);
    }

    keep_home(restored, current);
}

/// netctl binds the services of a Compose project to the node with their data, by a label and a constraint.
fn keep_home(restored: &mut ServiceSpec, current: &ServiceSpec) {
    let Some(former) = restored.labels.get(ServiceSpec::HOME_LABEL) else {
        return;
    };
    let outdated = format!("node.hostname=={former}");
    let mut placement = restored.placement.clone();
    placement
        .constraints
        .retain(|rule| !rule.eq_ignore_ascii_case(&outdated));

    match current.labels.get(ServiceSpec::HOME_LABEL) {
        // The value `any` comes from the file, and names no node.
        Some(home) if home != former && home != "any" => {
            let binding = format!("node.hostname=={home}");
            placement
                .constraints
                .retain(|rule| !rule.eq_ignore_ascii_case(&binding));
            placement.constraints.push(binding);
        }
        // netctl has freed a service without data from a node that could not run it, such as a dead one.
        None if former != "any" && placement == current.placement && restored.run().mounts == current.run().mounts => {}
        _ => return,
    }
    restored.placement = placement;
    copy_label(restored, current, ServiceSpec::HOME_LABEL);
}
