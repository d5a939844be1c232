//! Calls netd-cni as a runtime does.

use std::{path::Path, time::Duration};

use anyhow::ensure;
use lab::{Host, Output, Process, eventually};
use serde_json::{Value, json};

pub(crate) const LIMIT: Duration = Duration::from_secs(40);

/// Its namespace has its name.
#[derive(Clone)]
pub(crate) struct Container<'a> {
    host: &'a Host,
    variables: Vec<String>,
    program: String,
    config: Value,
}

impl<'a> Container<'a> {
    pub(crate) fn new(host: &'a Host, name: &str) -> anyhow::Result<Self> {
        let netns = host.make_netns(name)?;
        Ok(Container {
            host,
            variables: vec![
                format!("CNI_CONTAINERID={name}"),
                format!("CNI_NETNS={netns}"),
                "CNI_IFNAME=eth0".into(),
            ],
            program: "netd-cni".into(),
            config: json!({"cniVersion": "1.1.0", "name": "app", "type": "netd-cni"}),
        })
    }

    pub(crate) fn env(&self, variable: &str) -> Self {
        let mut copy = self.clone();
        copy.variables.push(variable.to_owned());
        copy
    }

    pub(crate) fn key(&self, key: &str, value: Value) -> Self {
        let mut copy = self.clone();
        copy.config[key] = value;
        copy
    }

    /// Calls `program` in place of netd-cni, as the next plug-in of a list.
    pub(crate) fn chained(&self, program: &Path, previous: Value) -> Self {
        Container {
            program: program.display().to_string(),
            ..self.key("prevResult", previous)
        }
    }

    /// Maps these ports to port 80, over TCP and UDP.
    pub(crate) fn mapping(&self, ports: &[(&str, u16)]) -> Self {
        let both = |(ip, port): &(&str, u16)| {
            ["tcp", "udp"]
                .map(|protocol| json!({"hostIP": ip, "hostPort": port, "containerPort": 80, "protocol": protocol}))
        };
        self.key(
            "runtimeConfig",
            json!({"portMappings": Vec::from_iter(ports.iter().flat_map(both))}),
        )
    }

    fn with_command<T>(&self, verb: &str, run: impl FnOnce(&[&str]) -> T) -> T {
        let (config, command) = (self.config.to_string(), format!("CNI_COMMAND={verb}"));
        let mut argv = vec!["sh", "-c", r#"echo "$0" | env "$@""#, &config, &command];
        argv.extend(self.variables.iter().map(String::as_str));
        argv.push(&self.program);
        run(&argv)
    }

    pub(crate) fn start(&self, verb: &str) -> anyhow::Result<Process> {
        self.with_command(verb, |argv| self.host.spawn(&format!("cni-{verb}"), argv))
    }

    pub(crate) fn call(&self, verb: &str) -> anyhow::Result<Output> {
        self.with_command(verb, |argv| self.host.run(argv))?.ok()
    }

    pub(crate) fn fails(&self, verb: &str, code: u8, cause: &str) -> anyhow::Result<()> {
        let said = self.with_command(verb, |argv| self.host.run(argv))?;
        let error: Value = serde_json::from_str(&said.stdout).unwrap_or_default();
        ensure!(
            !said.success() && error["code"] == code && said.stdout.contains(cause),
            "{verb} should fail with {code} and {cause:?}: {said:?}"
        );
        Ok(())
    }
}

/// Waits until the host has this many endpoints, and a veth for each.
pub(crate) fn has_endpoints(host: &Host, count: usize) -> anyhow::Result<()> {
    eventually(&format!("{count} endpoints on {}", host.name()), LIMIT, || {
        let listed: Vec<Value> = host.netctl("endpoint ls -o json")?.json()?;
        let (_, veths) = tests::attached(host)?;
        ensure!(
            listed.len() == count && veths == count,
            "{veths} veths for {}",
            json!(listed)
        );
        Ok(true)
    })
    .map(drop)
}
