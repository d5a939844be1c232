//! `/v1/https`, and the checks of a service's routes.

use axum::extract::{Path, State};
use cluster::state::{Command, Secret};
use model::{
    ApiError, Code, Name, Release, ServiceSpec,
    api::{ChangeAnswer, HttpsView, ProxyView},
    https::{PROXY, follow_labels, has_dormant_labels, parse_name},
};
use netd_https::{OrderRecord, acme::AccountKey, check, proxy};
use netd_leader::https::{controller, orders, stored::Stored};
use netd_lifecycle::ClusterMember;
use netd_manager::{Condition, Manager};
use netd_util::clock::unix_secs;

use crate::{
    ApiState,
    forward::change::commit,
    http::answer::{Answer, Fail},
};

pub(crate) async fn list(State(d): State<ApiState>) -> Result<Answer<Vec<HttpsView>>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(controller::route_views(&c, &*c.manager()?)))
}

pub(crate) async fn proxy(State(d): State<ApiState>) -> Result<Answer<ProxyView>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(ProxyView {
        revision: controller::loaded_revision(&c, &*c.manager()?),
    }))
}

pub(crate) async fn retry(State(d): State<ApiState>, Path(name): Path<String>) -> Result<Answer<HttpsView>, Fail> {
    let (c, name) = (d.cluster()?, parse_name(&name)?);
    let m = c.manager()?;
    orders::update_record(&m, &name, OrderRecord::hurry).await?;
    let view = controller::route_views(&c, &m)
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

/// A certificate belongs to its account, so the leader then orders each anew.
pub(crate) async fn rotate(State(d): State<ApiState>) -> Result<Answer<ChangeAnswer>, Fail> {
    let prepare = async {
        Ok(Command::SetSecrets(
            [(AccountKey::SECRET.to_owned(), Some(Secret(AccountKey::generate()?)))].into(),
        ))
    };
    let revision = commit(&*d.cluster()?, &Condition::None, prepare).await?.revision;
    Ok(Answer(ChangeAnswer {
        revision,
        message: "the account has a new key, and all ordered certificates are due; follow them with: netctl https ls"
            .into(),
    }))
}

/// On the leader.
pub(crate) fn problems(c: &ClusterMember, m: &Manager) -> Vec<String> {
    let views = Stored::read(m).routes().views(unix_secs(), |_, _| false).into_iter();
    let of_names = views.filter_map(|view| Some(format!("https://{}: {}", view.name, view.problem?)));
    controller::proxy_problem(c).into_iter().chain(of_names).collect()
}

/// Turns labels into routes, and checks all that does not depend on a secret. A deployment may still create that.
pub(crate) async fn preview(m: &Manager, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let intent = m.store.intent().borrow().clone();
    let none = ServiceSpec::default();
    let had = intent.services.get(name).map_or(&none, |service| &service.spec);
    let routes_before = spec.fields.https.clone();
    follow_labels(spec, had)?;

    // Labels that release 0.3 has stored take effect with the first update at which they can, and block none before.
    if has_dormant_labels(spec, had)
        && (check_routes(m, name, spec).await.is_err() || check_certificates(m, name, spec).is_err())
    {
        spec.fields.https = routes_before;
    }
    check_routes(m, name, spec).await
}

async fn check_routes(m: &Manager, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let intent = m.store.intent().borrow().clone();
    if spec.fields.https.is_empty() {
        return check::service(&intent, name, spec);
    }
    cluster::upgrade::require(&intent, Release(0, 4), "HTTPS")?;
    check::service(&intent, name, spec)?;
    if !netd_https::has_routes(&intent) && proxy::find(&intent).is_none() {
        for port in proxy::first_spec()?.publish {
            m.port_free(port).await.map_err(|e| ApiError {
                message: format!("{PROXY} cannot serve HTTPS: {}", e.message),
                ..e
            })?;
        }
    }
    Ok(())
}

/// For a new or changed service.
pub(crate) async fn admit(m: &Manager, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    preview(m, name, spec).await?;
    check_certificates(m, name, spec)
}

pub(crate) async fn admit_rollback(m: &Manager, name: &Name, previous: &ServiceSpec) -> Result<(), ApiError> {
    check_routes(m, name, previous).await?;
    check_certificates(m, name, previous)
}

fn check_certificates(m: &Manager, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if spec.fields.https.is_empty() {
        return Ok(());
    }
    let stored = Stored::read(m);
    check::certificates(&stored.intent, &stored, name, spec, unix_secs())
}

/// Refuses a value of `https-constraints` that would stop every task of the proxy.
pub(crate) fn check_constraints(intent: &model::Intent, wanted: &model::fields::ClusterFields) -> Result<(), ApiError> {
    let is_changed =
        wanted.https_constraints != intent.fields.cluster.https_constraints && proxy::find(intent).is_some();
    let Some(texts) = wanted.https_constraints.as_ref().filter(|_| is_changed) else {
        return Ok(());
    };
    // The intent lacks the labels of engines.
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
