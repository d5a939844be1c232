//! Adds service names to problem messages, since the mesh core knows services only by number.

use model::{EndpointId, Intent, Map, Name};
use netd_agent::endpoints::Endpoint;

use crate::desired::port_mappings::service_index;

/// Names the endpoint where the service stands for its port mappings.
pub(crate) fn name_endpoints(endpoints: &Map<EndpointId, Endpoint>, text: &mut String) {
    for (id, index) in endpoints.iter().filter_map(|(id, e)| Some((id, service_index(e)?))) {
        *text = text.replace(&format!("service #{index}"), &format!("endpoint {id}"));
    }
}

/// Replaces `service #7` with `service web`, and `NAME` in the suggested command with the first such name.
pub(crate) fn name_services(intent: &Intent, text: &mut String) {
    const MARK: &str = "service #";
    let mut first = None;
    let mut from = 0;
    while let Some(at) = text.get(from..).and_then(|t| t.find(MARK)).map(|at| from + at) {
        from = at + MARK.len();
        let number: String = text[from..].chars().take_while(char::is_ascii_digit).collect();
        let Some(name) = number.parse().ok().and_then(|n| name_of(intent, n)) else {
            continue;
        };
        // Replace the `#` too.
        text.replace_range(from - 1..from + number.len(), name.as_str());
        first.get_or_insert_with(|| name.clone());
    }
    if let Some(name) = first {
        *text = text.replace(" NAME", &format!(" {name}"));
    }
}

fn name_of(intent: &Intent, index: u32) -> Option<&Name> {
    let mut services = intent.services.iter();
    services.find(|(_, s)| s.index == index).map(|(name, _)| name)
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
