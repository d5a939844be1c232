//! The stored form of the records, and the edits that each write of a service makes to them. There is no I/O here.
//!
//! Each service has keys of its own, so that a write costs the same in a stack of any size. The values are JSON:
//!
//! | key | value |
//! |---|---|
//! | `deployment.open.STACK` | the number of the deployment, until its client closes it |
//! | `deployment.joined.STACK/SERVICE` | the number of a deployment that has added this change to an earlier record, since it has changed no running service yet |
//! | `deployment.change.STACK/SERVICE` | a [`RecordedChange`] |
//! | `deployment.image.SERVICE` | the pushed image from before that change, which all nodes ask for |

use std::collections::BTreeMap;

use cluster::state::{MAX_COMMAND, Secret};
use model::{
    ApiError, Code, Intent, Name, STACK_LABEL, ServiceSpec,
    api::{DeploymentRecord, RecordedChange},
    intent::ObjectKey,
    problem::Problem,
    pushed_image,
};
use netd_deployments::{deploy::unmarked, differs, restored_spec};
use netd_util::shell::Word;
use serde::{Serialize, de::DeserializeOwned};

type Stored = BTreeMap<String, Secret>;
/// New values of keys. `None` deletes one.
pub(super) type Edits = BTreeMap<String, Option<Secret>>;

const OPEN_PREFIX: &str = "deployment.open.";
const JOINED_PREFIX: &str = "deployment.joined.";
const CHANGE_PREFIX: &str = "deployment.change.";
const IMAGE_PREFIX: &str = "deployment.image.";
/// Leaves room in the command for the deletion of the earlier record.
const MAX_CHANGE_BYTES: usize = MAX_COMMAND / 4 * 3;

/// What a request does to a service.
#[derive(Clone, Copy)]
pub enum ServiceWrite<'a> {
    /// Creates or changes it.
    Store(&'a ServiceSpec),
    /// Sets its replicas. A deployment sets them to 0 for the time of a `pre_start`.
    Scale(u32),
    Remove,
}

/// Returns the edits for a write that belongs to no deployment.
pub(super) fn record_write_by_hand(stored: &Stored, intent: &Intent, name: &Name, write: ServiceWrite<'_>) -> Edits {
    match write {
        ServiceWrite::Remove => forget_service(stored, intent, name),
        // The service stays stopped, so the next deployment must keep its record, for a rollback to the state before
        // the stop.
        ServiceWrite::Store(ServiceSpec { replicas: 0, .. }) | ServiceWrite::Scale(0) => Edits::new(),
        ServiceWrite::Store(_) | ServiceWrite::Scale(_) => end_stop(stored, intent, name),
    }
}

/// Fails if a part of the record is unreadable, since a rollback of the rest would mix two releases of the stack.
pub(super) fn read(stored: &Stored, stack: &str) -> Result<DeploymentRecord, ApiError> {
    let open_id = stored.get(&open_key(stack)).map(decode).transpose();
    let open_id = open_id.map_err(|e| unreadable_error(stack, "its number", &e))?;

    let mut services = BTreeMap::new();
    for (name, value) in list_by_service(stored, &change_prefix(stack)) {
        let change = decode(value).map_err(|e| unreadable_error(stack, name.as_str(), &e))?;
        services.insert(name, change);
    }
    Ok(DeploymentRecord { open_id, services })
}

fn unreadable_error(stack: &str, part: &str, error: &serde_json::Error) -> ApiError {
    let message = format!("the record of the last deployment of {stack} cannot be read ({part}: {error})");
    let hint = "deploy the file that you want to return to, which replaces the record";
    ApiError::new(Code::Conflict, message, hint).because("wrong_state")
}

pub(super) fn rollback_images(stored: &Stored) -> BTreeMap<Name, String> {
    let mut images = BTreeMap::new();
    for (name, value) in list_by_service(stored, IMAGE_PREFIX) {
        if let Some(image) = decode(value).ok().or_else(|| find_image_in_change(stored, &name)) {
            images.insert(name, image);
        }
    }
    images
}

/// Stands in for an unreadable key of an image, so that the nodes do not delete what a rollback needs.
fn find_image_in_change(stored: &Stored, name: &Name) -> Option<String> {
    let suffix = format!("/{name}");
    let (_, value) = stored
        .iter()
        .find(|(key, _)| key.starts_with(CHANGE_PREFIX) && key.ends_with(&suffix))?;
    let before = decode::<RecordedChange>(value).ok()?.before?;
    pushed_image::of_spec(&before).map(ToOwned::to_owned)
}

