//! Parses the short form of a service's `volumes`, and converts each entry into a `Mount` of Docker's API.

use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::namespace::Namespace;
use crate::tree::{if_present, integer, is_empty, omit_empty, omit_empty_except, text, text_or};

/// Expands `[SOURCE:]TARGET[:OPTIONS]`.
pub(crate) fn parse_short_form(spec: &str) -> Result<Value> {
    let sections = split_sections(spec);
    let (source, target, options) = match sections[..] {
        [""] => refuse!("invalid empty volume spec"),
        _ if sections.iter().take(3).any(|section| section.is_empty()) => {
            refuse!("invalid spec: {spec}: empty section between colons")
        }
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => refuse!("invalid spec: {spec}: too many colons"),
    };

    let is_path = source.starts_with(['.', '/', '~']) || is_windows_path(source);
    let mut mount = json!({"type": if is_path { "bind" } else { "volume" }, "source": source, "target": target});
    for option in options.split(',') {
        match option {
            "ro" | "rw" => mount["read_only"] = (option == "ro").into(),
            "nocopy" => mount["volume"] = json!({"nocopy": true}),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                mount["bind"] = json!({"propagation": option})
            }
            _ => {}
        }
    }
    Ok(omit_empty(mount))
}

/// Splits at colons, except after a single letter, which is a drive of Windows.
fn split_sections(spec: &str) -> Vec<&str> {
    let mut sections = Vec::new();
    let mut start = 0;
    for (colon, _) in spec.match_indices(':') {
        let ends_drive_letter = colon == start + 1 && is_windows_path(&spec[start..]);
        if !ends_drive_letter {
            sections.push(&spec[start..colon]);
            start = colon + 1;
        }
    }
    sections.push(&spec[start..]);
    sections
}

pub(crate) fn is_windows_path(path: &str) -> bool {
    matches!(path.as_bytes(), [b'\\', b'\\', ..] | [b'a'..=b'z' | b'A'..=b'Z', b':', ..])
}

/// Refuses a source or options that do not fit the mount's type.
fn check_mount(kind: &str, mount: &Value) -> Result<()> {
    let incompatible_options: &[&str] = match kind {
        "volume" => &["tmpfs", "bind"],
        "bind" | "npipe" => &["volume", "tmpfs"],
        "tmpfs" => &["bind", "volume"],
        "image" => &["volume", "bind", "tmpfs"],
        "cluster" => &["tmpfs", "bind", "volume"],
        _ => refuse!("volume type must be volume, bind, tmpfs, npipe, or cluster"),
    };

    let has_source = !is_empty(&mount["source"]);
    match kind {
        "tmpfs" if has_source => refuse!("invalid tmpfs source, source must be empty"),
        // A volume without a source is anonymous.
        "tmpfs" | "volume" => {}
        _ if !has_source => refuse!("invalid {kind} source, source cannot be empty"),
        _ => {}
    }

    match incompatible_options.iter().find(|key| mount.get(key).is_some()) {
        Some(key) => refuse!("{key} options are incompatible with type {kind}"),
        None => Ok(()),
    }
}

/// Converts a mount in long form. A named volume gets its name in the cluster.
pub(crate) fn build_mount(namespace: Namespace, mount: &Value) -> Result<Value> {
    let kind = text_or(&mount["type"], "volume");
    let source = text(&mount["source"]);
    check_mount(kind, mount)?;

    let mut body = json!({
        "Type": mount["type"],
        "Source": source,
        "Target": mount["target"],
        "ReadOnly": mount["read_only"],
        "Consistency": mount["consistency"],
        "BindOptions": if_present(&mount["bind"], |bind| omit_empty(json!({"Propagation": bind["propagation"]}))),
        "TmpfsOptions": if_present(&mount["tmpfs"], |fs| omit_empty(json!({"SizeBytes": integer(&fs["size"])}))),
        "ClusterOptions": (kind == "cluster").then(|| json!({})),
    });

    if kind == "volume" && !source.is_empty() {
        let (name, volume) = namespace.find("volume", source)?;
        body["Source"] = name.into();
        body["VolumeOptions"] = volume_options(namespace, &mount["volume"], volume);
    } else if kind == "cluster" && !source.starts_with("group:") {
        // `group:NAME` stands for any volume of a group. Only a single volume is declared in the file.
        let (name, _) = namespace.find("volume", source)?;
        body["Source"] = name.into();
    }

    Ok(omit_empty_except(
        &["BindOptions", "TmpfsOptions", "ClusterOptions", "VolumeOptions"],
        body,
    ))
}

fn volume_options(namespace: Namespace, options: &Value, volume: &Value) -> Value {
    let mut body = json!({"NoCopy": options["nocopy"], "Subpath": options["subpath"]});
    if volume["external"] != true {
        body["Labels"] = namespace.labels(volume);
        if !is_empty(&volume["driver"]) || volume["driver_opts"].is_object() {
            body["DriverConfig"] = omit_empty(json!({"Name": volume["driver"], "Options": volume["driver_opts"]}));
        }
    }
    omit_empty_except(&["DriverConfig"], body)
}
