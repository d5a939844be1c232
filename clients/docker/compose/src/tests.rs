//! The story `docker_stacks` compares the files in `testdata` with Docker's client.

use std::path::Path;

use serde_json::json;

use crate::{Error, Options, StackFile, parse_yaml};

const EVERY_KEY: &str = include_str!("../testdata/every-key.yml");
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata");

fn parse(files: &[&str]) -> Result<StackFile, Error> {
    StackFile::parse(files, Path::new(FOLDER), &Options::default())
}

#[test]
fn refusals_have_dockers_words() {
    let lines: Vec<&str> = include_str!("../testdata/refusals.txt").lines().skip(1).collect();
    let mut wrong = Vec::new();
    for [files, words] in lines.as_chunks().0 {
        let files: Vec<&str> = files.split(" + ").collect();
        let error = parse(&files).and_then(|file| file.requests("s")).err();
        let said = error.map(|e| e.to_string().replace('\n', "\\n").replace(FOLDER, "."));
        if said.as_deref() != Some(words.trim()) {
            wrong.push(format!("{files:?}\n{words}\n  {said:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_printed_file_deploys_the_same() {
    let file = parse(&[EVERY_KEY, include_str!("../testdata/override.yml")]).unwrap();
    let printed = parse(&[&file.to_yaml()]).unwrap();
    assert_eq!(printed.to_json(), file.to_json());
    assert!(printed.requests("s").unwrap() == file.requests("s").unwrap());
}

#[test]
fn files_saved_on_windows_read_the_same() {
    let windows = format!("\u{feff}{}", EVERY_KEY.replace('\n', "\r\n"));
    let utf16 = |unit: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    for bytes in [windows.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes)] {
        assert_eq!(parse_yaml(bytes).unwrap(), parse_yaml(EVERY_KEY.as_bytes()).unwrap());
    }
}

#[test]
fn missing_white_space_is_tolerated() {
    let text = "a:\n  b: [\n  x,\n\"y\"\n  ]\n  c: 'it''s\nlong'# why\n  d:\tz\n";
    let expected = json!({"a": {"b": ["x", "y"], "c": "it's long", "d": "z"}});
    assert_eq!(parse_yaml(text.as_bytes()), Ok(expected));
}

#[test]
fn expansion_is_bounded() {
    let chain = |copies: usize| {
        let level = |n: usize| format!("k{n}: &k{n} [{}]\n", format!("*k{} ,", n - 1).repeat(copies));
        format!("k0: &k0 x\n{}", (1..200).map(level).collect::<String>())
    };
    for (text, words) in [
        (chain(9), "excessive aliasing"),
        (chain(1), "max depth"),
        ("- ".repeat(10_000), "max depth"),
        ("a: &a [*a]".into(), "contains itself"),
        (
            "services: {a: {ports: [1-65535, 2-65535, 3-65535, 4-65535]}}".into(),
            "more than",
        ),
    ] {
        let error = parse(&[&text]).err().unwrap().to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn no_missing_line_causes_a_panic() {
    for gap in 0..EVERY_KEY.lines().count() {
        let mut lines: Vec<&str> = EVERY_KEY.lines().collect();
        lines.remove(gap);
        let _ = parse(&[&lines.join("\n"), EVERY_KEY]).map(|file| file.requests("s"));
    }
}

#[test]
fn addresses_of_ports_become_a_label() {
    let options = Options {
        keep_port_addresses: true,
        ..Options::default()
    };
    for (lists, label, count) in [
        (
            &["'127.0.0.1:5432:5432', '0.0.0.0:80:80'"][..],
            Some("127.0.0.1:5432/tcp"),
            2,
        ),
        (&["'[2001:db8::1]:9-11:9-11/UDP'"], Some("[2001:db8::1]:9-11/udp"), 3),
        (&["'127.0.0.1::80'"], Some("127.0.0.1:auto:80/tcp"), 1),
        (
            &["'192.0.2.1:1:2', '[::1]:1:2'"],
            Some("192.0.2.1:1/tcp,127.0.0.1:1/tcp"),
            1,
        ),
        (&["'127.0.0.1:80:80'", "'80:80'"], None, 1),
    ] {
        let files = Vec::from_iter(
            lists
                .iter()
                .map(|list| format!("services: {{a: {{image: a, ports: [{list}]}}}}")),
        );
        let printed = StackFile::parse(&files, Path::new(FOLDER), &options).unwrap().to_yaml();
        let body = &parse(&[&printed]).unwrap().requests("s").unwrap().services[0];
        assert_eq!(body["Labels"]["netd.publish.address"].as_str(), label);
        assert_eq!(body["EndpointSpec"]["Ports"].as_array().unwrap().len(), count);
    }
}
