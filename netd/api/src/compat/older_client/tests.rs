use model::{
    ServiceSpec,
    api::{Assignments, NetworkView, ServiceInfo, WatchLine},
};
use serde_json::json;

use super::*;

fn seen<T: JsonSchema>(minor: u32, mut value: Value) -> Value {
    if let Some(vocabulary) = Vocabulary::of(T::json_schema, Release(0, minor)) {
        assert!(vocabulary.translate(&mut value));
    }
    value
}

fn spec() -> Value {
    json!({
        "networks": ["tasks", "a_b", "app"], "aliases": {"tasks": ["www"]}, "runner": "7", "sticky": {},
        "labels": {"behaviour": "tasks"}, "keep_ips": true, "behaviour": "swarm",
    })
}

#[test]
fn each_release_gets_its_own_keys_and_names() {
    let labels = json!({"behaviour": "tasks"});
    assert_eq!(
        seen::<ServiceSpec>(1, spec()),
        json!({"networks": ["app"], "labels": labels})
    );
    assert_eq!(
        seen::<ServiceSpec>(2, spec()),
        json!({"networks": ["a_b", "app"], "aliases": {}, "runner": null, "sticky": {}, "labels": labels})
    );
    let mut third = spec();
    third.as_object_mut().unwrap().remove("behaviour");
    assert_eq!(seen::<ServiceSpec>(3, spec()), third);
    assert_eq!(seen::<ServiceSpec>(4, spec()), spec());
}

#[test]
fn an_object_with_a_newer_name_leaves_its_list() {
    let networks = json!([{"name": "tasks"}, {"name": "app", "services": ["2048", "web"]}]);
    assert_eq!(
        seen::<Vec<NetworkView>>(2, networks),
        json!([{"name": "app", "services": ["web"]}])
    );
    let tasks = json!({"tasks": [{"networks": ["app", "tasks"]}, {"networks": ["app"]}]});
    assert_eq!(seen::<Assignments>(2, tasks), json!({"tasks": [{"networks": ["app"]}]}));
}

#[test]
fn an_update_keeps_what_the_client_could_not_see() {
    for minor in 1..=3 {
        let mut sent = seen::<ServiceSpec>(minor, spec());
        // Clients omit these when they are empty.
        let is_omitted = |key: &str| minor == 2 && ["aliases", "runner"].contains(&key);
        sent.as_object_mut().unwrap().retain(|key, _| !is_omitted(key));
        let mut expected = spec();
        for edited in [&mut sent, &mut expected] {
            *edited["networks"].as_array_mut().unwrap().last_mut().unwrap() = json!("back");
            edited.as_object_mut().unwrap().remove("labels");
        }
        keep_unseen::<ServiceSpec>(Release(0, minor), &spec(), &mut sent);
        assert_eq!(sent, expected, "0.{minor}");
    }
}

#[test]
fn a_newer_value_reads_as_an_older_one_and_survives_an_update() {
    type Values = Vec<Option<model::ExampleValue>>;
    let had = json!(["first", "second", "third", null]);
    assert_eq!(
        seen::<Values>(3, had.clone()),
        json!(["first", "second", "second", null])
    );
    assert_eq!(seen::<Values>(2, had), json!(["first", "first", "first", null]));
    for (mut sent, stored) in [(json!("second"), "third"), (json!("first"), "first")] {
        keep_unseen::<model::ExampleValue>(Release(0, 3), &json!("third"), &mut sent);
        assert_eq!(sent, stored);
    }
}

#[test]
fn a_watch_is_translated_wherever_its_chunks_end() {
    let line = |name: &str, spec: Value| json!({"object": {"name": name, "spec": spec}});
    let sent = format!(
        "{}\n{}\n\n",
        line("2048", json!({})),
        line("web", json!({"keep_ips": true}))
    );
    for size in [1, 7, usize::MAX] {
        let mut translator = Translator {
            vocabulary: Vocabulary::of(WatchLine::<ServiceInfo>::json_schema, Release(0, 2))
                .unwrap()
                .into(),
            is_stream: true,
            pending: Vec::new(),
        };
        let chunks = sent.as_bytes().chunks(size).map(Some).chain([None]);
        let shown = chunks.flat_map(|chunk| translator.push(chunk)).collect();
        assert_eq!(
            String::from_utf8(shown).unwrap(),
            format!("{}\n\n", line("web", json!({})))
        );
    }
}

#[test]
fn a_leader_of_0_3_takes_no_client_of_0_3_for_an_older_one() {
    for (agent, minor, is_marked_for_0_3) in [
        ("netd-client/0.2.0", Some(2), true),
        ("netd-client/0.3.1", Some(3), false),
        ("netd-client/0.5.0", Some(5), false),
        ("netd-client/0.6.0", Some(6), false),
        (concat!("netd-client/", env!("CARGO_PKG_VERSION")), None, false),
        ("curl/0.2", None, false),
    ] {
        let mut headers = HeaderMap::from_iter([(header::USER_AGENT, HeaderValue::from_static(agent))]);
        mark(&mut headers);
        assert_eq!(release(&headers), minor.map(|minor| Release(0, minor)));
        assert_eq!(headers.contains_key("netd-older-client"), is_marked_for_0_3);
    }
}