/// Records a write of the deployment `id`. The first one that changes a running service replaces the earlier record.
pub(super) fn record_write(stored: &Stored, intent: &Intent, id: u64, name: &Name, write: ServiceWrite<'_>) -> Edits {
    let mut edits = Edits::new();
    let current = intent.services.get(name).map(|service| unmarked(&service.spec));
    let after = match write {
        ServiceWrite::Store(spec) => Some(unmarked(spec)),
        ServiceWrite::Scale(replicas) => current.clone().map(|spec| ServiceSpec { replicas, ..spec }),
        ServiceWrite::Remove => None,
    };
    let Some(stack) = after
        .iter()
        .chain(&current)
        .find_map(|spec| spec.labels.get(STACK_LABEL))
        .cloned()
    else {
        return edits;
    };
    let key = change_key(&stack, name);
    let is_unchanged = matches!((&current, &after), (Some(current), Some(after)) if !differs(current, after));
    // A file with 0 replicas changes nothing in a stopped service, but finishes its deployment.
    let ends_stop = matches!(write, ServiceWrite::Store(_))
        && stored
            .get(&key)
            .is_some_and(|change| unfinished_stop(intent, name, change).is_some());
    if is_unchanged && !ends_stop {
        return edits;
    }

    if stored.get(&open_key(&stack)).and_then(|value| decode(value).ok()) != Some(id) {
        let is_job = current.iter().chain(&after).all(|spec| spec.job.is_some());
        if is_job || (current.is_none() && !stored.contains_key(&key)) {
            edits.insert(format!("{}{name}", joined_prefix(&stack)), encode(&id));
        } else {
            tracing::debug!(stack, id, "a new deployment begins with {name}");
            edits = begin_record(stored, intent, &stack, id);
        }
    }

    let earlier = stored.get(&key).filter(|_| !edits.contains_key(&key));
    let Ok(earlier) = earlier.map(decode::<RecordedChange>).transpose() else {
        // The state before the first attempt is unknown. The value stays, so that a rollback reports it.
        return edits;
    };
    let before = match (earlier, current) {
        (None, current) => current,
        // A leader has died between this record and its write. The stop for `pre_start` is no change by the user.
        (Some(earlier), Some(current)) if current.replicas == 0 && earlier.after == after => earlier.before,
        // The user may have scaled or guarded the service between two attempts at the deployment.
        (
            Some(RecordedChange {
                before: Some(before),
                after: Some(deployed),
                ..
            }),
            Some(current),
        ) => Some(restored_spec(intent, name, &before, &deployed, &current)),
        (Some(earlier), _) => earlier.before,
    };

    delete_change(&mut edits, &stack, name);
    if let Some(image) = before.as_ref().and_then(pushed_image::of_spec) {
        edits.insert(image_key(name), encode(&image));
    }
    if before.is_some() || after.is_some() {
        let is_stopped = matches!(write, ServiceWrite::Scale(0));
        let change = encode(&RecordedChange {
            before,
            after,
            is_stopped,
        });
        let fitting = change.filter(|json| json.0.len() <= MAX_CHANGE_BYTES);
        edits.insert(key, fitting.or_else(|| encode(&RecordedChange::default())));
    }
    edits
}

/// Deletes the earlier record, except for the services that it has left stopped. Nobody wants to return to that stop.
/// The changes that `id` has added to it belong to the new deployment.
fn begin_record(stored: &Stored, intent: &Intent, stack: &str, id: u64) -> Edits {
    let mut edits = close(stored, stack);
    edits.insert(open_key(stack), encode(&id));
    for (name, value) in list_by_service(stored, &change_prefix(stack)) {
        let is_own = stored.get(&format!("{}{name}", joined_prefix(stack))) == encode(&id).as_ref();
        if !is_own && unfinished_stop(intent, &name, value).is_none() {
            delete_change(&mut edits, stack, &name);
        }
    }
    edits
}

/// Decodes the recorded `change` if it is a deployment's stop, and the service still has no replicas.
fn unfinished_stop(intent: &Intent, name: &Name, change: &Secret) -> Option<RecordedChange> {
    if intent.services.get(name)?.spec.replicas > 0 {
        return None;
    }
    decode::<RecordedChange>(change).ok().filter(|change| change.is_stopped)
}

/// Clears `is_stopped` in the service's recorded change, because somebody has started the service by hand.
fn end_stop(stored: &Stored, intent: &Intent, name: &Name) -> Edits {
    let mut edits = Edits::new();
    if let Some(service) = intent.services.get(name)
        && let Some(stack) = service.spec.labels.get(STACK_LABEL)
        && let key = change_key(stack, name)
        && let Some(Ok(mut change)) = stored.get(&key).map(decode::<RecordedChange>)
        && change.is_stopped
    {
        change.is_stopped = false;
        edits.insert(key, encode(&change));
    }
    edits
}

