//! Tells the user what a drain does to the services with data on the node.
//!
//! Failed requests are ignored here, since a missing warning must not fail the drain.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Name, ServiceSpec,
    api::{RecordedCopy, ServiceInfo, ServiceView},
    data_rules::DataRules,
    fields::ClusterFields,
    reasons::problem_lines,
    register::CopyState,
    spec::{Mode, Unplaced},
};
use netd_util::shell::Word;

use super::{
    REGISTER_WITH_BINDS, fetch_data_settings,
    moves::{copies_on, node_view},
};
use crate::{context::Context, output::stderr};

/// Warns of each service that would wait for `node` after its drain, and returns their names. Call it before the drain.
pub(crate) async fn warn_of_stranded_replicas(cx: &Context, node: &str) -> BTreeSet<Name> {
    let warnings = find_stranded(cx, node).await.unwrap_or_default();
    for warning in warnings.values() {
        stderr(&format!("warning: {warning}\n"));
    }
    warnings.into_keys().collect()
}

async fn find_stranded(cx: &Context, node: &str) -> Result<BTreeMap<Name, String>, ApiError> {
    let node = node_view(cx, node).await?.id;
    let mut copies: Vec<RecordedCopy> = cx.client.get(REGISTER_WITH_BINDS).await?;
    copies.retain(|copy| copy.node == node && copy.state == CopyState::Current && !copy.services.is_empty());
    if copies.is_empty() {
        return Ok(BTreeMap::new());
    }

    let cluster = fetch_data_settings(&cx.client).await?;
    let services = cx.client.list::<ServiceInfo>("/v1/services").await?.items;
    let warnings = services.into_iter().filter_map(|info| {
        let warning = describe_stranding(&info.name, &info.service.spec, &cluster, &copies)?;
        Some((info.name, warning))
    });
    Ok(warnings.collect())
}

/// Returns the warning for a service that stays with one of the `copies` on the drained node.
fn describe_stranding(
    name: &Name,
    spec: &ServiceSpec,
    cluster: &ClusterFields,
    copies: &[RecordedCopy],
) -> Option<String> {
    let runs_replicas = spec.mode == Mode::Replicated && spec.job.is_none() && spec.replicas > 0;
    if !runs_replicas || DataRules::in_cluster(cluster, spec) == DataRules::Move {
        return None;
    }

    let used = copies.iter().filter(|copy| copy.services.contains(name));
    let copy = used.clone().min_by_key(|copy| copy.unnamed_target.is_some())?;
    let source = &copy.name;
    let host = &copy.hostname;

    // netd copies no binds.
    let is_bind = source.starts_with('/');
    let data = match &copy.unnamed_target {
        Some(target) => format!("unnamed volume at {target}"),
        None if is_bind => format!("folder {source}"),
        None => format!("volume {source}"),
    };

    let mut clauses = vec![match spec.policies().unplaced {
        Unplaced::Stop => format!(
            "{name} will stop on {host} and wait for that node, which has its {data}; \
             it starts again after: netctl node activate {host}",
            host = Word(&host)
        ),
        Unplaced::Keep => format!(
            "{name} will keep running on {host}, which has its {data}; \
             to let the drain stop it: netctl service update {name} --unplaced stop"
        ),
    }];
    if !is_bind {
        clauses.push(format!(
            "to take it along: netctl node drain {} --move-volumes",
            Word(&host)
        ));
    }
    // The label gives up all of the service's data, so the warning must have named all of it.
    let is_all_data = used.into_iter().all(|other| match &copy.unnamed_target {
        Some(_) => other.unnamed_target == copy.unnamed_target,
        None => other.name == *source,
    });
    if is_all_data && (is_bind || copy.unnamed_target.is_some()) {
        clauses.push("if it can do without these files, add the label netd.volumes=move".to_owned());
    }
    Some(clauses.join("; "))
}

/// Warns of the volumes that stay on a drained node, and says what their services do without them.
///
/// It leaves out the `stranded` services, of which the user knows already.
pub(crate) async fn warn_of_kept_volumes(cx: &Context, node: &str, stranded: &BTreeSet<Name>) {
    // A failed request must not fail the drain for the sake of a warning.
    for copy in copies_on(cx, node).await.unwrap_or_default() {
        for name in copy
            .services
            .union(&copy.left_by)
            .filter(|name| !stranded.contains(*name))
        {
            let view = cx.client.get::<ServiceView>(&format!("/v1/services/{name}")).await;
            // The service's own problem is the better warning, but only if it names this volume.
            let trouble = view
                .ok()
                .and_then(|view| view.trouble())
                .filter(|text| problem_lines::mentions_volume(text, &copy.name));
            let plain = || format!("the volume {} of {name} stays on {}", copy.name, copy.hostname);
            stderr(&format!("warning: {}\n", trouble.unwrap_or_else(plain)));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drain_names_each_replica_that_will_wait_and_the_safe_remedy_first() {
        let copy = |name: &str, unnamed_target: Option<&str>| RecordedCopy {
            name: name.to_owned(),
            node: model::NodeId(2),
            hostname: "n2".to_owned(),
            state: CopyState::Current,
            services: ["db".parse().unwrap()].into(),
            left_by: BTreeSet::new(),
            former_users: Default::default(),
            unnamed_target: unnamed_target.map(str::to_owned),
        };
        let named = || copy("data", None);
        let unnamed = || copy("db_9ztnk37i_1", Some("/data"));

        for (stays_by_default, spec, copies, ending) in [
            (true, json!({}), vec![named()], Some("n2 --move-volumes")),
            (true, json!({}), vec![unnamed()], Some("label netd.volumes=move")),
            (true, json!({}), vec![unnamed(), named()], Some("n2 --move-volumes")),
            (
                true,
                json!({}),
                vec![copy("/srv/db", None)],
                Some("label netd.volumes=move"),
            ),
            (
                false,
                json!({"volumes": "stay"}),
                vec![named()],
                Some("n2 --move-volumes"),
            ),
            (true, json!({}), vec![unnamed(), copy("/srv/init", None)], Some("")),
            (false, json!({}), vec![named()], None),
            (true, json!({"volumes": "move"}), vec![named()], None),
            (true, json!({"replicas": 0}), vec![named()], None),
            (true, json!({"mode": "global"}), vec![named()], None),
            (true, json!({}), vec![], None),
        ] {
            let mut cluster = ClusterFields::default();
            cluster.volumes = stays_by_default.then_some(model::spec::VolumePolicy::Stay);
            let mut parsed: ServiceSpec = serde_json::from_value(spec.clone()).unwrap();
            for (unplaced, effect, remedy) in [
                (Unplaced::Stop, "db will stop on n2", "node activate n2"),
                (
                    Unplaced::Keep,
                    "db will keep running on n2",
                    "service update db --unplaced stop",
                ),
            ] {
                parsed.unplaced = Some(unplaced);
                let warning = describe_stranding(&"db".parse().unwrap(), &parsed, &cluster, &copies);

                assert_eq!(warning.is_some(), ending.is_some(), "{spec}: {warning:?}");
                if let Some((warning, ending)) = warning.zip(ending) {
                    assert_eq!(warning.contains("label"), ending.contains("label"), "{warning}");
                    let (said, commands) = warning.split_once("netctl ").unwrap();
                    assert!(
                        said.starts_with(effect) && commands.starts_with(remedy) && warning.ends_with(ending),
                        "{warning}"
                    );
                }
            }
        }
    }
}
