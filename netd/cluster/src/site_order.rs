//! The cluster's setting `site-update-order`: which services start their new tasks first without asking for it.
//!
//! A *site* is a service with an HTTPS route. With the setting, it starts first unless it names `stop-first`, or two
//! of its tasks could not run side by side. The result is never stored: it follows the setting, the routes and the
//! mounts as they change. `apply` does not read it.
//!
//! Limits of placement, such as `--max-per-node`, are no obstacle here. If no node has room for an additional task,
//! the rollout itself goes on stop-first.

use std::borrow::Cow;

use model::{
    Intent, Name, PublishMode, ServiceSpec,
    api::SiteOrders,
    https::has_routes,
    intent::{Rollout, Service},
    proxy_reach::running_specs,
    spec::{Mount, MountKind, Order, PortList},
    storage::Storage,
};

use crate::{fences, volumes};

/// Why a site stops its old task first in spite of the setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("it asks for stop-first")]
    Named,
    #[error("it is a job")]
    Job,
    #[error("it writes data to {0}")]
    WritesData(String),
    #[error("it keeps data in an unnamed volume")]
    KeepsUnnamedVolume,
    #[error("it holds a port of its node")]
    HostPort,
    #[error("its tasks have fixed addresses")]
    FixedAddresses,
    #[error("it has stop-when-cut-off, which allows one task of a slot at a time")]
    StopsWhenCutOff,
    #[error("it uses a device of its node")]
    Device,
    #[error("it shares a namespace with {0}")]
    SharesNamespace(Name),
}

/// Returns the orders of a site, or `None` if the setting is off or `service` is no site.
pub fn orders(intent: &Intent, name: &Name, service: &Service) -> Option<SiteOrders> {
    let spec = &service.spec;
    if !intent.fields.cluster.sites_start_first || !has_routes(spec) {
        return None;
    }

    // Somebody who lets no update overlap does not want a rollback to overlap either.
    let update_obstacle = find_obstacle(intent, name, service);
    let rollback_obstacle = update_obstacle.clone().or_else(|| {
        // A rollback also takes back a named order, which the tasks that it replaces still have.
        let is_rollback = service.rollout.as_ref().is_some_and(Rollout::is_rollback);
        let is_named = names_stop_first_for_rollbacks(spec)
            || (is_rollback && running_specs(service).any(names_stop_first_for_rollbacks));
        is_named.then_some(Obstacle::Named)
    });

    // `start-first` is never a default, so a specification that has it has asked for it.
    let update_obstacle = update_obstacle.filter(|_| spec.update.order == Order::StopFirst);
    let rollback_obstacle = rollback_obstacle.filter(|_| spec.rollback.order == Order::StopFirst);
    Some(SiteOrders {
        update: order_with(update_obstacle.as_ref()),
        rollback: order_with(rollback_obstacle.as_ref()),
        stops_first_because: update_obstacle.or(rollback_obstacle).map(|why| why.to_string()),
    })
}

/// Returns the service with the orders that apply written into its specification. Rollouts and moves act on this.
pub fn in_effect<'a>(intent: &Intent, name: &Name, service: &'a Service) -> Cow<'a, Service> {
    let mut result = Cow::Borrowed(service);
    if let Some(orders) = orders(intent, name, service)
        && (orders.update != service.spec.update.order || orders.rollback != service.spec.rollback.order)
    {
        let spec = &mut result.to_mut().spec;
        spec.update.order = orders.update;
        spec.rollback.order = orders.rollback;
    }
    // The new task would wait for the end of the old one, and the old one for the start of the new one.
    if service.spec.policies().move_order == Order::StartFirst && fences::is_only_writer(intent, name) {
        result.to_mut().spec.move_order = Some(Order::StopFirst);
    }
    result
}

fn order_with(obstacle: Option<&Obstacle>) -> Order {
    match obstacle {
        Some(_) => Order::StopFirst,
        None => Order::StartFirst,
    }
}

fn names_stop_first_for_updates(spec: &ServiceSpec) -> bool {
    let is_named = spec.update_stops_first || spec.move_order == Some(Order::StopFirst);
    is_named && spec.update.order == Order::StopFirst
}

fn names_stop_first_for_rollbacks(spec: &ServiceSpec) -> bool {
    names_stop_first_for_updates(spec) || (spec.rollback_stops_first && spec.rollback.order == Order::StopFirst)
}

fn find_obstacle(intent: &Intent, name: &Name, service: &Service) -> Option<Obstacle> {
    if names_stop_first_for_updates(&service.spec) {
        return Some(Obstacle::Named);
    }

    // The new task would run beside an old one, so the old specifications count as well.
    if let Some(obstacle) = running_specs(service).find_map(obstacle_in_spec) {
        return Some(obstacle);
    }
    if volumes::has_unnamed(intent, name, &service.spec) {
        return Some(Obstacle::KeepsUnnamedVolume);
    }

    // A task that joins this one's namespaces would not follow to the additional task.
    let mut others = intent.services.iter();
    let (partner, _) = others.find(|(_, other)| other.spec.joins.services().any(|joined| joined == name))?;
    Some(Obstacle::SharesNamespace(partner.clone()))
}

fn obstacle_in_spec(spec: &ServiceSpec) -> Option<Obstacle> {
    let has_host_port = PortList::of(spec).places().any(|port| port.mode == PublishMode::Host);

    if spec.job.is_some() {
        Some(Obstacle::Job)
    } else if let Some(mount) = spec.run().mounts.iter().find(|mount| holds_writable_data(mount)) {
        Some(Obstacle::WritesData(mount.target.clone()))
    } else if has_host_port || spec.run().host_network {
        Some(Obstacle::HostPort)
    } else if spec.has_fixed_ips() {
        Some(Obstacle::FixedAddresses)
    } else if spec.stop_when_cut_off_ms.is_some() {
        Some(Obstacle::StopsWhenCutOff)
    } else if !spec.host_access.devices.is_empty() || !spec.host_access.gpus.is_empty() {
        Some(Obstacle::Device)
    } else {
        spec.joins.services().next().cloned().map(Obstacle::SharesNamespace)
    }
}

