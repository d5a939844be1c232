//! The checks that hold at every moment: of writes, addresses and completed tasks.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::net::IpAddr;

use anyhow::Result;
use model::api::{FileView, ServiceView};
use serde_json::{Value, json};

use super::judges::{Holders, not_run_again, one_holder, same};
use super::processes::running_tasks;
use super::storm::{Storm, TICK, get};
use super::workload::shared_folder;

/// Older configs are removed, so that the state does not grow with the storm's length.
const CONFIGS: usize = 30;

/// The configs whose creation was acknowledged, and whose removal was not.
#[derive(Default)]
pub(super) struct Writes(VecDeque<String>);

impl Writes {
    pub(super) fn make(&mut self, storm: &Storm, seconds: u64) -> Result<()> {
        for number in (0u64..).take_while(|_| storm.second() < seconds) {
            let name = format!("write-{number}");
            storm.write("PUT", &format!("/v1/configs/{name}"), &json!({"data": "eA=="}))?;
            storm.count("change: configs", 1);
            self.0.push_back(name);
            self.check(storm)?;
            if self.0.len() > CONFIGS
                && let Some(oldest) = self.0.pop_front()
            {
                storm.write("DELETE", &format!("/v1/configs/{oldest}"), &Value::Null)?;
                storm.count("change: configs", 1);
            }
            storm.pause(TICK)?;
        }
        Ok(())
    }

    pub(super) fn check(&self, storm: &Storm) -> Result<()> {
        let configs: Vec<FileView> = storm.read("/v1/configs")?;
        storm.count("check: no acknowledged write is lost", 1);
        same(
            "acknowledged configs",
            &self.0,
            configs.iter().map(|config| &config.name),
        )
    }
}

#[derive(Default)]
pub(super) struct Monitor {
    holders: Holders,
    /// The starts of each job, by the time that it was first seen complete.
    completed: BTreeMap<String, String>,
}

impl Monitor {
    pub(super) fn sample(&mut self, storm: &Storm) -> Result<()> {
        // Tasks are checked without a quorum too.
        let services: Vec<ServiceView> = get(storm.manager(), "/v1/services").unwrap_or_default();
        self.check_addresses(storm, &services)?;
        self.check_jobs(storm, &services)
    }

    fn check_addresses(&mut self, storm: &Storm, services: &[ServiceView]) -> Result<()> {
        let mut holders = Holders::new();
        for service in services {
            holders.extend(vips(service).map(|vip| (vip, format!("the service {}", service.name))));
        }
        for task in storm.lab.nodes().iter().flat_map(running_tasks) {
            let holder = format!("{} on {} in {}", task.id, task.node, task.netns.display());
            holders.extend(task.addresses.iter().map(|address| (*address, holder.clone())));
        }
        storm.count("check: an address has one holder", holders.len() as u64);
        one_holder(&self.holders, &holders)?;
        self.holders = holders;
        Ok(())
    }

    fn check_jobs(&mut self, storm: &Storm, services: &[ServiceView]) -> Result<()> {
        let starts = |job: &str| fs::read_to_string(shared_folder(storm.lab).join(job)).unwrap_or_default();
        for job in services.iter().filter(|service| service.complete > 0) {
            self.completed.entry(job.name.to_string()).or_insert_with_key(|name| {
                storm.say(&format!("{name} is complete"));
                starts(name)
            });
        }
        storm.count("check: a completed task has not run again", self.completed.len() as u64);
        self.completed
            .iter()
            .try_for_each(|(job, then)| not_run_again(job, then, &starts(job)))
    }
}

pub(super) fn vips(service: &ServiceView) -> impl Iterator<Item = IpAddr> {
    let all = service.service.vips.values();
    all.flat_map(|vip| [Some(vip.v4.into()), vip.v6.map(IpAddr::V6)])
        .flatten()
}
