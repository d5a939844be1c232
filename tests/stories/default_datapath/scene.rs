//! The manager n1 and the worker n2. Each has a task of the service `web`, and a namespace that asks it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab};
use tests::encryption::MARKER;
use tests::{SERVICE, address_kept, create_app_network, known, vip_of};

/// A namespace in the network `app`, on each node.
pub(crate) const CALLER: &str = "caller";
/// For TCP and UDP.
pub(crate) const PUBLISHED_PORT: u16 = 80;
pub(crate) const TARGET_PORT: u16 = 8000;
/// The flags of `lab-tool tally` for TCP and for UDP.
pub(crate) const PROTOCOLS: [&str; 2] = ["", "--udp"];
/// A request counts as lost after this time. All hosts share one slow CPU.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// So many new flows miss one of two tasks once in two billion times.
pub(crate) const FLOWS: usize = 32;

pub(crate) struct Scene<'a> {
    pub lab: &'a Lab,
    pub n1: &'a Host,
    pub client: &'a Host,
    pub vips: [IpAddr; 2],
}

impl<'a> Scene<'a> {
    pub(crate) fn new(lab: &'a Lab) -> Result<Scene<'a>> {
        for node in lab.nodes() {
            node.use_data_path("auto")?;
        }
        lab.form_cluster_with("").context("forming the cluster")?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        // Each answer has the task's name, so a recording of the wire shows the marker unless it is encrypted.
        let server = format!("{} serve --port {TARGET_PORT} --task {MARKER}", n1.tool());
        let create = format!("service create {SERVICE} --network app --replicas 2 -- {server}");
        for node in lab.nodes() {
            node.attach(CALLER, "app", None)?;
        }
        n1.netctl(&create)?.ok()?;
        known(lab, SERVICE, 2)?;
        for protocol in ["tcp", "udp"] {
            let publish = format!("service publish {SERVICE} {PUBLISHED_PORT}:{TARGET_PORT}/{protocol}");
            n1.netctl(&publish)?.ok()?;
        }
        let vip = vip_of(n1, SERVICE)?;
        Ok(Scene {
            lab,
            n1,
            client: lab.client()?,
            vips: [vip.v4.into(), vip.v6.context("web has no IPv6 VIP")?.into()],
        })
    }
}

/// Asks by TCP and by UDP. Fails unless both tasks answer, no request is lost, and the tasks see the sender's address.
pub(crate) fn both_tasks_answer(host: &Host, netns: Option<&str>, to: &str) -> Result<()> {
    let limit = ANSWER_LIMIT.as_millis();
    for protocol in PROTOCOLS {
        // With a rate, lost requests wait for their limit together.
        let words = format!("--to {to} -n {FLOWS} --rate 200 --timeout-ms {limit} {protocol}");
        let seen = address_kept(host, netns, &words)?;
        ensure!(
            seen.answered.len() == 2,
            "{}: tally {words}: expected answers of two tasks: {seen}",
            host.name()
        );
    }
    Ok(())
}
