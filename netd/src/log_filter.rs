//! Maps the module names in `log.level`, such as `netd::gossip`, to the packages that hold these modules.

/// A name in settings, and its log target. The names are the modules of earlier releases.
const TARGETS: &[(&str, &str)] = &[
    ("netd::api", "netd_api"),
    ("netd::api", "netd_api::compat"),
    ("netd::api", "netd_api::forward"),
    ("netd::api", "netd_api::handlers"),
    ("netd::api", "netd_api::http"),
    ("netd::api", "netd_api::pipeline"),
    ("netd::api", "netd_api::server"),
    ("netd::api", "netd_leader"),
    ("netd::api", "netd_peer"),
    ("netd::api::serve", "netd_api::server::socket"),
    ("netd::custodian", "netd_manager::key_rotation"),
    ("netd::daemon", "netd_lifecycle"),
    ("netd::daemon::attach", "netd_agent::attach"),
    ("netd::daemon::cluster", "netd_lifecycle::member"),
    ("netd::daemon::feeds", "netd_agent::catch_up"),
    ("netd::daemon::follow", "netd_lifecycle::address_watch"),
    ("netd::daemon::identity", "netd_lifecycle::unlock"),
    ("netd::daemon::kept", "netd_lifecycle::log_dir"),
    ("netd::daemon::rows", "netd_agent::row_publisher"),
    ("netd::discover", "netd_lifecycle::discover"),
    ("netd::dns", "netd_dns_server"),
    ("netd::gossip", "netd_agent::gossip"),
    ("netd::gossip::core", "netd_agent::gossip"),
    ("netd::gossip::link", "netd_agent::gossip::tcp"),
    ("netd::identity", "netd_identity"),
    ("netd::identity::external", "netd_identity::external_signer"),
    ("netd::manager::lead", "netd_manager::leadership"),
    ("netd::manager::members", "netd_manager::raft_members"),
    ("netd::manager::oversee", "netd_manager::node_monitor"),
    ("netd::manager::roll", "netd_manager::rollouts"),
    ("netd::peers", "netd_manager::raft_transport"),
    ("netd::reconcile", "netd_reconcile"),
    ("netd::reconcile::former", "netd_reconcile::sysctl_restore"),
    ("netd::reconcile::reserve", "netd_reconcile::reserved_ports"),
    ("netd::rpc::hub", "netd_manager::dispatcher"),
    ("netd::rpc::renew", "netd_agent::cert_renewal"),
    ("netd::rpc::returning", "netd_manager::dispatcher::cert_recovery"),
    ("netd::rpc::server", "netd_manager::dispatcher::server"),
    ("netd::rpc::session", "netd_manager::dispatcher::session"),
    ("netd::rpc::uplink", "netd_agent::dispatcher_client"),
    ("netd::rpc::uplink::run", "netd_agent::dispatcher_client"),
    ("netd::store", "netd_manager::store"),
    ("netd_agent::dns_server", "netd_dns_server"),
];

/// Returns the filter with further directives for the targets that its names stand for.
pub(crate) fn translate(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(str::trim)
        .filter(|directive| directive.starts_with("netd::") || directive.starts_with("netd_agent"))
        .map(|directive| directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len())))
        .collect();
    // Of two directives for one target the later wins, so the more specific name comes last.
    directives.sort_by_key(|(name, _)| name.len());

    let mut translated = vec![filter.to_owned()];
    for (name, level) in directives {
        for (known, target) in TARGETS {
            if known.starts_with(name) {
                // The directive covers the whole target.
                translated.push(format!("{target}{level}"));
            } else if let Some(submodule) = name.strip_prefix(known) {
                translated.push(format!("{target}{submodule}{level}"));
            }
        }
    }
    translated.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn a_name_reaches_its_modules_and_no_others() {
        for (filter, target, debug) in [
            ("info,netd::gossip=debug", "netd_agent::gossip::tcp", true),
            ("info,netd::gossip=debug", "netd_agent::attach", false),
            ("netd::rpc=debug", "netd_agent::cert_renewal", true),
            (
                "netd::rpc::renew=warn,netd::rpc=debug",
                "netd_agent::cert_renewal",
                false,
            ),
            ("netd::dns::forward", "netd_dns_server::forward", true),
            ("netd::dns::forward", "netd_dns_server::serve", false),
            ("netd_agent=debug", "netd_dns_server::serve", true),
            ("netd::api=debug", "netd_leader::https::orders", true),
            ("netd::api::answer=debug", "netd_api::http::answer", true),
            ("netd::api::answer=debug", "netd_peer::node_stream", false),
            ("netd=debug", "netd_manager::store", true),
        ] {
            let targets: Targets = translate(filter).parse().unwrap();
            assert_eq!(targets.would_enable(target, &Level::DEBUG), debug, "{filter}: {target}");
        }
    }

    #[test]
    fn every_target_is_a_module() {
        for (_, target) in TARGETS {
            let (package, module) = target["netd_".len()..]
                .split_once("::")
                .unwrap_or((&target["netd_".len()..], "lib"));
            let path = std::path::Path::new(&package.replace('_', "-"))
                .join("src")
                .join(module.replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{target}");
        }
    }
}
