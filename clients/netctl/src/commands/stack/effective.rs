//! Waits until a finished deployment has taken effect outside its tasks: in the guards of all nodes, and in the proxy.

use model::{
    api::{DeploymentView, GuardOwner},
    egress::is_in_stack_of,
    https::routes_of,
};
use netd_swarm::service::network_warnings;

use super::{inventory::Inventory, remove::note_adopted_volumes, report::Report};
use crate::{
    CommandResult,
    commands::{datapath::warn_of_bypassed_rules, https, service::SpecChange, volume::notes_on_left_data},
    context::{Context, WaitArgs},
    output::stderr,
    wait,
};

/// Prints the command's result. `before` is the cluster as netctl has read it before the deployment.
pub(super) async fn wait_and_report(
    cx: &Context,
    args: &WaitArgs,
    before: &Inventory,
    deployment: &DeploymentView,
    mut report: Report,
) -> CommandResult {
    report.add_deployment(deployment);
    let after = Inventory::read(&cx.client).await?;
    let changes = deployment.changes.iter().filter(|change| change.kind == "service");
    let names = Vec::from_iter(changes.filter_map(|change| change.name.parse().ok()));
    let services = Vec::from_iter(names.iter().filter_map(|name| after.service(name)));
    let removed = names.iter().filter(|name| after.service(name).is_none());
    let removed = Vec::from_iter(removed.filter_map(|name| before.service(name)));

    removed.iter().copied().for_each(note_adopted_volumes);
    for info in &services {
        for warning in network_warnings(&cx.client, &info.service.spec, &after.networks).await {
            report.warn(format!("service {}: {warning}", info.name));
        }
    }
    warn_of_bypassed_rules(cx, &names).await;

    let state = match deployment.is_rollback {
        false => "deployed",
        true if names.is_empty() => "rolled back already",
        true => "rolled back",
    };
    let revision = deployment.revision;
    if args.detach {
        return report.print(cx, &format!("{state}; not waiting for its tasks (revision {revision})"));
    }

    // A repeated rollback shows whether the guards of the first one hold by now.
    let members = after.services.iter().filter(|info| {
        deployment.is_rollback && super::inventory::stack_of(&info.service.spec.labels) == Some(&report.stack)
    });
    let mut owners = Vec::from_iter(members.map(|info| GuardOwner::Service(info.name.clone())));
    for info in services.iter().chain(&removed) {
        owners.push(GuardOwner::Service(info.name.clone()));
        // The file has the modes of its own networks only.
        let spec = &info.service.spec;
        let own_networks = spec.networks.iter().filter(|network| is_in_stack_of(network, spec));
        owners.extend(own_networks.cloned().map(GuardOwner::Network));
    }
    let networks = deployment.changes.iter().filter(|change| change.kind == "network");
    owners.extend(networks.filter_map(|change| change.name.parse().ok().map(GuardOwner::Network)));
    wait::until_enforced(cx, args, revision, &owners).await?;

    let mut stops_tasks = !removed.is_empty();
    for info in &services {
        let name = &info.name;
        let after = &info.service.spec;
        let former = before.service(name).map(|info| &info.service.spec);
        if let Some(before) = former {
            stops_tasks |= wait::stops_tasks(before, after);
            let change = SpecChange {
                name,
                before,
                after,
                revision,
            };
            change.wait_for_proxy(cx, args).await?;
        }
    }
    if stops_tasks {
        wait::warn_of_stale_nodes(cx).await;
    }

    // In a rollback, the routes that have stayed do not count, so that it does not fail for a fault of an earlier day.
    let earlier = names
        .iter()
        .filter_map(|name| before.service(name))
        .filter(|_| deployment.is_rollback);
    let earlier_routes = Vec::from_iter(earlier.flat_map(|info| routes_of(&info.service.spec).into_keys()));
    let specs = services.iter().map(|info| &info.service.spec);
    https::wait_for_labelled_names(cx, args, specs, |route| !earlier_routes.contains(route)).await?;

    stderr(&notes_on_left_data(cx, |name| names.contains(name)).await);
    report.print(
        cx,
        &format!("{state} ({}/{} healthy)", deployment.healthy, deployment.wanted),
    )
}
