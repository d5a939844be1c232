//! Builds the request by which the leader deploys a stack, and sends it.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Name,
    api::{
        ComposeProject, Dependency, DeploymentView, Done, FileKind, NodeView, PreStartStep, ResolveImages,
        StackService, StackSpec,
    },
    spec::image::registry,
};
use netd_client::{Client, Target};
use netd_compose::{Condition, Conversion};
use netd_deployments::deploy::with_object_name;
use netd_swarm::{
    file, network,
    service::{self, StackTranslator},
};
use netd_util::shell::Word;
use serde::Serialize;

use super::{
    bodies::{image_of, name_of},
    deploy_args::{Deploy, Resolve},
    inventory::Inventory,
    selection::Selected,
    watch,
};
use crate::{context::Context, docker_credentials};

/// Translates the files' requests into netd's. Returns warnings too.
///
/// A deployed service keeps the settings that no file can express, such as an allow list from a flag.
pub(super) async fn build(
    cx: &Context,
    args: &Deploy,
    cluster: &Inventory,
    wanted: &Conversion,
    selected: &Selected,
) -> Result<(StackSpec, Vec<String>), ApiError> {
    let mut warnings = Vec::new();
    let mut request = StackSpec {
        project: describe_project(cx, args, wanted).await?,
        prune: args.prune,
        share_data: args.share_data,
        resolve_images: match args.resolve_image {
            Resolve::Always => ResolveImages::Always,
            Resolve::Changed => ResolveImages::Changed,
            Resolve::Never => ResolveImages::Never,
        },
        ..StackSpec::default()
    };

    check_external_networks(cluster, wanted, selected)?;
    for body in &wanted.requests.networks {
        let created = network::from_docker(body).map_err(with_object_name("network", name_of(body)))?;
        if cluster.networks.iter().all(|network| network.name != created.name) {
            warnings.extend(
                created
                    .warnings
                    .iter()
                    .map(|warning| format!("network {}: {warning}", created.name)),
            );
        }
        request.networks.insert(created.name, created.spec);
    }
    for (kind, bodies, files) in [
        (FileKind::Secret, &wanted.requests.secrets, &mut request.secrets),
        (FileKind::Config, &wanted.requests.configs, &mut request.configs),
    ] {
        for body in bodies {
            files.extend([file::translate(kind, body).map_err(with_object_name(kind.noun(), name_of(body)))?]);
        }
    }

    let translator = StackTranslator::new(&cx.client, &cluster.networks).await?;
    for body in &wanted.requests.services {
        let stored = cluster.deployed(body).map(|info| &info.service);
        let translated = translator.translate(body, stored);
        let (name, spec, of_service) = translated.map_err(with_object_name("service", name_of(body)))?;
        let mut service = StackService {
            spec,
            depends_on: list_dependencies(cluster, wanted, selected, name_of(body)),
            pre_start: Vec::new(),
            seen: Some(stored.map_or(0, |stored| stored.changed)),
        };
        for hook in wanted.hooks.get(name_of(body)).into_iter().flatten() {
            let job = hook.job(body);
            let (name, spec, _) = translator
                .translate(&job, None)
                .map_err(with_object_name("job", name_of(&job)))?;
            service.pre_start.push(PreStartStep { name, spec });
        }

        if selected.has_body(body) {
            warnings.extend(of_service.iter().map(|warning| format!("service {name}: {warning}")));
            request.only.extend((!selected.is_whole_file()).then(|| name.clone()));
            if args.with_registry_auth {
                let of_steps = service
                    .pre_start
                    .iter()
                    .filter_map(|step| step.spec.run().image.as_deref());
                add_logins(&mut request, of_steps.chain([image_of(body)]))?;
            }
        }
        if request.services.insert(name.clone(), service).is_some() {
            let message = format!("two services are named {name}, since netd ignores case");
            return Err(ApiError::new(Code::Invalid, message, "rename one of them"));
        }
    }
    Ok((request, warnings))
}

async fn describe_project(
    cx: &Context,
    args: &Deploy,
    wanted: &Conversion,
) -> Result<Option<ComposeProject>, ApiError> {
    let Some(origin) = &wanted.origin else {
        return Ok(None);
    };
    // Over ssh, no node has the project's directory.
    let mut host = None;
    if matches!(cx.client.target(), Target::Unix(_)) {
        let nodes = cx.client.list::<NodeView>("/v1/nodes").await?.items;
        host = nodes.into_iter().find(|node| node.me).map(|node| node.hostname);
    }
    let keys = origin.keys.iter();
    Ok(Some(ComposeProject {
        name: origin.project.clone(),
        keys: keys
            .filter_map(|(name, key)| Some((name.parse().ok()?, key.clone())))
            .collect(),
        directory: origin.folder.to_string_lossy().into_owned(),
        host,
        data_on: args.data_on.clone(),
    }))
}