/// Warns of each service that a deployment has stopped, and not started again.
pub(super) fn warn_of_stopped_services(stored: &Stored, intent: &Intent) -> Vec<Problem> {
    let mut warnings = Vec::new();
    for (name, service) in &intent.services {
        if let Some(stack) = service.spec.labels.get(STACK_LABEL)
            && let Some(change) = stored.get(&change_key(stack, name))
            && let Some(stop) = unfinished_stop(intent, name, change)
        {
            // The hint must start a task, even if the record has no earlier replicas.
            let replicas = stop.before.map_or(1, |spec| spec.replicas.max(1));
            let warning = Problem::new(
                format!("{name} was stopped by a deployment that has not finished"),
                format!(
                    "if that has failed or was interrupted, deploy again; once its pre_start job has ended, `netctl service scale {name}={replicas}` starts the old tasks"
                ),
            );
            warnings.push(warning.about_service(name).into_warning());
        }
    }
    warnings
}

/// Warns of each service that an open deployment has removed. If that was a rename, the successor may not exist yet.
pub(super) fn warn_of_removed_services(stored: &Stored, intent: &Intent) -> Vec<Problem> {
    let open_keys = stored.range(OPEN_PREFIX.to_owned()..).map(|(key, _)| key);
    let open_stacks = open_keys.map_while(|key| key.strip_prefix(OPEN_PREFIX));

    let mut warnings = Vec::new();
    for stack in open_stacks {
        for (name, change) in list_by_service(stored, &change_prefix(stack)) {
            let is_removed = !intent.services.contains_key(&name)
                && decode::<RecordedChange>(change).is_ok_and(|change| change.after.is_none());
            if is_removed && has_services_or_networks(intent, stack) {
                let warning = Problem::new(
                    format!("{name} was removed by a deployment that has not finished"),
                    format!(
                        "if that has failed or was interrupted, deploy again, or run `netctl stack rollback {}`",
                        Word(&stack)
                    ),
                );
                warnings.push(warning.into_warning());
            }
        }
    }
    warnings
}

/// Whether anything is left of a stack. Its record outlives `stack rm` if it had no service but jobs by then.
fn has_services_or_networks(intent: &Intent, stack: &str) -> bool {
    let of_services = intent.services.values().map(|service| &service.spec.labels);
    let networks = intent.networks.keys().map(|name| ObjectKey::Network(name.clone()));
    let of_networks = networks.map(|key| &intent.record(&key).labels);
    of_services
        .chain(of_networks)
        .any(|labels| labels.get(STACK_LABEL).is_some_and(|own| own == stack))
}

/// Forgets a service that is removed by hand, and with the stack's last service the whole record.
fn forget_service(stored: &Stored, intent: &Intent, name: &Name) -> Edits {
    let mut edits = Edits::new();
    let spec = intent.services.get(name).map(|service| &service.spec);
    let Some((spec, stack)) = spec.and_then(|spec| Some((spec, spec.labels.get(STACK_LABEL)?))) else {
        return edits;
    };

    // Jobs do not count: that of a `pre_start` comes and goes while a renamed stack has no other service.
    let is_lasting_member = |spec: &ServiceSpec| spec.job.is_none() && spec.labels.get(STACK_LABEL) == Some(stack);
    let mut others = intent.services.iter().filter(|(other, _)| *other != name);
    if spec.job.is_none() && !others.any(|(_, service)| is_lasting_member(&service.spec)) {
        return forget_stack(stored, stack);
    }

    if stored.contains_key(&change_key(stack, name)) {
        delete_change(&mut edits, stack, name);
    }
    edits
}

fn forget_stack(stored: &Stored, stack: &str) -> Edits {
    let mut edits = close(stored, stack);
    for (name, _) in list_by_service(stored, &change_prefix(stack)) {
        delete_change(&mut edits, stack, &name);
    }
    edits
}

pub(super) fn close(stored: &Stored, stack: &str) -> Edits {
    let prefix = joined_prefix(stack);
    let joined = list_by_service(stored, &prefix).into_iter();
    let keys = joined
        .map(|(name, _)| format!("{prefix}{name}"))
        .chain([open_key(stack)]);
    Edits::from_iter(keys.filter(|key| stored.contains_key(key)).map(|key| (key, None)))
}

fn delete_change(edits: &mut Edits, stack: &str, name: &Name) {
    edits.extend([(change_key(stack, name), None), (image_key(name), None)]);
}

