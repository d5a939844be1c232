//! Tells the user of the HTTPS routes that go with a pruned service, although no file has them.

use std::collections::BTreeSet;

use model::{
    Intent, Name,
    https::{self, RouteKey},
    spec::HttpsRouteSpec,
};
use netd_util::shell::{Word, quote_words};
use serde_json::json;

use crate::conflicts::NamedSpec;

/// Returns a note for each route that `publish` has given to one of the `pruned` services, and that none of the `kept`
/// ones takes over.
pub(super) fn list(intent: &Intent, pruned: &[Name], kept: &[NamedSpec<'_>]) -> Vec<String> {
    let kept_routes = BTreeSet::from_iter(kept.iter().flat_map(|(_, spec)| https::routes_of(spec).into_keys()));
    let mut notes = Vec::new();
    for name in pruned {
        let spec = &intent.services[name].spec;
        // An allow list belongs to the service, so `publish` does not bring it along.
        let subnets = Vec::from_iter(spec.allow_from.iter().map(ToString::to_string));
        let mut first_commands = Vec::new();
        if !subnets.is_empty() {
            first_commands.push(format!(
                "netctl service update SERVICE --allow-from {}",
                Word(subnets.join(","))
            ));
        }

        let labelled = https::routes_from_labels(spec).unwrap_or_default();
        for (key, route) in https::routes_of(spec) {
            if !labelled.contains_key(&key) && !kept_routes.contains(&key) {
                let publish = format!("netctl service publish SERVICE {}", publish_arguments(&key, &route));
                notes.push(format!(
                    "https://{key} is removed with the service {}; to keep it: {}",
                    name,
                    [&first_commands[..], &[publish]].concat().join(" && ")
                ));
            }
        }
    }
    notes
}

/// Returns the arguments with which `netctl service publish SERVICE` makes this route, with all its options.
fn publish_arguments(key: &RouteKey, route: &HttpsRouteSpec) -> String {
    let port = route.port.map(|port| format!("={port}")).unwrap_or_default();
    let mut words = vec![format!("https://{key}{port}")];
    if route.strip_prefix {
        words.push("--strip-prefix".to_owned());
    }

    // The flags take the values that the API's fields have.
    let fields = json!(route);
    for (field, flag) in [
        ("redirect", "--redirect"),
        ("password", "--password-secret"),
        ("upstream", "--upstream"),
        ("certificate", "--certificate"),
        ("challenge", "--challenge"),
    ] {
        if let Some(value) = fields[field].as_str() {
            words.extend([flag.to_owned(), value.to_owned()]);
        }
    }
    for (name, value) in &route.headers {
        words.extend(["--header".to_owned(), format!("{name}: {value}")]);
    }
    quote_words(&words)
}

#[cfg(test)]
mod tests {
    use model::ServiceSpec;
    use serde_json::Value;

    use super::*;

    fn spec_with(routes: Value) -> ServiceSpec {
        serde_json::from_value(json!({"https_routes": routes})).unwrap()
    }

    fn notes_after_pruning(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
        let [old_name, new_name] = ["old", "new"].map(|name| name.parse::<Name>().unwrap());
        let intent = crate::guards::intent_of([(&old_name, old)]);
        list(&intent, &[old_name], &[(&new_name, new)])
    }

    #[test]
    fn a_pruned_service_names_the_published_routes_that_go_with_it() {
        let guarded = json!({"port": 81, "password": "staff", "upstream": "h2c", "headers": {"X-A": "1"}});
        let old = spec_with(json!({"a.test": {"port": 80}, "b.test": guarded}));

        let notes = notes_after_pruning(&old, &spec_with(json!({"a.test": {"port": 80}})));
        let command = "publish SERVICE https://b.test=81 --password-secret staff --upstream h2c --header 'X-A: 1'";
        assert!(matches!(&notes[..], [note] if note.ends_with(command)), "{notes:?}");
    }

    #[test]
    fn the_note_on_a_lost_route_restores_its_allow_list_first() {
        let mut spec = spec_with(json!({"a.test": {"port": 80}}));
        spec.allow_from.insert("192.0.2.0/24".parse().unwrap());

        let notes = notes_after_pruning(&spec, &ServiceSpec::default());
        let commands = "update SERVICE --allow-from 192.0.2.0/24 && netctl service publish SERVICE https://a.test=80";
        assert!(matches!(&notes[..], [note] if note.ends_with(commands)), "{notes:?}");
    }
}