fn check_external_networks(cluster: &Inventory, wanted: &Conversion, selected: &Selected) -> Result<(), ApiError> {
    let bodies = wanted.requests.services.iter().filter(|body| selected.has_body(body));
    let attachments = bodies
        .filter_map(|body| body["TaskTemplate"]["Networks"].as_array())
        .flatten();
    let mut used = attachments.filter_map(|attachment| attachment["Target"].as_str());
    let is_missing = |name: &&str| {
        wanted.requests.external_networks.contains(*name) && network::find(&cluster.networks, name).is_err()
    };
    let Some(name) = used.find(is_missing) else {
        return Ok(());
    };
    let message = format!(
        "network {name:?} is declared as external, but could not be found. You need to create a swarm-scoped \
         network before the stack is deployed"
    );
    Err(ApiError::new(
        Code::NotFound,
        message,
        format!("netctl network create {}", Word(name)),
    ))
}

fn list_dependencies(
    cluster: &Inventory,
    wanted: &Conversion,
    selected: &Selected,
    service: &str,
) -> BTreeMap<Name, Dependency> {
    let own = wanted
        .dependencies
        .iter()
        .filter(|dependency| dependency.service == service);
    let dependencies = own.filter_map(|dependency| {
        let other = dependency.on.parse().ok()?;
        // In a stack file, the key only orders the services that there are.
        let counts = wanted.origin.is_some() || selected.has_name(&dependency.on) || cluster.service(&other).is_some();
        let how = Dependency {
            ready: dependency.condition != Condition::Started,
            optional: !dependency.required,
            restart: dependency.restart,
        };
        counts.then_some((other, how))
    });
    dependencies.collect()
}

fn add_logins<'a>(request: &mut StackSpec, images: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
    for image in images {
        if !request.logins.contains_key(registry(image))
            && let Some(header) = docker_credentials::registry_auth(image)?
            && let Some(login) = service::decode_login(&header, image)?
        {
            request.logins.insert(registry(image).to_owned(), login);
        }
    }
    Ok(())
}

/// Moves objects out of a `request` that exceeds the limit, into parts that are sent ahead of it.
pub(super) fn split(request: &mut StackSpec) -> Result<Vec<StackSpec>, ApiError> {
    if size(request) <= StackSpec::MAX_REQUEST_BYTES {
        return Ok(Vec::new());
    }
    let mut parts = Parts::default();
    parts.take(&mut request.networks, |part| &mut part.networks);
    parts.take(&mut request.secrets, |part| &mut part.secrets);
    parts.take(&mut request.configs, |part| &mut part.configs);
    parts.take(&mut request.services, |part| &mut part.services);
    for _ in &parts.all {
        request.parts.push(watch::random_number()?);
    }
    Ok(parts.all)
}

fn size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

#[derive(Default)]
struct Parts {
    all: Vec<StackSpec>,
    /// The bytes that the last one can still take.
    room: usize,
}

impl Parts {
    fn take<K: Ord + Serialize, V: Serialize>(
        &mut self,
        objects: &mut BTreeMap<K, V>,
        section: fn(&mut StackSpec) -> &mut BTreeMap<K, V>,
    ) {
        for object in std::mem::take(objects) {
            let bytes = size(&object);
            if bytes > self.room {
                self.all.push(StackSpec::default());
                self.room = StackSpec::MAX_REQUEST_BYTES - size(&StackSpec::default());
            }
            self.room = self.room.saturating_sub(bytes);
            if let Some(part) = self.all.last_mut() {
                section(part).extend([object]);
            }
        }
    }
}

/// Sends the `parts`, and then the request itself. `path` is that of the stack.
pub(super) async fn send(
    cx: &Context,
    netd: &Client,
    path: &str,
    query: &str,
    request: &StackSpec,
    parts: &[StackSpec],
) -> Result<DeploymentView, ApiError> {
    for (number, part) in request.parts.iter().zip(parts) {
        cx.client.put::<Done>(&format!("{path}/parts/{number}"), part).await?;
    }
    netd.put(&format!("{path}?{query}"), request).await
}