fn open_key(stack: &str) -> String {
    format!("{OPEN_PREFIX}{stack}")
}

fn joined_prefix(stack: &str) -> String {
    format!("{JOINED_PREFIX}{stack}/")
}

fn change_prefix(stack: &str) -> String {
    format!("{CHANGE_PREFIX}{stack}/")
}

fn change_key(stack: &str, name: &Name) -> String {
    format!("{}{name}", change_prefix(stack))
}

fn image_key(name: &Name) -> String {
    format!("{IMAGE_PREFIX}{name}")
}

/// Lists the values whose keys are `prefix` and the name of a service.
fn list_by_service<'a>(stored: &'a Stored, prefix: &str) -> Vec<(Name, &'a Secret)> {
    stored
        .range(prefix.to_owned()..)
        .map_while(|(key, value)| Some((key.strip_prefix(prefix)?, value)))
        .filter_map(|(name, value)| Some((name.parse().ok()?, value)))
        .collect()
}

fn encode(value: &impl Serialize) -> Option<Secret> {
    serde_json::to_vec(value).ok().map(Secret)
}

fn decode<T: DeserializeOwned>(Secret(json): &Secret) -> serde_json::Result<T> {
    serde_json::from_slice(json)
}

#[cfg(test)]
mod tests {
    use model::intent::Service;
    use serde_json::json;

    use super::*;

    /// Plays requests of the form `DEPLOYMENT SERVICE IMAGE`, where the deployment `hand` has no number.
    ///
    /// An image that ends in `x0` gets no replicas. A number in place of the image scales the service. The service
    /// `migrate` is a job.
    fn play(requests: &str) -> Stored {
        play_with_intent(requests).0
    }

    fn play_with_intent(requests: &str) -> (Stored, Intent) {
        let mut stored = Stored::new();
        let mut intent = Intent::default();
        for request in requests.split(", ") {
            let edits = match Vec::from_iter(request.split(' '))[..] {
                [id, name, image] => write_service(&stored, &mut intent, id.parse().ok(), name.parse().unwrap(), image),
                ["damage", key] => Edits::from([(format!("deployment.{key}"), Some(Secret(b"?".to_vec())))]),
                _ => close(&stored, "shop"),
            };
            for (key, value) in edits {
                stored.remove(&key);
                stored.extend(value.map(|value| (key, value)));
            }
        }
        (stored, intent)
    }

    fn write_service(stored: &Stored, intent: &mut Intent, id: Option<u64>, name: Name, image: &str) -> Edits {
        let (image, replicas) = image.strip_suffix("x0").map_or((image, 1), |image| (image, 0));
        let spec = json!({"replicas": replicas, "labels": {STACK_LABEL: "shop"}, "run": {"image": image}});
        let mut spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        spec.job = (name.as_str() == "migrate").then(Default::default);
        let write = match image.parse() {
            Ok(replicas) => ServiceWrite::Scale(replicas),
            Err(_) if image == "rm" => ServiceWrite::Remove,
            Err(_) => ServiceWrite::Store(&spec),
        };
        let edits = match id {
            Some(id) => record_write(stored, intent, id, &name, write),
            None => record_write_by_hand(stored, intent, &name, write),
        };

        match write {
            ServiceWrite::Scale(replicas) => intent.services.get_mut(&name).unwrap().spec.replicas = replicas,
            ServiceWrite::Remove => {
                intent.services.remove(&name);
            }
            ServiceWrite::Store(_) => {
                intent.services.insert(
                    name,
                    Service {
                        spec,
                        ..Service::default()
                    },
                );
            }
        }
        edits
    }

    #[test]
    fn the_record_has_each_service_as_it_was_before_the_last_deployment_that_changed_something() {
        for (requests, expected) in [
            ("2 a v2, 2 b v1", "a v1x1"),
            ("2 a v2, close, 3 a v2, 3 b v1", "a v1x1"),
            ("2 a v2, 3 b v2", "b v1x1"),
            // A repeat continues a failed deployment. After a success, the same file may bring a moved tag.
            ("2 a v2, 2 a v2, 2 b v2", "a v1x1, b v1x1"),
            ("2 a v2, close, 2 b v2", "b v1x1"),
            ("2 a v2, hand a 5, 2 a v3", "a v1x5"),
            // The stop for a pre_start is never the state to return to.
            ("2 a 0, 2 a v2", "a v1x1"),
            ("2 a 0, 3 b v3, 3 a 0, 3 a v3", "a v1x1, b v1x1"),
            ("2 a 0, hand a 1, 3 b v3", "b v1x1"),
            ("2 a 0, hand a 0, 3 a 0, 3 a v3", "a v1x1"),
            ("2 a 0, 3 a v1x0, 3 b v3", "a v1x1, b v1x1"),
            ("2 a 0, 3 b v3, 3 a v1x0", "a v1x1, b v1x1"),
            ("2 a rm, 2 b rm, 2 c v1", "a v1x1, b v1x1, c new"),
            ("2 a v2, 2 b v2, hand a rm", "b v1x1"),
        ] {
            let stored = play(&format!("1 a v1, 1 b v1, close, {requests}"));
            assert_eq!(list_former_states(&stored), expected, "{requests}");
        }
    }

