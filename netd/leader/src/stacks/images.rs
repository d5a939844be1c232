//! Pins the images of a stack to their digests. Each tag is resolved once, and all are resolved at the same time.

use std::collections::{BTreeMap, BTreeSet};

use cluster::files::Files;
use futures_util::{StreamExt, stream};
use model::{
    ApiError, IMAGE_LABEL, Intent, Name, ServiceSpec,
    api::{ResolveImages, StackSpec, TaskCheck},
    pushed_image,
    spec::{Mount, MountKind},
};
use netd_deployments::deploy::with_object_name;
use netd_manager::{Manager, ResolvedImage};

use super::{host_checks::CONCURRENT_CHECKS, store::Head};
use crate::task_check::{build_check, is_pinned_form};

/// An image as a request names it, and the login with which it is pulled.
type Tag = (String, Option<Vec<u8>>);

/// Gives the selected services and their steps their final images and platforms.
///
/// The `stranded` services start no task now. They keep their digests, so that a moved tag does not make the
/// deployment need their dead nodes.
pub(super) async fn resolve(
    manager: &Manager,
    files: &Files,
    request: &mut StackSpec,
    stranded: &BTreeSet<Name>,
    head: &mut Head,
) -> Result<(), ApiError> {
    let intent = manager.store.with(|state| state.intent());
    let mode = request.resolve_images;
    let tag_of = |spec: &ServiceSpec| -> Option<Tag> {
        let login = files.registry_auth(spec).ok().flatten();
        Some((spec.run().image.clone()?, login.map(|login| login.0)))
    };

    let mut wanted = BTreeMap::new();
    let mut resolving = BTreeSet::new();
    for (name, service) in request.services.iter().filter(|(name, _)| request.selects(name)) {
        let image = &service.spec.run().image;
        let is_due = match find_same_image(&intent, name, &service.spec) {
            _ if mode == ResolveImages::Never => false,
            Some(_) if mode == ResolveImages::Changed || stranded.contains(name) => false,
            // A digest and a pushed image cannot move.
            Some(stored) => stored.run().image != *image || !is_fixed(&service.spec),
            None => true,
        };
        resolving.extend(is_due.then(|| name.clone()));

        let steps = service.pre_start.iter().map(|step| &step.spec);
        let own_images = steps.filter(|step| step.run().image != *image && mode != ResolveImages::Never);
        for spec in is_due.then_some(&service.spec).into_iter().chain(own_images) {
            if let Some(tag) = tag_of(spec) {
                wanted.entry(tag).or_insert((name.clone(), spec.runner.clone()));
            }
        }
    }

    let mut questions = Vec::new();
    for (tag, (name, runner)) in wanted {
        questions.push(async move {
            let answer = ask_registry(manager, &name, runner, &tag).await;
            (tag, answer)
        });
    }
    let answers: BTreeMap<_, _> = stream::iter(questions)
        .buffer_unordered(CONCURRENT_CHECKS)
        .collect()
        .await;

    let StackSpec { services, only, .. } = request;
    for (name, service) in services
        .iter_mut()
        .filter(|(name, _)| only.is_empty() || only.contains(*name))
    {
        let spec = &mut service.spec;
        let named = spec.run().image.clone();
        let answer = tag_of(spec)
            .filter(|_| resolving.contains(name))
            .and_then(|tag| answers.get(&tag));
        let stored = find_same_image(&intent, name, spec);
        let pinned = stored.filter(|stored| stored.run().image.iter().any(|image| is_pinned_form(image, spec)));

        match (answer, pinned) {
            (Some(Ok(ResolvedImage { pinned: None, .. }) | Err(_)), Some(stored)) => {
                let why = answer.and_then(|answer| answer.as_ref().err());
                let why = why.map_or("its registry does not answer, or lacks it", |error| &error.message);
                let tag = named.as_deref().unwrap_or_default();
                head.warn(format!("the services of {tag} keep their digest: {why}"));
                keep_image(spec, stored);
            }
            (Some(Ok(resolved)), _) => pin(spec, resolved),
            // The nodes run the same image already.
            (Some(Err(_)), None) if stored.is_some_and(|stored| stored.run().image == named) => {}
            (Some(Err(error)), None) => return Err(with_object_name("service", name)(error.clone())),
            (None, _) => stored.into_iter().for_each(|stored| keep_image(spec, stored)),
        }
        if let Some(stored) = stored.filter(|stored| stored.run().image == spec.run().image) {
            keep_image(spec, stored);
        }

        for step in &mut service.pre_start {
            if step.spec.run().image == named {
                keep_image(&mut step.spec, spec);
            } else if let Some(Ok(resolved)) = tag_of(&step.spec).and_then(|tag| answers.get(&tag)) {
                // A failure counts only if the step is due. The nodes then check its image.
                pin(&mut step.spec, resolved);
            }
        }
    }
    Ok(())
}

/// Returns the stored service if `spec` names the same image as its last deployment has.
fn find_same_image<'a>(intent: &'a Intent, name: &Name, spec: &ServiceSpec) -> Option<&'a ServiceSpec> {
    let stored = &intent.services.get(name)?.spec;
    let image = stored.run().image.as_ref()?;
    let has_same_label = spec
        .labels
        .get(IMAGE_LABEL)
        .is_some_and(|named| stored.labels.get(IMAGE_LABEL) == Some(named));
    let is_same = spec.run().image.as_ref() == Some(image) || is_pinned_form(image, spec);
    (is_same || (has_same_label && !is_fixed(spec))).then_some(stored)
}

fn is_fixed(spec: &ServiceSpec) -> bool {
    spec.run().image.iter().any(|image| image.contains('@')) || pushed_image::of_spec(spec).is_some()
}

fn keep_image(spec: &mut ServiceSpec, other: &ServiceSpec) {
    spec.run_mut().image.clone_from(&other.run().image);
    if spec.platforms.is_empty() || !other.platforms.is_empty() {
        spec.platforms.clone_from(&other.platforms);
    }
}

fn pin(spec: &mut ServiceSpec, resolved: &ResolvedImage) {
    // A node may add a digest, but not name another image.
    if let Some(pinned) = resolved.pinned.as_ref().filter(|image| is_pinned_form(image, spec)) {
        spec.run_mut().image = Some(pinned.clone());
    }
    if !resolved.platforms.is_empty() {
        spec.platforms.clone_from(&resolved.platforms);
    }
}

/// Has a node look the image up. The task in the question needs nothing of the image, so only that can be refused.
async fn ask_registry(
    manager: &Manager,
    name: &Name,
    runner: Option<Name>,
    (image, login): &Tag,
) -> Result<ResolvedImage, ApiError> {
    let mut probe = ServiceSpec {
        runner,
        ..ServiceSpec::default()
    };
    let run = probe.run_mut();
    run.image = Some(image.clone());
    run.user = Some("0".to_owned());
    run.entrypoint = Some(vec!["/probe/program".to_owned()]);
    run.mounts.push(Mount {
        kind: MountKind::Tmpfs,
        target: "/probe".to_owned(),
        ..Mount::default()
    });

    let check = TaskCheck {
        registry_auth: login.clone().map(model::api::Payload),
        wants_platforms: true,
        ..build_check(&probe)
    };
    manager.check_task(name, &probe, check).await
}
