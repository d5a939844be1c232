//! Makes each `VOLUME` of a new service's image an unnamed volume of the file, so that it gets a name.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use model::{
    ApiError, Code,
    api::{DataSearch, DeclaredVolumes, ImageQuestion, Payload, RecordedCopy},
};
use netd_client::Client;
use serde_json::Value;

use super::{survey::Survey, unnamed_volumes};
use crate::{
    commands::stack::{
        inventory::Inventory,
        plan::{image_in, name_in},
    },
    docker_credentials,
    output::stderr,
};

/// As long as netd waits for the pull.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

/// How to get an image that no trusted node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands::stack) enum Pull {
    Never,
    Anonymously,
    WithLogin,
}

/// Returns a note for each service whose image could not be read.
pub(in crate::commands::stack) async fn add_image_volumes(
    netd: &Client,
    cluster: &Inventory,
    pull: Pull,
    bodies: &mut [Value],
) -> Result<Vec<String>, ApiError> {
    let mut new = Vec::from_iter(bodies.iter_mut().filter(|body| cluster.deployed(body).is_none()));
    let search = DataSearch {
        images: new.iter().map(|body| image_in(body).to_owned()).collect(),
        ..DataSearch::default()
    };
    let survey = Survey::ask(netd, &search).await?;
    let mut notes = Vec::new();
    for image in &search.images {
        let known = |confined| {
            let mut reports = survey.reports.iter().filter(|report| report.confined == confined);
            reports.find_map(|report| report.data.as_ref()?.images.get(image).cloned())
        };
        let targets = match known(false) {
            Some(targets) => Ok(targets),
            None => declared(netd, image, pull).await.or_else(|why| known(true).ok_or(why)),
        };
        for body in new.iter_mut().filter(|body| image_in(body) == image) {
            if let Err(why) = &targets
                && pull != Pull::Never
            {
                refuse_to_hide(netd, body, why).await?;
            }
            match &targets {
                Ok(targets) => targets.iter().for_each(|target| unnamed_volumes::declare(body, target)),
                Err(why) if pull == Pull::Never => notes.push(format!(
                    "the image of {} was not checked for volumes: {why}",
                    name_in(body)
                )),
                Err(why) => notes.push(format!(
                    "if {image} declares volumes, they end with each task of {}, unless the file lists them; \
                     the image could not be read: {why}",
                    name_in(body)
                )),
            }
        }
    }
    Ok(notes)
}

/// An earlier service of this name may have its data in a volume that only the image tells of.
async fn refuse_to_hide(netd: &Client, body: &Value, why: &str) -> Result<(), ApiError> {
    let register: Vec<RecordedCopy> = match netd.get("/v1/volumes/register").await {
        Err(e) if matches!(e.code, Code::NotFound | Code::Unsupported) => return Ok(()),
        register => register?,
    };
    let Some(copy) = register
        .iter()
        .find(|copy| unnamed_volumes::is_unmounted(body, &copy.name))
    else {
        return Ok(());
    };
    let message = format!(
        "{} may have data in the volume {}, but its image could not be read: {why}",
        name_in(body),
        copy.name
    );
    Err(ApiError::new(
        Code::Conflict,
        message,
        "deploy again when it can be pulled, or list its path under volumes",
    ))
}

async fn declared(netd: &Client, image: &str, pull: Pull) -> Result<BTreeSet<String>, String> {
    let header = match pull {
        Pull::Never => return Err("a dry run pulls nothing".into()),
        Pull::Anonymously => None,
        Pull::WithLogin => docker_credentials::registry_auth(image).map_err(|e| e.message)?,
    };
    let question = ImageQuestion {
        image: image.to_owned(),
        registry_auth: header.and_then(|header| URL_SAFE.decode(header).ok()).map(Payload),
    };
    stderr(&format!("pulling {image} to find its volumes\n"));
    let netd = netd.clone().with_timeout(PULL_TIMEOUT);
    let answer = netd.post::<DeclaredVolumes>("/v1/volumes/declared", &question).await;
    answer.map(|declared| declared.targets).map_err(|e| e.message)
}
