//! Steps that these stories share. Their network is `app`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually, until};
use model::api::{AddressUsage, NetworkView};
use tests::{all_answered, tasks_of};

pub(super) const LIMIT: Duration = Duration::from_secs(90);

pub(super) fn serve(host: &Host, name: &str, flags: &str) -> Result<()> {
    let tool = host.tool();
    let line = format!("service create {name} --network app --detach {flags} -- {tool} serve --port 80");
    host.netctl(&line)?.ok().map(drop)
}

pub(super) fn refused(host: &Host, line: &str, words: &str) -> Result<()> {
    let said = host.netctl(line)?;
    ensure!(!said.success() && said.all().contains(words), "{line}: {}", said.all());
    Ok(())
}

pub(super) fn usage(host: &Host) -> Result<AddressUsage> {
    let view: NetworkView = host.netctl("network inspect app -o json")?.json()?;
    view.addresses.context("the network tells no usage")
}

/// Waits until only backends whose `HOST/TASK` contains `by` answer at these addresses, over TCP and UDP.
pub(super) fn answers(host: &Host, netns: &str, addresses: &[&str], by: &str) -> Result<()> {
    for address in addresses {
        for protocol in ["", "--udp"] {
            let words = format!("--to {address}:80 -n 2 --timeout-ms 1000 {protocol}");
            eventually(&format!("{by} to answer {words}"), LIMIT, || {
                let seen = all_answered(host, Some(netns), &words)?;
                ensure!(seen.answered.keys().all(|backend| backend.contains(by)), "{seen}");
                Ok(true)
            })?;
        }
    }
    Ok(())
}

/// Waits until `count` tasks have an address. Returns the IPv4 ones.
pub(super) fn addressed(host: &Host, service: &str, count: usize) -> Result<Vec<String>> {
    let found = until(&format!("{count} addresses of {service}"), LIMIT, || {
        let tasks = tasks_of(host, service)?;
        let all = tasks
            .iter()
            .filter(|task| task.desired)
            .flat_map(|task| task.addresses.clone());
        let all: Vec<String> = all.filter(|address| !address.contains(':')).collect();
        ensure!(all.len() == count, "{tasks:#?}");
        Ok(Some(all))
    });
    Ok(found?.0)
}
