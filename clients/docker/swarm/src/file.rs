//! Reads, creates, updates and removes Swarm's secrets and configs.
//!
//! netd calls both *files*, and tells them apart by [`FileKind`]. As in Swarm, only a file's labels can change.

use std::collections::BTreeMap;

use model::{
    Code, Name,
    api::{ChangeAnswer, FileInfo, FileKind, FileName, FilePatch, FileSpec, FileView, Payload},
};
use netd_client::Client;
use netd_deployments::{deploy::VERSION_OF_LABEL, logins::HIDDEN_PREFIX};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{Error, Outcome, Result, json, removal, time};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    data: Payload,
    driver: Driver,
    templating: Driver,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Driver {
    name: String,
}

/// Whether Docker's clients must neither see nor use this secret.
pub fn is_hidden(name: &str) -> bool {
    name.starts_with(HIDDEN_PREFIX)
}

/// Renders the response of `GET /secrets/ID`, or, with `data`, that of `GET /configs/ID`.
pub fn to_docker(file: &FileInfo, data: Option<&Payload>) -> Value {
    let mut answer = json!({
        "ID": file.meta.id,
        "Version": {"Index": file.meta.version},
        "CreatedAt": time::format(file.meta.created_ms),
        "UpdatedAt": time::format(file.meta.updated_ms),
        "Spec": {"Name": file.name, "Labels": file.labels},
    });
    if file.template {
        answer["Spec"]["Templating"] = json!({"Name": "golang"});
    }
    if let Some(data) = data {
        answer["Spec"]["Data"] = json!(data);
    }
    answer
}

fn check_spec(kind: FileKind, spec: &Spec) -> Result<()> {
    let refusal = if spec.name.parse::<FileName>().is_err() {
        "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]"
            .into()
    } else if is_hidden(&spec.name) {
        format!("names that begin with {HIDDEN_PREFIX} are reserved for registry credentials")
    } else if !spec.driver.name.is_empty() {
        format!(
            "netd has no {kind} driver {:?}; give the data instead",
            spec.driver.name
        )
    } else if !matches!(spec.templating.name.as_str(), "" | "golang") {
        format!("netd has no template driver {:?}; use golang", spec.templating.name)
    } else if !(1..=kind.max_size()).contains(&spec.data.0.len()) {
        format!(
            "{kind} data must be larger than 0 and less than {} bytes",
            kind.max_size() + 1
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid_argument(refusal))
}

fn api_path(kind: FileKind, name: &str) -> String {
    format!("/v1/{kind}s/{name}")
}

/// Fetches a file, with its data if it is a config. Hidden secrets and invalid names count as not found.
pub async fn read(netd: &Client, kind: FileKind, name: &str) -> Result<FileView> {
    if name.parse::<FileName>().is_ok() && !is_hidden(name) {
        match netd.get(&api_path(kind, name)).await {
            Err(e) if e.code == Code::NotFound => {}
            result => return Ok(result?),
        }
    }
    Err(Error::not_found(kind.noun(), name))
}

/// Checks the body of a creation, and returns the file's name and its specification.
pub fn translate(kind: FileKind, body: &Value) -> Result<(String, FileSpec)> {
    let spec: Spec = json::from_value(body)?;
    check_spec(kind, &spec)?;
    let file = FileSpec {
        data: spec.data,
        labels: spec.labels,
        template: !spec.templating.name.is_empty(),
        ..FileSpec::default()
    };
    Ok((spec.name, file))
}

/// Creates a file from the body of `POST /secrets/create` or `POST /configs/create`.
pub async fn create(netd: &Client, kind: FileKind, body: &Value) -> Result<Outcome> {
    let (name, file) = translate(kind, body)?;
    let answer = match netd
        .with_header("if-none-match", "*")
        .put(&api_path(kind, &name), &file)
        .await
    {
        Err(e) if e.reason == "exists" => return Err(Error::already_exists(format!("{kind} {name} already exists"))),
        result => result?,
    };

    let id = read(netd, kind, &name).await?.meta.id;
    Ok(Outcome {
        created: true,
        ..Outcome::new(id, name, &answer)
    })
}

/// Replaces the labels. The body may repeat the data, as each `docker stack deploy` does.
pub async fn update(netd: &Client, kind: FileKind, name: &str, body: &Value, version: Option<u64>) -> Result<Outcome> {
    let spec: Spec = json::from_value(body)?;
    let stored = read(netd, kind, name).await?;
    check_unchanged(netd, kind, &stored, &spec).await?;

    // The patch removes every stored label, except those that the body sets again.
    // A stack file that names a version does not know its mark.
    let removed = stored
        .labels
        .into_keys()
        .filter(|key| key != VERSION_OF_LABEL)
        .map(|key| (key, None));
    let labels = removed
        .chain(spec.labels.into_iter().map(|(key, value)| (key, Some(value))))
        .collect();
    let patch = FilePatch {
        labels,
        ..FilePatch::default()
    };

    let netd = netd.with_header("if-match", &version.unwrap_or(stored.meta.version).to_string());
    let answer = netd.patch(&api_path(kind, name), &patch).await?;
    Ok(Outcome::new(stored.meta.id, name, &answer))
}

/// Refuses a `spec` with another name or other data than `stored`. Empty data means "unchanged".
async fn check_unchanged(netd: &Client, kind: FileKind, stored: &FileView, spec: &Spec) -> Result<()> {
    let is_unchanged =
        spec.name == stored.name && (spec.data.0.is_empty() || has_data(netd, kind, stored, spec.data.clone()).await?);
    if !is_unchanged {
        let name = &stored.name;
        return Err(Error::invalid_argument(format!(
            "only updates to Labels are allowed: the {kind} {name} cannot change. For new content, give it a new name, \
             in a stack file with `name: {name}-2`, or use `netctl stack deploy`"
        )));
    }
    Ok(())
}

/// Returns whether the stored file contains exactly `data`.
///
/// netd never returns a secret's data. It does accept a repeated creation if the secret is identical, so that
/// serves as the comparison.
async fn has_data(netd: &Client, kind: FileKind, stored: &FileView, data: Payload) -> Result<bool> {
    if let Some(stored_data) = &stored.data {
        return Ok(*stored_data == data);
    }

    let file = FileSpec {
        data,
        labels: stored.labels.clone(),
        template: stored.template,
        annotations: stored.annotations.clone(),
    };
    match netd.put::<ChangeAnswer>(&api_path(kind, &stored.name), &file).await {
        Err(e) if e.reason == "exists" => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// Removes the file `name`, provided that it still has this `id` and that no service uses it.
pub async fn remove(netd: &Client, kind: FileKind, name: &str, id: &str) -> Result<Outcome> {
    let stored = read(netd, kind, name).await?;
    if !stored.services.is_empty() {
        let noun = if stored.services.len() == 1 {
            "service"
        } else {
            "services"
        };
        let users = Vec::from_iter(stored.services.iter().map(Name::as_str)).join(", ");
        return Err(Error::invalid_argument(format!(
            "{kind} '{name}' is in use by the following {noun}: {users}"
        )));
    }

    let answer = removal::delete(netd, kind.noun(), id, &api_path(kind, name), "")
        .await?
        .into();
    Ok(Outcome::new(stored.meta.id, name, &answer))
}
