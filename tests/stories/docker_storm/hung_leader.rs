//! The leader's runtime hangs while its Raft threads run. No other fault overlaps, so the takeover has a time limit.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use lab::Host;
use serde_json::json;
use tests::{
    hangs::{change_is_accepted_in_time, exits_as_hung, freeze_all_but_raft},
    managers,
};

use super::calm;
use super::schedule::MANAGERS;
use super::storm::Storm;
use super::workload::Workload;

pub(super) fn check_takeover(storm: &Storm, victim: &Host, workload: &Workload) -> Result<()> {
    let mut all_managers = storm.lab.nodes()[..MANAGERS].iter();
    let follower = all_managers
        .find(|host| host.name() != victim.name())
        .context("no other manager")?;
    storm.retry("the victim to lead", || {
        storm.write("POST", "/v1/cluster/transfer", &json!({"to": victim.name()}))?;
        let leader = managers::leader(storm.lab, follower)?;
        ensure!(leader.name() == victim.name(), "{} leads", leader.name());
        Ok(())
    })?;

    storm.say(&format!("the leader {} hangs", victim.name()));
    let _freezer = freeze_all_but_raft(victim)?;
    let took = change_is_accepted_in_time(follower, Instant::now())?;
    storm.say(&format!("{} accepted a change after {took:.1?}", follower.name()));

    exits_as_hung(victim, "no progress")?;
    victim.start_netd()?;
    storm.count("check: a hung leader is replaced within 15 s, and exits", 1);
    calm::settle(storm, workload)
}
