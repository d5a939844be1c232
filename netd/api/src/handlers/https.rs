//! Handles `/v1/https`, and validates the HTTPS settings of services.
//!
//! A *route* maps a public host name, or a path below it, to a service. netd runs a proxy that serves the routes,
//! and the leader orders their certificates by ACME. The handlers of services call [`admit`] before they store a
//! specification.

use axum::{
    Extension,
    extract::{Path, State},
};
use cluster::state::{Command, Secret};
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{ChangeAnswer, HttpsView, ProxyView},
    https::{PROXY, follow_labels, has_dormant_labels, has_routes, parse_name, routes_of},
    problem::{Cause, Problem, Subject},
};
use netd_https::{
    OrderRecord, Secrets as _,
    acme::AccountKey,
    check::{self, TakenRoutes},
    proxy,
};
use netd_leader::https::{controller, orders, stored::Stored};
use netd_lifecycle::ClusterMember;
use netd_manager::{Condition, Manager};
use netd_peer::Caller;
use netd_util::{clock::unix_secs, shell::Word};

use super::leader_state::LeaderState;
use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail},
        reader::Reader,
    },
};

/// Lists the routes with the state of their certificates.
pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<Vec<HttpsView>>, Fail> {
    let member = daemon.cluster()?;
    let reader = Reader::of(&member, &caller);
    let mut views = controller::route_views(&member, &*member.manager()?);
    for view in views.iter_mut().filter(|view| reader.is_foreign(&view.service)) {
        view.spec.headers.clear();
    }
    Ok(Answer(views))
}

/// Returns the revision of the routes that the proxy has loaded.
pub(crate) async fn proxy(State(daemon): State<ApiState>) -> Result<Answer<ProxyView>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(ProxyView {
        revision: controller::loaded_revision(&member, &*member.manager()?),
    }))
}

/// Brings forward the next attempt of a failed order.
pub(crate) async fn retry(State(daemon): State<ApiState>, Path(name): Path<String>) -> Result<Answer<HttpsView>, Fail> {
    let member = daemon.cluster()?;
    let name = parse_name(&name)?;
    let manager = member.manager()?;
    orders::update_record(&manager, &name, OrderRecord::shorten_backoff).await?;

    let view = controller::route_views(&member, &manager)
        .into_iter()
        .find(|view| view.name == name);
    view.map(Answer).ok_or_else(|| {
        Fail::new(
            Code::NotFound,
            format!("no service has the name {name}"),
            "netctl https ls",
        )
    })
}

/// Replaces the key of the ACME account. A certificate belongs to its account, so the leader then orders each
/// anew.
pub(crate) async fn rotate(State(daemon): State<ApiState>) -> Result<Answer<ChangeAnswer>, Fail> {
    let prepare = async {
        let key = Secret(AccountKey::generate()?);
        Ok(Command::SetSecrets([(AccountKey::SECRET.to_owned(), Some(key))].into()))
    };
    let revision = commit(&*daemon.cluster()?, &Condition::None, prepare).await?.revision;
    Ok(Answer(ChangeAnswer {
        revision,
        message: "the account has a new key, and all ordered certificates are due; follow them with: netctl https ls"
            .into(),
    }))
}

/// Lists the problems of the proxy and of each route. Must run on the leader.
pub(crate) fn problems(member: &ClusterMember, manager: &Manager) -> Vec<Problem> {
    let mut views = Stored::read(manager).routes().views(unix_secs(), |_| true);
    netd_leader::https::traffic::describe(member, &mut views);

    let of_routes = views.into_iter().filter_map(|view| {
        let route = view.key().to_string();
        let problem = view.problem.clone().or_else(|| view.warn_of_failed_requests())?;
        Some(
            problem
                .context(format_args!("https://{route}"))
                .about(Subject::Route { name: route }),
        )
    });
    let all = controller::proxy_problem(member).into_iter().chain(of_routes);
    all.map(|problem| problem.or_caused_by(Cause::Https)).collect()
}