/// A bind of the host's own files, such as `/etc/localtime` or Docker's socket, is no data of the service.
fn holds_writable_data(mount: &Mount) -> bool {
    let is_system_bind = mount.kind == MountKind::Bind && !Storage::of(mount).is_data();
    !mount.read_only && mount.kind != MountKind::Tmpfs && !is_system_bind
}

#[cfg(test)]
mod tests {
    use model::{
        intent::{Pending, RolloutState, SlotSet},
        spec::Order::{StartFirst, StopFirst},
    };
    use serde_json::{Value, json};

    use super::*;

    fn site(mut fields: Value) -> ServiceSpec {
        fields["https"] = json!({"shop.test": {"port": 80}});
        serde_json::from_value(fields).unwrap()
    }

    fn mounting(mount: Value) -> Value {
        json!({"run": {"mounts": [mount]}})
    }

    fn service(spec: ServiceSpec) -> Service {
        Service {
            spec,
            ..Service::default()
        }
    }

    fn with_setting() -> Intent {
        let mut intent = Intent::default();
        intent.fields.cluster.sites_start_first = true;
        intent
    }

    fn orders_in(intent: &Intent, service: &Service) -> [Order; 2] {
        let spec = &in_effect(intent, &"web".parse().unwrap(), service).spec;
        [spec.update.order, spec.rollback.order]
    }

    #[test]
    fn only_a_site_in_a_cluster_with_the_setting_is_affected() {
        let plain_site = service(site(json!({})));
        assert_eq!(orders_in(&with_setting(), &plain_site), [StartFirst; 2]);
        assert_eq!(orders_in(&Intent::default(), &plain_site), [StopFirst; 2]);
        assert_eq!(orders_in(&with_setting(), &Service::default()), [StopFirst; 2]);
    }

    #[test]
    fn a_site_starts_first_unless_it_says_otherwise_or_cannot() {
        let host_port = json!({"published": 81, "target": 81, "proto": "tcp", "mode": "host"});
        let mut data_and_order = mounting(json!({"source": "data", "target": "/d"}));
        data_and_order["update"] = json!({"order": "start-first"});

        for (fields, expected) in [
            (json!({"update_stops_first": true}), [StopFirst; 2]),
            (json!({"rollback_stops_first": true}), [StartFirst, StopFirst]),
            (json!({"move_order": "stop-first"}), [StopFirst; 2]),
            (json!({"update": {"order": "start-first"}}), [StartFirst; 2]),
            (data_and_order, [StartFirst, StopFirst]),
            (mounting(json!({"source": "data", "target": "/d"})), [StopFirst; 2]),
            (mounting(json!({"target": "/unnamed"})), [StopFirst; 2]),
            (
                mounting(json!({"type": "bind", "source": "/srv", "target": "/d"})),
                [StopFirst; 2],
            ),
            (
                mounting(json!({"source": "data", "target": "/d", "read_only": true})),
                [StartFirst; 2],
            ),
            (
                mounting(json!({"type": "bind", "source": "/etc/localtime", "target": "/t"})),
                [StartFirst; 2],
            ),
            (mounting(json!({"type": "tmpfs", "target": "/d"})), [StartFirst; 2]),
            (json!({"publish": [host_port]}), [StopFirst; 2]),
            (json!({"keep_ips": true}), [StopFirst; 2]),
            (json!({"stop_when_cut_off_ms": 5000}), [StopFirst; 2]),
            (json!({"host_access": {"devices": ["/dev/ttyUSB0"]}}), [StopFirst; 2]),
            (json!({"joins": {"network": "vpn"}}), [StopFirst; 2]),
            (json!({"job": {}}), [StopFirst; 2]),
        ] {
            let service = service(site(fields.clone()));
            assert_eq!(orders_in(&with_setting(), &service), expected, "{fields}");
        }
    }

    #[test]
    fn the_tasks_that_still_run_count_too() {
        for (state, old, expected) in [
            (RolloutState::Updating, json!({"keep_ips": true}), [StopFirst; 2]),
            (
                RolloutState::Updating,
                json!({"update_stops_first": true}),
                [StartFirst; 2],
            ),
            (
                RolloutState::RollbackStarted,
                json!({"update_stops_first": true}),
                [StartFirst, StopFirst],
            ),
        ] {
            let mut service = service(site(json!({})));
            service.rollout = Some(Rollout {
                state,
                pending: vec![Pending {
                    spec: Box::new(site(old.clone())),
                    generation: 0,
                    slots: SlotSet::from_iter([1]),
                }],
                surge: SlotSet::default(),
                message: String::new(),
            });
            assert_eq!(orders_in(&with_setting(), &service), expected, "{state:?} from {old}");
        }
    }

    #[test]
    fn a_site_whose_namespace_another_service_joins_says_why_it_stops_first() {
        let mut intent = with_setting();
        let sidecar = serde_json::from_value(json!({"joins": {"network": "web"}})).unwrap();
        intent.services.insert("agent".parse().unwrap(), service(sidecar));

        let orders = orders(&intent, &"web".parse().unwrap(), &service(site(json!({})))).unwrap();
        assert_eq!(orders.update, StopFirst);
        assert_eq!(orders.stops_first_because.unwrap(), "it shares a namespace with agent");
    }
}