    fn list_former_states(stored: &Stored) -> String {
        let record = read(stored, "shop").unwrap();
        let states = record.services.iter().map(|(name, change)| match &change.before {
            Some(spec) => format!("{name} {}x{}", spec.run().image.as_ref().unwrap(), spec.replicas),
            None => format!("{name} new"),
        });
        Vec::from_iter(states).join(", ")
    }

    #[test]
    fn a_deployment_that_changes_no_running_service_keeps_the_record() {
        for (requests, expected) in [
            ("3 migrate v3", "a v1x1, migrate v1x1"),
            ("close, 3 migrate v3, close, 4 migrate v4", "a v1x1, migrate v1x1"),
            ("3 c v1", "a v1x1, c new, migrate v1x1"),
            // Once it changes one, it has a record of its own, which includes its earlier writes.
            ("3 c v1, 3 b v3", "b v1x1, c new"),
            ("3 c v1, close, 4 b v4", "b v1x1"),
        ] {
            let first = "1 a v0, 1 b v1, 1 migrate v1, close, 9 a v1, close";
            let stored = play(&format!("{first}, 2 migrate v2, 2 a v2, {requests}"));
            assert_eq!(list_former_states(&stored), expected, "{requests}");
        }
    }

    #[test]
    fn a_service_that_an_unfinished_deployment_has_stopped_or_removed_gets_a_warning() {
        for (requests, expected) in [
            ("2 a 0", 1),
            ("2 a 0, 2 b 0", 2),
            ("2 a 0, 3 b v3, close", 1),
            ("2 a 0, 2 a v2", 0),
            ("2 a 0, 2 a 0", 1),
            ("2 a 0, 3 a v1x0", 0),
            ("2 a 0, hand a v2x0", 1),
            ("2 a 0, hand a 0", 1),
            ("2 a 0, hand a 1, hand a 0", 0),
            ("2 a 0, hand a v1, hand a v1x0", 0),
            ("2 a 0, hand a rm", 0),
            ("hand a 0", 0),
            ("2 a rm", 1),
            ("2 a rm, 2 c v1", 1),
            ("2 a rm, 2 c v1, close", 0),
            ("2 a rm, hand a v1", 0),
            ("2 a rm, 3 b v3", 0),
            // Nothing is left of the stack, as after `stack rm`.
            ("2 a rm, 2 b rm", 0),
        ] {
            let (stored, intent) = play_with_intent(&format!("1 a v1, 1 b v1, close, {requests}"));
            let mut warnings = warn_of_stopped_services(&stored, &intent);
            warnings.extend(warn_of_removed_services(&stored, &intent));
            assert_eq!(warnings.len(), expected, "{requests}: {warnings:?}");
        }
    }

    #[test]
    fn an_unreadable_record_is_reported_until_another_deployment_replaces_it() {
        for (requests, is_readable) in [
            ("damage open.shop", false),
            ("damage change.shop/a", false),
            ("damage change.shop/a, 2 a v3", false),
            ("damage change.shop/a, 3 b v3", true),
            ("damage open.shop, 3 b v3", true),
            ("2 a rm, damage change.shop/a, hand b rm", true),
        ] {
            let stored = play(&format!("1 a v1, 1 b v1, 2 a v2, 2 b v2, {requests}"));
            assert_eq!(read(&stored, "shop").is_ok(), is_readable, "{requests}");
        }
    }

    #[test]
    fn a_pushed_image_is_needed_until_the_next_deployment_or_the_end_of_the_stack() {
        let image = pushed_image::name("shop", &"0a".repeat(32));
        let pruned = format!("1 a {image}, 1 b v1, 2 a rm");
        assert_eq!(Vec::from_iter(rollback_images(&play(&pruned)).into_values()), [image]);
        assert_eq!(
            rollback_images(&play(&format!("{pruned}, damage image.a"))),
            rollback_images(&play(&pruned))
        );
        assert!(rollback_images(&play(&format!("{pruned}, 3 b v2"))).is_empty());
        assert!(play(&format!("{pruned}, hand b rm")).is_empty());
    }
}
