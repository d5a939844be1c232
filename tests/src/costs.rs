//! Compares what the data paths cost with the figures in `tests/costs.json`, so that a regression shows by itself.
//!
//! `cargo xtask bench costs` compares all figures, and the story `costs` those of memory. See docs/design/testing.md.
//!
//! A figure that falls fails too, since its record would hide a later rise. An instruction count is the lowest of five
//! rounds, because the daemons' periodic work adds to some. It includes the guest's kernel and the load generator, so
//! record it again when Debian's kernel or the Rust toolchain has moved it. The memory is the kernel's own count, which
//! needs Linux 6.4.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use kernel::bpf::{ipvs_flows::FlowProgram, names::NameProgram};
use lab::{Host, Lab, eventually};
use serde_json::Value;

/// The share by which a figure may differ from the recorded one.
const TOLERANCE: f64 = 0.02;
const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/costs.json");

/// Figures by name. Less is better.
pub type Costs = BTreeMap<String, u64>;

pub fn read_recorded() -> anyhow::Result<Costs> {
    let text = std::fs::read_to_string(RECORDED).with_context(|| format!("reading {RECORDED}"))?;
    serde_json::from_str(&text).with_context(|| format!("parsing {RECORDED}"))
}

pub fn record(costs: &Costs) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(costs)? + "\n";
    std::fs::write(RECORDED, text).with_context(|| format!("writing {RECORDED}"))
}

/// Fails if a figure has risen beyond the tolerance. It also fails if one has fallen that far, because a later rise
/// would otherwise go unnoticed.
pub fn compare(measured: &Costs, recorded: &Costs) -> anyhow::Result<()> {
    let mut differences = Vec::new();
    for (name, &now) in measured {
        let Some(&before) = recorded.get(name) else {
            differences.push(format!("{name} is {now}, and has no recorded figure"));
            continue;
        };
        let change = now as f64 / before as f64 - 1.0;
        if change.abs() > TOLERANCE {
            differences.push(format!(
                "{name} is {now} instead of {before} ({:+.1} %)",
                change * 100.0
            ));
        }
    }

    ensure!(
        differences.is_empty(),
        "{}\nif that is intended, try: cargo xtask bench costs --record",
        differences.join("\n")
    );
    Ok(())
}

/// Measures the kernel memory of an idle node on each data path, in KiB. `lab` must have two unused nodes.
pub fn measure_idle_maps(lab: &Lab) -> anyhow::Result<Costs> {
    let ebpf = lab.host("n1")?;
    ebpf.use_data_path("ebpf")?;
    ebpf.start_netd()?;
    ebpf.init_cluster()?;
    crate::create_app_network(ebpf)?;
    ebpf.netctl("service create web --network app --replicas 0 --publish 80")?
        .ok()?;
    ebpf.attach("task", "app", Some("web"))?;
    eventually("the DNS program to load", Duration::from_secs(30), || {
        Ok(!ebpf.sh("find /sys/fs/bpf/netd-names -name prog_*")?.stdout.is_empty())
    })?;

    // These are the programs that a node on IPVS loads. They load on a kernel without IPVS too, unlike that data path.
    let ipvs = lab.host("n2")?;
    ipvs.script("mountpoint -q /sys/fs/bpf || mount -t bpf bpf /sys/fs/bpf", &[])?;
    let bpffs = ipvs.path_from_outside("/sys/fs/bpf");
    FlowProgram::open(&bpffs.join("netd-ipvs"))?;
    NameProgram::open(&bpffs.join("netd-names"))?;

    Ok(Costs::from([
        ("ebpf_idle_maps_kib".to_owned(), bpf_memory(ebpf)? >> 10),
        ("ipvs_idle_maps_kib".to_owned(), bpf_memory(ipvs)? >> 10),
    ]))
}

/// The kernel's own count of bytes for all pinned programs and their maps. Before Linux 6.4 it is only an estimate.
pub fn bpf_memory(host: &Host) -> anyhow::Result<u64> {
    let bpftool = |words: &str| host.sh(&format!("bpftool --json {words}"))?.json::<Value>();
    let size_of = |object: &Value| {
        object["bytes_memlock"]
            .as_u64()
            .with_context(|| format!("no size in {object}"))
    };

    let mut bytes = 0;
    let mut unread_maps = Vec::new();
    for pin in host.sh("find /sys/fs/bpf -name prog_*")?.ok()?.stdout.lines() {
        let program = bpftool(&format!("prog show pinned {pin}"))?;
        bytes += size_of(&program)?;
        unread_maps.extend(elements(&program["map_ids"]).filter_map(Value::as_u64));
    }
    ensure!(!unread_maps.is_empty(), "{} has no pinned program", host.name());

    let mut map_sizes = BTreeMap::new();
    while let Some(id) = unread_maps.pop() {
        if map_sizes.contains_key(&id) {
            continue;
        }
        let map = bpftool(&format!("map show id {id}"))?;
        map_sizes.insert(id, size_of(&map)?);
        if map["type"] == "array_of_maps" {
            let cells = bpftool(&format!("map dump id {id}"))?;
            unread_maps.extend(elements(&cells).filter_map(inner_map_id));
        }
    }
    Ok(bytes + map_sizes.values().sum::<u64>())
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Decodes a cell of an array of maps. Returns `None` for an empty one.
fn inner_map_id(cell: &Value) -> Option<u64> {
    // bpftool before 7.2 prints only the bytes, such as `["0x2a", "0x00", "0x00", "0x00"]`.
    cell["inner_map_id"].as_u64().or_else(|| {
        let parse_byte = |byte: &Value| u8::from_str_radix(byte.as_str()?.strip_prefix("0x")?, 16).ok();
        let bytes: Vec<u8> = elements(&cell["value"]).map(parse_byte).collect::<Option<_>>()?;
        Some(u32::from_ne_bytes(bytes.try_into().ok()?).into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_may_differ_by_two_percent_either_way() {
        let costs = |value| Costs::from([("request".to_owned(), value)]);
        for (measured, is_accepted) in [(979, false), (981, true), (1019, true), (1021, false)] {
            assert_eq!(
                compare(&costs(measured), &costs(1000)).is_ok(),
                is_accepted,
                "{measured}"
            );
        }
        assert!(compare(&costs(1000), &Costs::new()).is_err());
    }
}
