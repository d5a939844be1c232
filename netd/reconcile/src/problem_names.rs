//! Adds service names to problem messages, since the mesh core knows services only by number.
//!
//! `mesh::MeshProblem` prints a service as `service #7`, and writes `NAME` in suggested commands. The functions here
//! fill in those placeholders before the status is published. They affect only the text that users read.

use model::{EndpointId, Intent, Map, Name};
use netd_agent::endpoints::Endpoint;

use crate::desired::port_mappings::service_index;

const SERVICE_PLACEHOLDER: &str = "service #";

/// Replaces the number of a service that only stands for an endpoint's port mappings with that endpoint's id.
pub(crate) fn name_endpoints(endpoints: &Map<EndpointId, Endpoint>, text: &mut String) {
    for (id, index) in endpoints
        .iter()
        .filter_map(|(id, endpoint)| Some((id, service_index(endpoint)?)))
    {
        *text = text.replace(&format!("service #{index}"), &format!("endpoint {id}"));
    }
}

/// Replaces `service #7` with `service web`, and `NAME` in the suggested command with the first such name.
pub(crate) fn name_services(intent: &Intent, text: &mut String) {
    let mut first_name = None;
    let mut cursor = 0;
    while let Some(offset) = text.get(cursor..).and_then(|rest| rest.find(SERVICE_PLACEHOLDER)) {
        cursor += offset + SERVICE_PLACEHOLDER.len();
        let number: String = text[cursor..].chars().take_while(char::is_ascii_digit).collect();
        let Some(name) = number.parse().ok().and_then(|index| name_of(intent, index)) else {
            continue;
        };
        // Replace the `#` too.
        text.replace_range(cursor - 1..cursor + number.len(), name.as_str());
        first_name.get_or_insert_with(|| name.clone());
    }

    if let Some(name) = first_name {
        *text = text.replace(" NAME", &format!(" {name}"));
    }
}

fn name_of(intent: &Intent, index: u32) -> Option<&Name> {
    let mut services = intent.services.iter();
    services
        .find(|(_, service)| service.index == index)
        .map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use model::intent::Service;

    use super::*;

    #[test]
    fn problems_name_services() {
        let service = |index| Service {
            index,
            ..Service::default()
        };
        let mut intent = Intent::default();
        intent.services.insert("web".parse().unwrap(), service(7));
        intent.services.insert("db".parse().unwrap(), service(12));
        for (text, named) in [
            (
                "service #7 does not get :80: service #12 has it; try: netctl service unpublish NAME PORT",
                "service web does not get :80: service db has it; try: netctl service unpublish web PORT",
            ),
            ("service #8 is gone", "service #8 is gone"),
            ("nothing about services", "nothing about services"),
        ] {
            let mut text = text.to_owned();
            name_services(&intent, &mut text);
            assert_eq!(text, named);
        }
    }
}
