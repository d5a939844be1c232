//! Gives a new service of a Compose project a lasting volume for each `VOLUME` of its image, as Compose does.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::files::Files;
use futures_util::future::join_all;
use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    api::{DataReport, DataSearch, DeclaredVolumes, ImageQuestion, RunnerRequest, StackSpec},
    task_data::{SLOT_TEMPLATE, slot_in_derived_name},
};
use netd_lifecycle::MemberLocal;
use netd_support::sync::watch;
use tokio::time::{sleep, timeout};

use super::{survey::search_nodes, unnamed_volumes};
use crate::{
    leading::SharedState,
    volumes::{leader::Leader, target_check::REQUEST_WAIT},
};

/// The reason of a refusal that only asks for a repeat, since an image is being pulled.
pub(in crate::stacks) const PULLING: &str = "pulling";
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the result of a pull waits for those of the stack's other images.
const RESULT_LIFETIME: Duration = Duration::from_secs(120);

/// The paths that an image declares as volumes, or why they are unknown.
type Targets = Result<BTreeSet<String>, ApiError>;

/// The pulls that may outlast a request, by image. Each changes once, when it has ended.
static PULLS: MemberLocal<SharedState<BTreeMap<String, watch::Receiver<Targets>>>> = MemberLocal::new();

/// Adds the volumes to the selected services that are not deployed yet. Returns a note for each unreadable image.
pub(super) async fn declare_all(
    leader: &Leader,
    request: &mut StackSpec,
    files: &Files,
    is_dry_run: bool,
) -> Result<Vec<String>, ApiError> {
    let intent = leader.intent();
    let StackSpec { services, only, .. } = request;
    let is_new = |name: &Name| (only.is_empty() || only.contains(name)) && !intent.services.contains_key(name);
    let new_services = Vec::from_iter(services.iter_mut().filter(|(name, _)| is_new(name)));

    let mut logins = BTreeMap::new();
    for (_, service) in &new_services {
        if let Some(image) = &service.spec.run().image {
            logins.insert(image.clone(), files.registry_auth(&service.spec)?);
        }
    }
    if logins.is_empty() {
        return Ok(Vec::new());
    }
    let search = DataSearch {
        images: logins.keys().cloned().collect(),
        ..DataSearch::default()
    };
    let reports = &search_nodes(leader, &search).await;
    let lookups = logins.into_iter().map(|(image, registry_auth)| async move {
        let question = ImageQuestion { image, registry_auth };
        (
            question.image.clone(),
            find_targets(leader, reports, question, is_dry_run).await,
        )
    });
    let found = BTreeMap::from_iter(join_all(Vec::from_iter(lookups)).await);

    if let Some(pulling) = found
        .values()
        .filter_map(|targets| targets.as_ref().err())
        .find(|why| why.reason == PULLING)
    {
        return Err(pulling.clone());
    }
    PULLS
        .get(&leader.member)
        .lock()
        .retain(|image, _| is_dry_run || !found.contains_key(image));

    let mut notes = Vec::new();
    for (name, service) in new_services {
        let spec = &mut service.spec;
        match spec.run().image.as_ref().and_then(|image| found.get(image)) {
            None => {}
            Some(Ok(targets)) => targets
                .iter()
                .for_each(|target| unnamed_volumes::declare(name, spec, target)),
            Some(Err(why)) => {
                if !is_dry_run {
                    check_no_volume_is_orphaned(&intent, name, spec, why)?;
                }
                notes.push(format!(
                    "the image of {name} was not checked for volumes: {}",
                    why.message
                ));
            }
        }
    }
    Ok(notes)
}

/// A confined worker's report counts only if no other node has the image, and the leader cannot pull it.
async fn find_targets(leader: &Leader, reports: &[DataReport], question: ImageQuestion, is_dry_run: bool) -> Targets {
    let reported = |confined: bool| {
        let mut reports = reports.iter().filter(|report| report.confined == confined);
        reports.find_map(|report| report.data.as_ref()?.images.get(&question.image).cloned())
    };
    let pulled = match reported(false) {
        Some(targets) => return Ok(targets),
        None if is_dry_run => Err(ApiError::new(Code::Unavailable, "a dry run pulls nothing", "")),
        None => pull(leader, question.clone()).await,
    };
    pulled.or_else(|why| reported(true).filter(|_| why.reason != PULLING).ok_or(why))
}

async fn pull(leader: &Leader, question: ImageQuestion) -> Targets {
    let image = question.image.clone();
    let start = || {
        let (sender, targets) = watch::channel(Ok(BTreeSet::new()));
        let leader = leader.clone();
        netd_support::sync::spawn(async move {
            let (me, request) = (leader.member.me, RunnerRequest::DeclaredVolumes { question });
            let answer = leader.ask_runner::<DeclaredVolumes>(me, "/v1/volumes/declared", &request, PULL_TIMEOUT);
            let found = answer.await.map(|(declared, _)| declared.targets);
            sender.send_modify(|targets| *targets = found);
            sleep(RESULT_LIFETIME).await;
        });
        targets
    };

    let shared = PULLS.get(&leader.member);
    let mut targets = {
        let mut pulls = shared.lock();
        // A result expires with its sender.
        pulls.retain(|_, targets| targets.has_changed().is_ok());
        pulls.entry(image.clone()).or_insert_with(start).clone()
    };
    if !matches!(timeout(REQUEST_WAIT, targets.changed()).await, Ok(Ok(()))) {
        let message = format!("the leader is pulling {image} to find its volumes");
        return Err(ApiError::new(Code::Unavailable, message, "the same again").because(PULLING));
    }
    (*targets.borrow()).clone()
}

/// Fails if an earlier service of this name has left a volume that `spec` lacks. Only the image tells where it belongs.
fn check_no_volume_is_orphaned(
    intent: &Intent,
    name: &Name,
    spec: &ServiceSpec,
    why: &ApiError,
) -> Result<(), ApiError> {
    let mounted = BTreeSet::from_iter(
        spec.run()
            .mounts
            .iter()
            .map(|mount| unnamed_volumes::derived_source(name, spec, &mount.target).replace(SLOT_TEMPLATE, "1")),
    );
    let mut volumes = intent.register().volumes.keys();
    let Some(volume) =
        volumes.find(|volume| slot_in_derived_name(name, volume) == Some("1") && !mounted.contains(*volume))
    else {
        return Ok(());
    };
    let message = format!(
        "{name} may have data in the volume {volume}, but its image could not be read: {}",
        why.message
    );
    let hint = "deploy again when it can be pulled, or list its path under volumes";
    Err(ApiError::new(Code::Conflict, message, hint))
}
