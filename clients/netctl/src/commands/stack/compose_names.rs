//! The labels and the name by which programs find the containers of a Compose project.

use netd_compose::{Conversion, PROJECT_LABEL, SERVICE_LABEL};
use serde_json::Value;

use super::{inventory::Inventory, plan::name_in};

/// The longest label of a DNS name, in bytes: RFC 1035, section 2.3.4.
const MAX_LABEL: usize = 63;

pub(super) fn add(stack: &str, cluster: &Inventory, wanted: &mut Conversion) {
    let Some(origin) = &wanted.origin else { return };
    for body in &mut wanted.requests.services {
        // A service that was deployed without them would lose its tasks to an unchanged file.
        let labels = cluster
            .deployed(body)
            .map(|info| &info.service.spec.run().container_labels);
        if labels.is_none_or(|labels| labels.contains_key(PROJECT_LABEL) && labels.contains_key(SERVICE_LABEL))
            && let Some(key) = origin.keys.get(name_in(body))
        {
            add_to_task(&mut body["TaskTemplate"], &stack.to_lowercase(), key);
        }
    }
}

fn add_to_task(task: &mut Value, project: &str, key: &str) {
    for (label, value) in [(PROJECT_LABEL, project), (SERVICE_LABEL, key)] {
        let written = &mut task["ContainerSpec"]["Labels"][label];
        if written.is_null() {
            *written = value.into();
        }
    }
    let name = format!("{project}-{key}-1");
    for network in task
        .get_mut("Networks")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        // `host` and `bridge` have no aliases.
        if let Some(Value::Array(aliases)) = network.get_mut("Aliases")
            && name.len() <= MAX_LABEL
            && aliases.iter().all(|alias| *alias != name)
        {
            aliases.push(name.as_str().into());
        }
    }
}
