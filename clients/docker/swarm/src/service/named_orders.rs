//! Records whether a client has asked for `stop-first`, which netd's setting `site-update-order` must then respect.
//!
//! A stack file without `order` sends an empty `Order`. Swarm stores `stop-first` for that, and `docker service update`
//! sends back what is stored. So in such an edited copy, only an order that differs from the shown one is a choice.

use model::{ServiceSpec, https::has_routes};
use serde_json::Value;

use super::{
    labels::find_label,
    request::is_edited_copy,
    spec_annotation,
    wire::{Spec, UpdateConfig},
};
use crate::json;

const STOP_FIRST: &str = "stop-first";
/// Marks a service whose client has sent an empty `Order`. `spec_annotation` cannot hold that, because it
/// has the specification with Swarm's defaults filled in.
const OMITTED_ANNOTATION: &str = "docker.omits-order";

/// The orders of a request, before Swarm's defaults are filled in. An empty one is not named.
pub(super) struct SentOrders {
    update: String,
    rollback: String,
    is_edited_copy: bool,
}

impl SentOrders {
    pub(super) fn of(body: &Value) -> Self {
        let sent = json::from_value::<Spec>(body).unwrap_or_default();
        SentOrders {
            update: order_of(sent.update_config.as_ref()),
            rollback: order_of(sent.rollback_config.as_ref()),
            is_edited_copy: is_edited_copy(body),
        }
    }

    /// Sets the fields of `spec`, the translation of `swarm`, and the next specification of `stored`.
    pub(super) fn record(&self, name: &str, swarm: &Spec, spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) {
        let shown = stored.map(|stored| show(name, stored)).unwrap_or_default();
        self.record_one(&self.update, shown.update_config.as_ref(), &mut spec.update_stops_first);
        self.record_one(
            &self.rollback,
            shown.rollback_config.as_ref(),
            &mut spec.rollback_stops_first,
        );

        let omits_order = (swarm.update_config.is_some() && self.update.is_empty())
            || (swarm.rollback_config.is_some() && self.rollback.is_empty());
        // The deployment of an unchanged file must not change an older service without need.
        let may_be_marked = stored.is_none() || has_routes(spec) || find_label(spec, &["netd.https"]).is_some();
        if omits_order && may_be_marked {
            spec.annotations.insert(OMITTED_ANNOTATION.into(), "true".into());
        }
    }

    fn record_one(&self, sent: &str, shown: Option<&UpdateConfig>, stops_first: &mut bool) {
        if !self.is_edited_copy || sent != order_of(shown) {
            *stops_first = sent == STOP_FIRST;
        }
    }
}

fn order_of(config: Option<&UpdateConfig>) -> String {
    config
        .map(|config| config.order.to_ascii_lowercase())
        .unwrap_or_default()
}

/// Returns the specification that Docker's clients see. That of a site lacks the orders that its client has omitted.
///
/// If it showed `stop-first` for them, `docker service update --update-order stop-first` would look like no change.
pub(super) fn show(name: &str, spec: &ServiceSpec) -> Spec {
    let mut swarm = spec_annotation::restore(name, spec);
    if !has_routes(spec) || !spec.annotations.contains_key(OMITTED_ANNOTATION) {
        return swarm;
    }

    for (config, is_named) in [
        (&mut swarm.update_config, spec.update_stops_first),
        (&mut swarm.rollback_config, spec.rollback_stops_first),
    ] {
        if let Some(config) = config
            && config.order == STOP_FIRST
            && !is_named
        {
            config.order.clear();
        }
    }
    swarm
}

#[cfg(test)]
mod tests {
    use model::intent::Service;
    use serde_json::json;

    use super::{super::request, *};

    /// Translates a request for a site whose `UpdateConfig` is `config`.
    fn send(stored: Option<&ServiceSpec>, runtime: &str, config: Value) -> ServiceSpec {
        let body = json!({
            "Name": "web",
            "Labels": {"netd.https": "shop.test"},
            "TaskTemplate": {"Runtime": runtime, "ContainerSpec": {"Image": "web"}},
            "UpdateConfig": config,
        });
        let service = stored.map(|spec| Service {
            spec: spec.clone(),
            ..Service::default()
        });

        let swarm = request::parse_body(&body).unwrap();
        let mut spec = request::build_spec(&"web".parse().unwrap(), &swarm, service.as_ref(), &[]).unwrap();
        SentOrders::of(&body).record("web", &swarm, &mut spec, stored);
        // The leader derives this from the label.
        spec.https = serde_json::from_value(json!({"shop.test": {"port": 80}})).unwrap();
        spec
    }

    fn deploy(stored: Option<&ServiceSpec>, order: &str) -> ServiceSpec {
        send(stored, "", json!({"Parallelism": 2, "Order": order}))
    }

    /// As `docker service update`, with or without `--update-order`.
    fn edit(stored: &ServiceSpec, order: Option<&str>) -> ServiceSpec {
        let mut config = json!(show("web", stored).update_config);
        if let Some(order) = order {
            config["Order"] = order.into();
        }
        send(Some(stored), "container", config)
    }

    #[test]
    fn a_stack_file_names_an_order_until_the_line_is_removed() {
        assert!(!send(None, "", Value::Null).update_stops_first);
        let unnamed = deploy(None, "");
        assert!(!unnamed.update_stops_first);
        assert_eq!(deploy(Some(&unnamed), ""), unnamed);

        let named = deploy(Some(&unnamed), STOP_FIRST);
        assert!(named.update_stops_first && !named.rollback_stops_first);
        assert_eq!(deploy(Some(&named), STOP_FIRST), named);
        assert!(!deploy(Some(&named), "").update_stops_first);
    }

    #[test]
    fn the_docker_command_names_an_order_only_with_its_flag() {
        let unnamed = edit(&deploy(None, ""), None);
        assert!(!unnamed.update_stops_first);

        let named = edit(&unnamed, Some(STOP_FIRST));
        assert!(named.update_stops_first);
        assert!(edit(&named, None).update_stops_first);
        assert!(!edit(&named, Some("start-first")).update_stops_first);
    }

    #[test]
    fn the_annotation_has_the_default_order() {
        let restored = spec_annotation::restore("web", &deploy(None, ""));
        assert_eq!(order_of(restored.update_config.as_ref()), STOP_FIRST);
    }

    #[test]
    fn an_order_that_netctl_has_named_lasts_until_the_next_deployment() {
        let mut stored = deploy(None, "");
        stored.update_stops_first = true;
        assert!(edit(&stored, None).update_stops_first);
        assert!(!deploy(Some(&stored), "").update_stops_first);
    }
}
