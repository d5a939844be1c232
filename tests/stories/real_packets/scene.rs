//! Two nodes with a service that reports how datagrams arrive, and the probes that ask it.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use anyhow::ensure;
use lab::{Attached, Host, Lab, eventually};
use tests::{all_answered, create_app_network, form_cluster_over};

pub(crate) const PROBE: [&str; 4] = ["/usr/bin/python3", "-S", "-c", include_str!("probe.py")];

/// Linux would send only a few ICMP errors a second to one host.
const NO_ICMP_LIMIT: &str = "echo 0 >/proc/sys/net/ipv4/icmp_ratemask; echo 0 >/proc/sys/net/ipv6/icmp/ratelimit";

pub(crate) struct Scene<'a> {
    pub(crate) n1: &'a Host,
    pub(crate) n2: &'a Host,
    pub(crate) client: &'a Host,
    pub(crate) backend: Attached,
    next_port: Cell<u16>,
    failures: RefCell<Vec<String>>,
}

/// A host's IPv4 and IPv6 address.
pub(crate) fn both(host: &Host) -> String {
    format!("{} {}", host.v4(), host.v6())
}

impl<'a> Scene<'a> {
    pub(crate) fn new(lab: &'a Lab, ipv6: bool) -> anyhow::Result<Self> {
        let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        form_cluster_over(lab, ipv6)?;
        create_app_network(n1)?;
        n1.netctl("service create web --network app")?.ok()?;
        n1.attach("task", "app", None)?;
        let backend = n2.attach("web", "app", Some("web"))?;
        n2.serve_in_netns("web", "probe", &[&PROBE[..], &["serve"]].concat())?;
        n2.serve_in_netns("web", "serve", &["lab-tool", "serve", "--port", "80"])?;
        n2.in_netns("web", &["sh", "-ec", NO_ICMP_LIMIT])?.ok()?;
        for port in ["7/udp", "80"] {
            eventually("the port to be published", Duration::from_secs(30), || {
                Ok(n1.netctl(&format!("service publish web {port}"))?.ok()?.success())
            })?;
        }
        for to in [n1.at(80), n1.at_v6(80)] {
            eventually("the port to answer", Duration::from_secs(30), || {
                all_answered(client, None, &format!("--to {to} -n 1")).map(|_| true)
            })?;
        }
        let failures = RefCell::default();
        Ok(Scene {
            n1,
            n2,
            client,
            backend,
            next_port: Cell::new(10_000),
            failures,
        })
    }

    /// Runs checks of probe.py against each address. [`Scene::finish`] reports their failures.
    pub(crate) fn probe(&self, from: &Host, netns: Option<&str>, checks: &str, to: &str) -> anyhow::Result<()> {
        let port = self.next_port.replace(self.next_port.get() + 200).to_string();
        let argv = Vec::from_iter(PROBE.into_iter().chain([checks, &port]).chain(to.split(' ')));
        let output = match netns {
            Some(netns) => from.in_netns(netns, &argv)?,
            None => from.run(&argv)?,
        };
        print!("{}", output.stdout);
        if !output.success() {
            let failure = format!("from {}: {}", netns.unwrap_or(from.name()), output.stderr);
            print!("{failure}");
            self.failures.borrow_mut().push(failure);
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let failures = self.failures.into_inner();
        ensure!(failures.is_empty(), "{}", failures.concat());
        Ok(())
    }
}
