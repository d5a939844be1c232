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
    ApiError, Code,
    api::{ChangeAnswer, HttpsView, ProxyView},
    https::parse_name,
    problem::{Cause, Problem, Subject},
};
use netd_https::{OrderRecord, acme::AccountKey, proxy};
use netd_leader::https::{controller, orders, stored::Stored};
use netd_lifecycle::ClusterMember;
use netd_manager::{Condition, Manager};
use netd_peer::Caller;
use netd_util::clock::unix_secs;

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
