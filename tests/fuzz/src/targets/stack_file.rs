//! Fuzz targets for stack files, and for the output of `docker compose config`.

use std::path::Path;

use netd_compose::{Conversion, Error, Options, Project, Requests, StackFile, parse_yaml};
use serde_json::Value;

use super::sure;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/docker/compose/testdata");

fn example(name: &str) -> Vec<u8> {
    sure(std::fs::read(Path::new(FOLDER).join(name)))
}

pub(super) fn parse(files: &[&[u8]]) -> Result<StackFile, Error> {
    let options = Options {
        keep_port_addresses: true,
        ..Options::default()
    };
    StackFile::parse(files, Path::new(FOLDER), &options)
}

/// The bodies for a stack with every key, less the lines that netd would refuse.
pub(super) fn example_requests() -> Requests {
    const REFUSED: [&str; 5] = [
        "type: npipe",
        "type: cluster",
        "type: image",
        "DNSRR",
        "credential_spec: {config",
    ];
    let text = sure(String::from_utf8(example("every-key.yml"))).replace("5us", "5s");
    let lines = text
        .split_inclusive('\n')
        .filter(|line| !REFUSED.iter().any(|word| line.contains(word)));
    sure(sure(parse(&[String::from_iter(lines).as_bytes()])).requests("shop"))
}

/// Whether a document names another file than the examples do, or tens of thousands of ports, which take a debug build seconds.
fn is_out_of_bounds(key: &str, value: &Value) -> bool {
    match (key, value) {
        (_, Value::Object(map)) => map.iter().any(|(key, value)| is_out_of_bounds(key, value)),
        (_, Value::Array(items)) => items.iter().any(|item| is_out_of_bounds(key, item)),
        ("file" | "env_file", Value::String(path)) => !["app.env", "./app.env", "a.json"].contains(&path.as_str()),
        ("security_opt", Value::String(option)) => option.starts_with("seccomp") && option.contains('/'),
        ("ports" | "published", Value::String(ports)) => {
            let mut ends = ports.split('-').skip(1);
            ends.any(|end| end.bytes().take_while(u8::is_ascii_digit).count() > 4)
        }
        _ => false,
    }
}

pub(super) fn open(bytes: &[u8]) {
    if !parse_yaml(bytes).is_ok_and(|document| !is_out_of_bounds("", &document)) {
        return;
    }
    let Ok(file) = parse(&[bytes]) else {
        return;
    };
    let _ = (file.keys_without_effect(), file.requests("shop"));
    let printed = file.to_yaml();
    assert_eq!(parse_yaml(printed.as_bytes()).err(), None, "{printed}");
    let _ = parse(&[bytes, &example("override.yml")]).and_then(|merged| merged.requests("shop"));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let small = "x-a: &a {image: 'a:${TAG:-1}', command: sh -c \"a $$b\"}\r\nservices:\r\n  short:\r\n    <<: *a\r\n";
    let utf16 = format!("\u{feff}{small}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let every_key = example("every-key.yml");
    // As JSON it gets changes of single values, which pass the schema far more often.
    let json = sure(parse_yaml(&every_key)).to_string();
    vec![every_key, json.into(), small.into(), utf16]
}

pub(super) fn open_project(bytes: &[u8]) {
    for body in convert(bytes).unwrap_or_default().requests.services {
        let _ = netd_swarm::service::translate(&body);
    }
}

fn convert(bytes: &[u8]) -> Option<Conversion> {
    let project = Project::parse(str::from_utf8(bytes).ok()?).ok()?;
    if is_out_of_bounds("", &serde_json::from_slice(bytes).ok()?) {
        return None;
    }
    let variables = project
        .needed_variables()
        .into_iter()
        .map(|name| (name.into(), "a".into()));
    project.convert("shop", Path::new(FOLDER), &variables.collect()).ok()
}

pub(super) fn project_seeds() -> Vec<Vec<u8>> {
    vec![example("project.json")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_are_read_to_the_end() {
        assert!(project_seeds().iter().all(|seed| convert(seed).is_some()));
        for seed in seeds() {
            assert!(!is_out_of_bounds("", &parse_yaml(&seed).unwrap()));
            parse(&[&seed]).unwrap().requests("shop").unwrap();
        }
    }
}
