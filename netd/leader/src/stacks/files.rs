//! Takes the secrets, configs and logins out of a request, so that a stored deployment has only their names.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{
    files::Files,
    state::{Command, check_file},
};
use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    api::{FileKind, FileSpec, ObjectChange, Payload, StackSpec},
    https::{routes_from_labels, routes_of},
    spec::image::registry,
};
use netd_deployments::{
    deploy::{VERSION_OF_LABEL, choose_version, is_of_stack, replace_versions, with_object_name},
    logins::{HIDDEN_PREFIX, OWNER_LABEL},
};
use serde_json::{Map, Value};

use super::store::Head;

/// Gives the services of `request` the names of their files. Returns the commands that store those.
pub(super) fn take_files(
    request: &mut StackSpec,
    stored: &Files,
    intent: &Intent,
    head: &mut Head,
) -> Result<Vec<Command>, ApiError> {
    let mut commands = take_logins(request, stored)?;
    let secrets = (FileKind::Secret, std::mem::take(&mut request.secrets));
    let configs = (FileKind::Config, std::mem::take(&mut request.configs));

    for (kind, declared) in [secrets, configs] {
        let users = cluster::files::users(intent, kind);
        for (name, file) in &declared {
            let later = stored.of(kind).after(Some(name.clone()));
            let versions = later.take_while(|(other, _)| other.starts_with(name.as_str()));
            let first = stored.of(kind).get_key_value(name);
            let versions = first
                .into_iter()
                .chain(versions)
                .map(|(other, file)| (other, &*file.spec));
            let (chosen, others) = choose_version(name, &declared, versions);

            let mut is_used = request.only.is_empty();
            for (_, spec) in selected_specs(request) {
                replace_versions(spec, kind, name, &chosen, &others);
                is_used = is_used || list_files(spec).contains(&(kind, chosen.clone()));
            }
            if !is_used {
                continue;
            }

            for other in &others {
                for user in users.get(other.as_str()).into_iter().flatten() {
                    let is_pruned = request.prune && is_of_stack(&intent.services[*user].spec.labels, &head.stack);
                    let is_job_of_step = model::is_pre_start_job(&intent.services[*user].spec.labels);
                    let is_deployed = request.services.contains_key(*user) && request.selects(user);
                    if !is_deployed && !is_pruned && !is_job_of_step {
                        head.note(format!(
                            "{user} is not part of this deployment, and keeps other content in the {kind} {other}"
                        ));
                    }
                }
            }

            let mut spec = file.clone();
            spec.labels
                .extend((chosen != *name).then(|| (VERSION_OF_LABEL.to_owned(), name.clone())));
            check_file(kind, &chosen, &spec).map_err(with_object_name(kind.noun(), name))?;
            if chosen.starts_with(HIDDEN_PREFIX) {
                let message = format!("{kind} {name}: names that begin with {HIDDEN_PREFIX} are reserved for logins");
                return Err(ApiError::new(Code::Invalid, message, "choose another name"));
            }
            if !stored.of(kind).contains_key(&chosen) {
                head.created_files
                    .push(ObjectChange::new(kind.noun(), &chosen, "created"));
            }
            commands.extend(command_to_store(kind, chosen, spec, stored));
        }
    }

    head.needed_files = selected_specs(request).flat_map(|(_, spec)| list_files(spec)).collect();
    Ok(commands)
}

/// Returns the specifications of the selected services and of their steps, each with the name of its service.
pub(super) fn selected_specs(request: &mut StackSpec) -> impl Iterator<Item = (&Name, &mut ServiceSpec)> {
    let StackSpec { services, only, .. } = request;
    let selected = services
        .iter_mut()
        .filter(|(name, _)| only.is_empty() || only.contains(*name));
    selected.flat_map(|(name, service)| {
        let steps = service.pre_start.iter_mut().map(|step| &mut step.spec);
        [&mut service.spec]
            .into_iter()
            .chain(steps)
            .map(move |spec| (name, spec))
    })
}

/// Lists the secrets and configs that a service needs, also for its routes and its registry.
pub(super) fn list_files(spec: &ServiceSpec) -> BTreeSet<(FileKind, String)> {
    let run = spec.run();
    let routes = routes_of(spec)
        .into_iter()
        .chain(routes_from_labels(spec).unwrap_or_default());
    let of_routes = routes.flat_map(|(_, route)| route.password.into_iter().chain(route.certificate));
    let secrets = run.secrets.iter().map(|file| file.source.clone());
    let secrets = secrets.chain(of_routes).chain(run.registry_secret.clone());
    let configs = run.configs.iter().map(|file| (FileKind::Config, file.source.clone()));
    secrets.map(|name| (FileKind::Secret, name)).chain(configs).collect()
}

/// Returns the command that creates the file or replaces its labels, or `None` if it is as `spec` says.
fn command_to_store(kind: FileKind, name: String, spec: FileSpec, stored: &Files) -> Option<Command> {
    let Some(file) = stored.of(kind).get(&name) else {
        return Some(Command::CreateFile { kind, name, spec }.annotated(BTreeMap::new()));
    };
    // A stack file that names a version does not know its mark.
    let dropped = file.spec.labels.keys().filter(|key| *key != VERSION_OF_LABEL);
    let mut labels = BTreeMap::from_iter(dropped.map(|key| (key.clone(), None)));
    labels.extend(spec.labels.into_iter().map(|(key, value)| (key, Some(value))));
    labels.retain(|key, value| file.spec.labels.get(key) != value.as_ref());
    (!labels.is_empty()).then_some(Command::LabelFile { kind, name, labels })
}

/// Gives each service a secret of its own with the login for its image. Its steps share it, or its present one.
fn take_logins(request: &mut StackSpec, stored: &Files) -> Result<Vec<Command>, ApiError> {
    let logins = std::mem::take(&mut request.logins);
    let mut commands = Vec::new();
    let mut secrets = BTreeMap::<(Name, String), String>::new();

    for (name, spec) in selected_specs(request) {
        let Some(host) = spec.run().image.as_deref().map(|image| registry(image).to_owned()) else {
            continue;
        };
        let key = (name.clone(), host.clone());
        if let Some(secret) = secrets.get(&key) {
            spec.run_mut().registry_secret = Some(secret.clone());
            continue;
        }

        if let Some(login) = logins.get(&host) {
            let data = bind_to_registry(login, &host)?;
            if stored.registry_auth(spec).ok().flatten().as_ref() != Some(&data) {
                let secret = format!("{HIDDEN_PREFIX}{:032x}", rand::random::<u128>());
                spec.run_mut().registry_secret = Some(secret.clone());
                let file = FileSpec {
                    data,
                    labels: [(OWNER_LABEL.to_owned(), name.to_string())].into(),
                    ..FileSpec::default()
                };
                commands.extend(command_to_store(FileKind::Secret, secret, file, stored));
            }
        }
        secrets.extend(spec.run().registry_secret.clone().map(|secret| (key, secret)));
    }
    Ok(commands)
}

/// Names the registry in a login, so that the nodes withhold it if the image moves to another one.
fn bind_to_registry(login: &Payload, host: &str) -> Result<Payload, ApiError> {
    // The parser's error is dropped, because it would quote the password.
    let mut fields: Map<String, Value> = serde_json::from_slice(&login.0).map_err(|_| {
        let message = format!("the login for {host} is no JSON object");
        ApiError::new(
            Code::Invalid,
            message,
            r#"send {"username":"...","password":"..."} in base64"#,
        )
    })?;
    fields.insert("serveraddress".to_owned(), host.into());
    Ok(Payload(Value::Object(fields).to_string().into()))
}
