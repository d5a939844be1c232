//! Gives the tasks of a Compose project the labels and the DNS name that Compose gives its containers.
//!
//! Programs find each other by these: the labels of project and service, and the name `PROJECT-SERVICE-1`.

use netd_compose::{Conversion, PROJECT_LABEL, SERVICE_LABEL};
use serde_json::Value;

use super::{bodies::name_of, inventory::Inventory};

/// The longest label of a DNS name, in bytes: RFC 1035, section 2.3.4.
const MAX_DNS_LABEL: usize = 63;

/// Adds them to each service that is new, or has them already.
pub(super) fn add_to_services(stack: &str, cluster: &Inventory, wanted: &mut Conversion) {
    let Some(origin) = &wanted.origin else { return };
    for body in &mut wanted.requests.services {
        // Adding them to a service that was deployed without would replace its tasks, although the file is unchanged.
        let labels = cluster
            .deployed(body)
            .map(|info| &info.service.spec.run().container_labels);
        if labels.is_none_or(|labels| labels.contains_key(PROJECT_LABEL) && labels.contains_key(SERVICE_LABEL))
            && let Some(key) = origin.keys.get(name_of(body))
        {
            add_to_task(&mut body["TaskTemplate"], &stack.to_lowercase(), key);
        }
    }
}

/// Edits a `TaskTemplate` of Swarm's JSON. `key` is the service's name in the file, whose own labels win.
fn add_to_task(task: &mut Value, project: &str, key: &str) {
    for (label, value) in [(PROJECT_LABEL, project), (SERVICE_LABEL, key)] {
        let existing = &mut task["ContainerSpec"]["Labels"][label];
        if existing.is_null() {
            *existing = value.into();
        }
    }

    let name = format!("{project}-{key}-1");
    let Some(Value::Array(networks)) = task.get_mut("Networks") else {
        return;
    };
    for network in networks {
        // `host` and `bridge` have no aliases.
        if let Some(Value::Array(aliases)) = network.get_mut("Aliases")
            && name.len() <= MAX_DNS_LABEL
            && aliases.iter().all(|alias| *alias != name)
        {
            aliases.push(name.as_str().into());
        }
    }
}
