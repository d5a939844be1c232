//! Finds the features that a run on this machine's own kernel lacks.

use std::fs;
use std::path::Path;
use std::process::Command;

use lab::{Engine, EngineForm};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use super::{
    ALL_CAPABILITIES, CDI, COMPARABLE_MAPS, EBPF_NODES, FIXTURE_REQUEST, Feature, IPVS_NODES, KERNEL_WITHOUT_IPVS,
    SCTP, SMALL_PATH_MTUS, STACKED_DEVICES, Sieve,
};
use crate::suite::Suite;

/// Returns `suites` without the tests that cannot run here, and prints those with their reasons.
pub(crate) fn runnable_here(suites: &[Suite]) -> anyhow::Result<Vec<Suite>> {
    let default_engine = EngineForm::of_environment()?;
    let mut of_machine = Sieve::new(&lacking_on_machine());
    let mut of_docker_20 = Sieve::new(&lacking_on_docker_20());

    let mut runnable = Vec::new();
    for suite in suites.iter().filter_map(|suite| of_machine.select(suite)) {
        if suite.engine.unwrap_or(default_engine) == EngineForm::Classic(Engine::V20) {
            runnable.extend(of_docker_20.select(&suite));
        } else {
            runnable.push(suite);
        }
    }

    print!("{}{}", of_machine.reasons(), of_docker_20.reasons());
    Ok(runnable)
}

fn lacking_on_machine() -> Vec<Feature> {
    let uses_ipvs = std::env::var("NETD_LAB_DATAPATH").is_ok_and(|mode| mode == "ipvs");
    let mut lacking = vec![FIXTURE_REQUEST, if uses_ipvs { EBPF_NODES } else { IPVS_NODES }];
    if has_ipvs() {
        lacking.push(KERNEL_WITHOUT_IPVS);
    }
    if !has_comparable_maps() {
        lacking.push(COMPARABLE_MAPS);
    }
    if !has_sctp() {
        lacking.push(SCTP);
    }
    if ["wireguard", "vlan", "bond"].into_iter().any(is_unknown_device_type) {
        lacking.push(STACKED_DEVICES);
    }
    if ignores_small_path_mtus() {
        lacking.push(SMALL_PATH_MTUS);
    }
    lacking
}

fn lacking_on_docker_20() -> Vec<Feature> {
    let mut lacking = vec![CDI];
    if lacks_a_capability() == Some(true) {
        lacking.push(ALL_CAPABILITIES);
    }
    lacking
}

fn has_ipvs() -> bool {
    let has_module = Command::new("modprobe").args(["-n", "ip_vs"]).output();
    Path::new("/proc/net/ip_vs").exists() || has_module.is_ok_and(|output| output.status.success())
}

fn has_comparable_maps() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers = release.split(|c: char| !c.is_ascii_digit()).take(2);
    let version: Vec<u32> = numbers.filter_map(|number| number.parse().ok()).collect();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    version >= vec![6, 4] && cpus <= 16
}

fn has_sctp() -> bool {
    let flags = SockFlag::SOCK_CLOEXEC;
    socket(AddressFamily::Inet, SockType::Stream, flags, SockProtocol::Sctp).is_ok()
}

/// Tries to create such a device in a namespace that ends with the command.
fn is_unknown_device_type(kind: &str) -> bool {
    // Without these arguments, `ip` refuses a VLAN before it asks the kernel.
    let arguments = if kind == "vlan" { "id 1" } else { "" };
    let command = format!("--net ip link add probe link lo type {kind} {arguments}");
    let output = Command::new("unshare").args(command.split_whitespace()).output();
    output.is_ok_and(|output| String::from_utf8_lossy(&output.stderr).contains("Unknown device type"))
}

/// Such a kernel locks the route at its own minimum instead. If the probe fails, the tests run.
fn ignores_small_path_mtus() -> bool {
    let script = include_str!("small_path_mtu.sh");
    let output = Command::new("unshare").args(["--net", "bash", "-c", script]).output();
    output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("mtu lock"))
}

/// Whether the bounding set lacks one of the kernel's capabilities, as in a container. `None` if /proc does not tell.
fn lacks_a_capability() -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let bounding_set = status.lines().find_map(|line| line.strip_prefix("CapBnd:"))?;
    let bounding_set = u64::from_str_radix(bounding_set.trim(), 16).ok()?;
    let last = fs::read_to_string("/proc/sys/kernel/cap_last_cap").ok()?;
    Some(bounding_set.trailing_ones() <= last.trim().parse().ok()?)
}
