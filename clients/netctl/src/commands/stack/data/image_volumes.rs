//! Keeps the data of the volumes that an image declares with `VOLUME`.
//!
//! Such a volume would be deleted with its task, whereas Compose passes it on to the next container. So
//! netctl asks the nodes which paths the image of a new service declares, and mounts a named volume at
//! each.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use model::{
    ApiError, Code,
    api::{DataReport, DataSearch, DeclaredVolumes, ImageQuestion, Payload, RecordedCopy},
};
use netd_client::Client;
use serde_json::Value;

use super::{survey::Survey, unnamed_volumes};
use crate::{
    commands::stack::{
        inventory::Inventory,
        plan::{image_of, name_of},
        selection::Selected,
    },
    docker_credentials,
    output::stderr,
};

/// As long as netd waits for the pull.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

/// How to get an image that no trusted node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands::stack) enum Pull {
    /// For a dry run.
    Never,
    Anonymously,
    WithLogin,
}

/// Adds the images' volumes to the selected `bodies` (specs in Swarm's JSON) that are not deployed yet.
///
/// Returns a note for each service whose image could not be read.
pub(in crate::commands::stack) async fn add_image_volumes(
    netd: &Client,
    cluster: &Inventory,
    pull: Pull,
    selected: &Selected,
    bodies: &mut [Value],
) -> Result<Vec<String>, ApiError> {
    let mut new_services = Vec::from_iter(
        bodies
            .iter_mut()
            .filter(|body| selected.has_body(body) && cluster.deployed(body).is_none()),
    );
    let search = DataSearch {
        images: new_services.iter().map(|body| image_of(body).to_owned()).collect(),
        ..DataSearch::default()
    };
    let survey = Survey::ask(netd, &search).await?;

    let mut notes = Vec::new();
    for image in &search.images {
        let targets = find_volume_paths(netd, &survey, image, pull).await;
        for body in new_services.iter_mut().filter(|body| image_of(body) == image) {
            match &targets {
                Ok(targets) => targets.iter().for_each(|target| unnamed_volumes::declare(body, target)),
                Err(why) if pull == Pull::Never => notes.push(format!(
                    "the image of {} was not checked for volumes: {why}",
                    name_of(body)
                )),
                Err(why) => {
                    refuse_to_orphan_volume(netd, body, why).await?;
                    notes.push(format!(
                        "if {image} declares volumes, they end with each task of {}, unless the file lists them; \
                         the image could not be read: {why}",
                        name_of(body)
                    ));
                }
            }
        }
    }
    Ok(notes)
}

/// Returns the paths that `image` declares as volumes, or why they are unknown.
///
/// A confined worker is not trusted, so its report counts only if no other node has the image or can pull it.
async fn find_volume_paths(
    netd: &Client,
    survey: &Survey,
    image: &str,
    pull: Pull,
) -> Result<BTreeSet<String>, ApiError> {
    let reported = |report: &DataReport| report.data.as_ref()?.images.get(image).cloned();
    let mut trusted = survey.reports.iter().filter(|report| !report.confined);
    if let Some(targets) = trusted.find_map(reported) {
        return Ok(targets);
    }

    let mut confined = survey.reports.iter().filter(|report| report.confined);
    pull_and_read_volumes(netd, image, pull)
        .await
        .or_else(|why| confined.find_map(reported).ok_or(why))
}

/// Fails if an earlier service of this name has left a volume that `body` does not mount.
///
/// Only the image, which could not be read, tells where that volume belongs.
async fn refuse_to_orphan_volume(netd: &Client, body: &Value, why: &ApiError) -> Result<(), ApiError> {
    let register: Vec<RecordedCopy> = netd.get("/v1/volumes/register").await?;
    let Some(copy) = register
        .iter()
        .find(|copy| unnamed_volumes::is_unmounted(body, &copy.name))
    else {
        return Ok(());
    };

    let message = format!(
        "{} may have data in the volume {}, but its image could not be read: {why}",
        name_of(body),
        copy.name
    );
    Err(ApiError::new(
        Code::Conflict,
        message,
        "deploy again when it can be pulled, or list its path under volumes",
    ))
}

async fn pull_and_read_volumes(netd: &Client, image: &str, pull: Pull) -> Result<BTreeSet<String>, ApiError> {
    let header = match pull {
        Pull::Never => return Err(ApiError::new(Code::Unavailable, "a dry run pulls nothing", "")),
        Pull::Anonymously => None,
        Pull::WithLogin => docker_credentials::registry_auth(image)?,
    };
    let question = ImageQuestion {
        image: image.to_owned(),
        registry_auth: header.and_then(|header| URL_SAFE.decode(header).ok()).map(Payload),
    };

    stderr(&format!("pulling {image} to find its volumes\n"));
    let netd = netd.clone().with_timeout(PULL_TIMEOUT);
    let answer = netd.post::<DeclaredVolumes>("/v1/volumes/declared", &question).await;
    answer.map(|declared| declared.targets)
}
