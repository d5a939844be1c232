//! Applies dockerd's default DNS settings (`dns`, `dns-search` and `dns-opts`) to containers.
//!
//! netd writes a task's resolv.conf, so Docker cannot apply them. Its API does not show them either, so they
//! are read from dockerd's command line and daemon.json.

use std::{fs, net::IpAddr, path::Path};

use model::{
    ApiError, EndpointId,
    api::{EndpointDns, EndpointView},
    spec::RunSpec,
};
use serde::Deserialize;

use super::{Engine, engine_setup::dockerd_pid};
use crate::{files, netd::Netd};

const DAEMON_JSON: &str = "/etc/docker/daemon.json";

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct EngineDns {
    dns: Vec<IpAddr>,
    dns_search: Vec<String>,
    dns_opts: Vec<String>,
}

impl Engine {
    /// Applies the engine's defaults to a container's endpoint, wherever its service has no setting of that kind.
    pub(crate) async fn apply_dns(
        &self,
        netd: &Netd,
        id: &EndpointId,
        run: &RunSpec,
        view: &mut EndpointView,
    ) -> Result<(), ApiError> {
        let (command_line, daemon_json) = self.dockerd_settings().await;
        let engine = EngineDns::parse(&Vec::from_iter(command_line.split('\0')), &daemon_json);

        let mut defaults = RunSpec::default();
        if run.dns_search.is_empty() {
            defaults.dns_search = engine.dns_search;
        }
        if run.dns_options.is_empty() {
            defaults.dns_options = engine.dns_opts;
        }
        view.resolv_conf = files::merge_resolv_conf(&view.resolv_conf, &defaults);

        if !run.dns.is_empty() {
            return Ok(());
        }
        let body = EndpointDns { servers: engine.dns };
        let result = netd.set_dns(id, &body).await;
        // An empty list only undoes an earlier one, which is not worth a failed start.
        if body.servers.is_empty() { Ok(()) } else { result }
    }

    /// dockerd's command line, with a NUL after each word, and the text of its daemon.json.
    pub(super) async fn dockerd_settings(&self) -> (String, String) {
        let process = dockerd_pid(self.docker.socket()).await;
        let process = Path::new("/proc").join(process.map_or("self".to_owned(), |pid| pid.to_string()));
        let command_line = fs::read_to_string(process.join("cmdline")).unwrap_or_default();

        let words: Vec<&str> = command_line.split('\0').collect();
        let file = flag_values(&words, "--config-file")
            .pop()
            .unwrap_or(DAEMON_JSON.to_owned());
        // Resolve the path as dockerd sees it.
        let path = match file.strip_prefix('/') {
            Some(absolute) => process.join("root").join(absolute),
            None => process.join("cwd").join(file),
        };
        (command_line, fs::read_to_string(path).unwrap_or_default())
    }
}

impl EngineDns {
    /// Merges dockerd's arguments with its daemon.json. No errors or conflicts need handling: dockerd starts
    /// neither with a broken file, nor with one setting in both places.
    pub(super) fn parse(words: &[&str], daemon_json: &str) -> EngineDns {
        let mut settings: EngineDns = serde_json::from_str(daemon_json).unwrap_or_default();
        let servers = flag_values(words, "--dns").join(",");
        settings
            .dns
            .extend(servers.split(',').filter_map(|ip| ip.parse::<IpAddr>().ok()));
        settings.dns_search.extend(flag_values(words, "--dns-search"));
        settings.dns_opts.extend(flag_values(words, "--dns-opt"));
        settings
    }
}

/// Returns every value of the flag `name`, given as `NAME VALUE` or `NAME=VALUE`.
pub(super) fn flag_values(words: &[&str], name: &str) -> Vec<String> {
    let mut values = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let value = match word.strip_prefix(name) {
            Some("") => words.get(index + 1).copied(),
            Some(rest) => rest.strip_prefix('='),
            None => None,
        };
        values.extend(value.map(str::to_owned));
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_the_file_say_the_same() {
        let file =
            r#"{"mtu":1400,"dns":["192.0.2.1","2001:db8::1"],"dns-search":["corp.example"],"dns-opts":["ndots:2"]}"#;
        let line = "dockerd --dns 192.0.2.1 --dns-search=corp.example --dns=2001:db8::1 --dns-opt ndots:2";
        let of_file = EngineDns::parse(&["dockerd"], file);
        assert_eq!(
            (of_file.dns.len(), of_file.dns_search.len(), of_file.dns_opts.len()),
            (2, 1, 1)
        );
        assert_eq!(EngineDns::parse(&Vec::from_iter(line.split(' ')), ""), of_file);
    }
}