/// Turns the labels of `spec` into routes, and checks them.
///
/// Unlike [`admit`], it does not require the secrets of certificates and passwords, which a deployment may still create.
pub(super) async fn preview(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    taken: TakenRoutes,
) -> Result<(), ApiError> {
    let intent = state.intent();
    let empty_spec = ServiceSpec::default();
    let stored_spec = intent.services.get(name).map_or(&empty_spec, |service| &service.spec);
    let plain_routes_before = spec.https.clone();
    let other_routes_before = spec.https_routes.clone();
    follow_labels(spec, stored_spec)?;

    // A stored service may have HTTPS labels that never acted. Such dormant labels must not block an update, so
    // they become routes only once those are valid.
    if has_dormant_labels(spec, stored_spec) && check_routes_and_secrets(state, name, spec).await.is_err() {
        spec.https = plain_routes_before;
        spec.https_routes = other_routes_before;
    }
    // A choice must not outlast its route, or it would open a later one.
    let is_open = |key: &String| spec.https_routes.get(key).is_some_and(|route| route.password.is_none());
    spec.https_without_password.retain(is_open);
    model::https::moves::note_taken_routes(&intent, name, spec);
    check_routes(state, name, spec, taken).await
}

async fn check_routes(
    state: LeaderState<'_>,
    name: &Name,
    spec: &ServiceSpec,
    taken: TakenRoutes,
) -> Result<(), ApiError> {
    let intent = state.intent();
    check::validate_service(&intent, name, spec, taken)?;

    // The cluster's first route creates the proxy, whose ports must be free.
    if has_routes(spec) && !netd_https::has_routes(&intent) && proxy::find(&intent).is_none() {
        for port in proxy::initial_spec()?.publish {
            state.manager.check_port_free(port).await.map_err(|e| ApiError {
                message: format!("{PROXY} cannot serve HTTPS: {}", e.message),
                ..e
            })?;
        }
    }
    Ok(())
}

/// Completes and fully checks the routes of a new or changed service.
pub(super) async fn admit(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    taken: TakenRoutes,
) -> Result<(), ApiError> {
    preview(state, name, spec, taken).await?;
    check_secrets(state, name, spec)
}

/// Warns of passwords that are probably not what the user has meant.
pub(super) fn password_warnings(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Vec<String> {
    if !has_routes(spec) {
        return Vec::new();
    }
    let stored = state.with(Stored::of);
    check::password_warnings(&stored.intent, &stored, name, spec)
}

/// Checks that the routes of a service's previous specification are still valid.
pub(super) async fn admit_rollback(
    state: LeaderState<'_>,
    name: &Name,
    previous: &ServiceSpec,
) -> Result<(), ApiError> {
    // The general check does not print an unknown secret's name, since the user may have typed a password there.
    // A name that was stored has been a secret's name, so it is safe to print.
    let stored = state.with(Stored::of);
    for (key, route) in routes_of(previous) {
        if let Some(secret) = route.password.filter(|secret| stored.of_users(secret).is_none()) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("https://{key} would get its passwords from the secret {secret}, which has been removed"),
                format!("netctl secret create {} FILE", Word(&secret)),
            ));
        }
    }
    check_routes_and_secrets(state, name, previous).await
}

async fn check_routes_and_secrets(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    check_routes(state, name, spec, TakenRoutes::Refuse).await?;
    check_secrets(state, name, spec)
}

pub(super) fn check_secrets(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if !has_routes(spec) {
        return Ok(());
    }
    let stored = state.with(Stored::of);
    check::validate_secrets(&stored.intent, &stored, name, spec, unix_secs())
}

/// Refuses a value of `https-constraints` that would stop every task of the proxy.
pub(crate) fn check_constraints(intent: &model::Intent, wanted: &model::fields::ClusterFields) -> Result<(), ApiError> {
    let is_changed =
        wanted.https_constraints != intent.fields.cluster.https_constraints && proxy::find(intent).is_some();
    let texts = match &wanted.https_constraints {
        Some(texts) if is_changed => texts,
        _ => return Ok(()),
    };

    // Constraints on Docker engines are skipped, because their labels are not in the intent.
    let known = texts.iter().filter(|text| !text.trim().starts_with("engine."));
    let rules = Vec::from_iter(known.filter_map(|text| cluster::placement::constraint::Constraint::parse(text).ok()));
    let mut nodes = intent
        .nodes
        .iter()
        .filter(|(_, node)| node.availability != model::intent::Availability::Drain);
    if nodes.any(|(id, node)| rules.iter().all(|rule| rule.holds(*id, node, None, true))) {
        return Ok(());
    }

    let message = format!("no node meets {}, so no site would be served", texts.join(" and "));
    Err(ApiError::new(
        Code::Conflict,
        message,
        "first label or activate the nodes for the proxy",
    ))
}
