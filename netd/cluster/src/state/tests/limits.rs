//! The limits of services and nodes in each format, and their table in the manual.

use model::{
    ServiceSpec,
    api::{EngineDescription, FileKind, PortMapping, StackSpec},
    format::{CURRENT, PREVIOUS},
    intent::Network,
    limits::*,
    spec::{PortList, Traffic, template::MAX_HOSTNAME},
};
use serde_json::{Value, json};

use super::*;

fn cluster_of(format: model::Release) -> Log {
    let mut log = Log::without_format(0);
    set_format(&mut log, format);
    log
}

fn numbered(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

fn labels(count: usize) -> Value {
    (0..count).map(|n| (format!("l{n}"), "")).collect()
}

fn container(key: &str, value: Value) -> Value {
    json!({"run": {"image": "web:1", key: value}})
}

/// Returns the verdicts of the leader's first check, and of the log.
fn try_service(log: &mut Log, spec: Value) -> (Result<(), model::ApiError>, Result<(), String>) {
    let command = service_from("web", spec);
    let Command::CreateService { name, spec } = &command else {
        unreachable!()
    };
    let early = check_sizes(&log.state.intent(), name, spec);
    let applied = log.run(command.clone()).map(drop).map_err(|refusal| refusal.message);
    if applied.is_ok() {
        log.ok(Command::RemoveService { name: name.clone() });
    }
    (early, applied)
}

#[test]
fn raised_limits_hold_from_the_end_of_the_upgrade() {
    type Build = fn(usize) -> Value;
    // How to build a service of some size, the old limit with the words of its refusal, and the new limit.
    let table: [(Build, usize, &str, usize); 9] = [
        (
            |size| json!({"networks": numbered(size, |n| json!(format!("net{n}")))}),
            16,
            "a service may be on 16 networks at most",
            MAX_SERVICE_NETWORKS,
        ),
        (
            |size| json!({"labels": labels(size)}),
            128,
            "a service may have 128 labels at most",
            MAX_LIST_ENTRIES,
        ),
        (
            |size| json!({"labels": {"rule": "x".repeat(size)}}),
            4096,
            "the label \"rule\" has no name, more than 4096 bytes, or a NUL character",
            MAX_LABEL_BYTES,
        ),
        (
            |size| container("container_labels", labels(size)),
            256,
            "--container-label has 257 values; the maximum is 256",
            MAX_LIST_ENTRIES,
        ),
        (
            |size| {
                container(
                    "mounts",
                    numbered(size, |n| json!({"type": "tmpfs", "target": format!("/m{n}")})),
                )
            },
            256,
            "--mount has 257 values; the maximum is 256",
            MAX_LIST_ENTRIES,
        ),
        (
            |size| {
                container(
                    "configs",
                    numbered(size, |n| json!({"source": "page", "target": format!("/c{n}")})),
                )
            },
            256,
            "the config page exceeds the limit of 256 files for a service",
            MAX_LIST_ENTRIES,
        ),
        (
            |size| json!({"run": {"image": "web:1"}, "unset_env": numbered(size, |n| json!(format!("V{n}")))}),
            256,
            "the service has more than 256 of this kind: variable to unset",
            MAX_LIST_ENTRIES,
        ),
        (
            |size| json!({"run": {"image": "web:1"}, "host_access": {"devices": numbered(size, |n| json!(format!("/dev/d{n}")))}}),
            256,
            "the service has more than 256 devices or requests for GPUs",
            MAX_LIST_ENTRIES,
        ),
        (
            |hours| json!({"stop_grace_ms": hours * 3_600_000}),
            24,
            "a grace or drain time is longer than a day",
            (MAX_STOP_GRACE_MS / 3_600_000) as usize,
        ),
    ];

    let [mut old, mut new] = [(PREVIOUS, 17), (CURRENT, MAX_SERVICE_NETWORKS + 1)].map(|(format, networks)| {
        let mut log = cluster_of(format);
        for n in 0..networks {
            let addresses = subnet(&format!("10.{}.{}.0/24", 200 + n / 256, n % 256));
            log.ok(network(&format!("net{n}"), addresses));
        }
        log.ok(Command::CreateFile {
            kind: FileKind::Config,
            name: "page".into(),
            spec: serde_json::from_value(json!({"data": "eA=="})).unwrap(),
        });
        log
    });

    for (build, old_limit, old_refusal, new_limit) in table {
        assert_eq!(
            try_service(&mut old, build(old_limit)),
            (Ok(()), Ok(())),
            "{old_refusal}"
        );
        let (early, applied) = try_service(&mut old, build(old_limit + 1));
        assert_eq!(applied, Err(old_refusal.to_owned()));
        assert_eq!(early.unwrap_err().reason, "upgrade_unfinished", "{old_refusal}");

        assert_eq!(
            try_service(&mut new, build(new_limit)),
            (Ok(()), Ok(())),
            "{old_refusal}"
        );
        let (early, applied) = try_service(&mut new, build(new_limit + 1));
        assert_eq!(early.unwrap_err().code, Code::Invalid, "{old_refusal}");
        assert!(applied.is_err(), "{old_refusal}");
    }
}

#[test]
fn a_nodes_labels_follow_the_format_too() {
    for (format, max_labels, max_bytes) in [(PREVIOUS, 128, 253), (CURRENT, MAX_LIST_ENTRIES, MAX_NODE_LABEL_BYTES)] {
        let set_labels = |count: usize, bytes: usize| Command::UpdateNode {
            node: NodeId(1),
            update: NodeUpdate {
                labels: (0..count).map(|n| (format!("l{n}"), Some("x".repeat(bytes)))).collect(),
                ..NodeUpdate::default()
            },
        };
        let mut log = cluster_of(format);
        log.ok(set_labels(max_labels, 1));
        log.ok(set_labels(1, max_bytes));
        assert!(
            log.no(set_labels(max_labels + 1, 1))
                .message
                .ends_with(&format!("more than {max_labels}"))
        );
        assert!(
            log.no(set_labels(1, max_bytes + 1))
                .message
                .contains(&format!("than {max_bytes} bytes"))
        );
    }
}

/// Writes a number with commas between its thousands.
fn count(number: impl ToString) -> String {
    let mut text = number.to_string();
    for position in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}

fn bytes(number: usize) -> String {
    match number.trailing_zeros() {
        20.. => format!("{} MiB", count(number >> 20)),
        10.. => format!("{} KiB", count(number >> 10)),
        _ => format!("{} bytes", count(number)),
    }
}

fn days(ms: u64) -> String {
    match ms as f64 / 86_400_000.0 {
        1.0 => "1 day".to_owned(),
        days => format!("{days} days"),
    }
}

#[test]
fn generated_reference_is_current() {
    let rows = [
        ("service", "replicas", count(ServiceSpec::MAX_REPLICAS)),
        (
            "",
            "replicas, with `--volumes stay` or `--stop-when-cut-off`",
            count(model::data_rules::MAX_SLOTS),
        ),
        ("", "networks", count(MAX_SERVICE_NETWORKS)),
        (
            "",
            "labels, mounts, secrets and configs, devices, hosts, and the entries of each similar list",
            count(MAX_LIST_ENTRIES),
        ),
        ("", "a label's name or value", bytes(MAX_LABEL_BYTES)),
        (
            "",
            "the whole specification, with its command and environment",
            bytes(MAX_COMMAND),
        ),
        (
            "",
            "of that, HTTPS routes, devices, platforms and similar settings",
            bytes(MAX_FIELDS_BYTES),
        ),
        ("", "of that, annotations", bytes(MAX_SERVICE_ANNOTATION_BYTES)),
        ("", "single published ports", count(PortList::MAX_PORTS)),
        ("", "published ranges", count(MAX_PORT_RANGES)),
        ("", "prefixes in `--allow-from`", count(Traffic::MAX_ALLOW_FROM)),
        ("", "addresses in `--allow-link-local`", count(MAX_LINK_LOCAL_ADDRESSES)),
        ("", "fixed addresses", count(MAX_FIXED_ADDRESSES)),
        ("", "an alias", bytes(MAX_ALIAS_BYTES)),
        (
            "",
            "all of netctl's `--alias` on one network",
            bytes(MAX_TOTAL_ALIAS_BYTES),
        ),
        ("", "the host name", bytes(MAX_HOSTNAME)),
        (
            "",
            "constraints, and each of `--near`, `--apart` and `--after`",
            count(MAX_CONSTRAINTS),
        ),
        ("", "a constraint", bytes(MAX_CONSTRAINT_BYTES)),
        ("", "labels to spread over", count(MAX_SPREAD_LABELS)),
        (
            "",
            "settings whose template does more than insert fields",
            count(MAX_TEMPLATES),
        ),
        (
            "",
            "what templates insert into settings",
            bytes(crate::files::MAX_GROWTH),
        ),
        ("", "`--stop-grace`", days(MAX_STOP_GRACE_MS)),
        ("", "`--drain-timeout`", days(MAX_DRAIN_TIMEOUT_MS)),
        (
            "",
            "retries of `--health`; Docker's checks have no limit",
            count(MAX_HEALTH_RETRIES),
        ),
        (
            "",
            "`--restart-max-attempts`, unless the scope is `slot`",
            count(MAX_RESTART_ATTEMPTS),
        ),
        ("", "the secrets and configs of one task", bytes(MAX_TASK_FILE_BYTES)),
        ("", "tasks whose logs one command reads", count(MAX_LOGGED_TASKS)),
        (
            "",
            "replicas whose tasks the API lists without pages",
            count(MAX_UNPAGED_REPLICAS),
        ),
        ("stack", "services", count(StackSpec::MAX_SERVICES)),
        (
            "",
            "all of it, with its secrets and configs",
            bytes(StackSpec::MAX_BYTES),
        ),
        ("", "deployments that wait or run", count(MAX_OPEN_DEPLOYMENTS)),
        ("secret", "its data", bytes(FileKind::Secret.max_size())),
        ("config", "its data", bytes(FileKind::Config.max_size())),
        ("secret, config", "labels", bytes(MAX_FILE_LABEL_BYTES)),
        ("", "annotations", bytes(MAX_FILE_ANNOTATION_BYTES)),
        ("network", "further subnets", count(Network::MAX_FURTHER_SUBNETS)),
        ("", "address ranges, and reserved addresses", count(MAX_IPAM_ENTRIES)),
        (
            "",
            "labels with annotations; the annotations of a node or the cluster too",
            bytes(MAX_ANNOTATION_BYTES),
        ),
        (
            "plain container",
            "its name and aliases on one network",
            bytes(MAX_TOTAL_ALIAS_BYTES),
        ),
        ("", "DNS servers", count(MAX_DNS_SERVERS)),
        ("", "port mappings through CNI", count(PortMapping::MAX)),
        ("node", "labels", count(MAX_LIST_ENTRIES)),
        ("", "a label's name or value", bytes(MAX_NODE_LABEL_BYTES)),
        (
            "",
            "its engine's labels, plug-ins, resources and devices",
            bytes(EngineDescription::MAX_BYTES),
        ),
        ("HTTPS route", "path", bytes(MAX_ROUTE_PATH_BYTES)),
        ("", "the URL of a redirect", bytes(MAX_REDIRECT_BYTES)),
        ("", "headers", bytes(MAX_ROUTE_HEADER_BYTES)),
        ("", "users", count(MAX_ROUTE_USERS)),
        ("cluster", "managers", count(MAX_MANAGERS)),
        (
            "",
            "the variables, commands and labels of all services, with all annotations",
            bytes(MAX_TOTAL_TEXT_BYTES),
        ),
        ("", "secrets and configs", count(MAX_FILES)),
        ("", "their data and labels", bytes(MAX_TOTAL_FILE_BYTES)),
        (
            "",
            "rules of policy, where each port or range counts",
            count(MAX_POLICY_RULES),
        ),
        (
            "",
            "the text of those that are not in labels",
            bytes(MAX_TYPED_RULE_BYTES),
        ),
        ("", "floating addresses", count(MAX_FLOATING_ADDRESSES)),
        ("", "constraints of each", count(MAX_FLOATING_CONSTRAINTS)),
        ("", "HTTPS names", count(MAX_HTTPS_NAMES)),
        ("", "HTTPS routes", count(MAX_HTTPS_ROUTES)),
        ("", "prefixes of trusted proxies", count(MAX_TRUSTED_PROXIES)),
        (
            "",
            "networks of the HTTPS proxy, which needs several only if its own is internal",
            count(MAX_PROXY_NETWORKS),
        ),
    ];

    let mut table = manual_blocks::Table::new(["of a", "what", "at most"]);
    for (object, what, limit) in &rows {
        table.add_row([object, what, limit]);
    }
    manual_blocks::check("limits.md", "limits", &table.to_string());
}

#[test]
fn the_manual_has_each_limit() {
    let (_, table) = include_str!("limits.rs").split_once("fn generated_reference").unwrap();
    let constants = include_str!("../../../../../model/src/limits.rs")
        .split("pub const ")
        .skip(1);
    for (constant, _) in constants.filter_map(|rest| rest.split_once(':')) {
        assert!(
            table.contains(&format!("({constant})")),
            "add {constant} to the table above"
        );
    }
}
