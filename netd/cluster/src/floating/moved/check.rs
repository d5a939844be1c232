//! Validates `--moved-by` before it enters the log.
//!
//! `state::moved_addresses` has the rules for services, which must also hold after each later change of a service.

use std::{net::IpAddr, ops::RangeInclusive};

use model::{
    ApiError, Code, Intent,
    floating::{AddressMover, AddressSpec},
    units::show_time,
};

use super::run::eligible_managers;
use crate::{floating::Eligibility, state::moved_addresses};

const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 5_000..=3_600_000;

pub(in crate::floating) fn check_mover(
    intent: &Intent,
    address: IpAddr,
    spec: &AddressSpec,
    mover: &AddressMover,
) -> Result<(), ApiError> {
    let cluster = &intent.fields.cluster;
    if cluster.addresses.contains_key(&address) && !cluster.address_movers.contains_key(&address) {
        let message = format!("{address} exists already, and the nodes elect its holder on the link");
        let error = ApiError::new(Code::Conflict, message, format!("netctl address rm {address}"));
        return Err(error.because("exists").about("address", address));
    }
    if !TIMEOUT_RANGE_MS.contains(&mover.timeout_ms) {
        let message = format!(
            "a run of the job may take 5s to 1h, not {}",
            show_time(mover.timeout_ms)
        );
        return Err(ApiError::new(Code::Invalid, message, "--job-timeout 1m"));
    }

    check_job(intent, address, mover)?;
    if mover.translated {
        for (name, service) in &intent.services {
            moved_addresses::check_use_of_translated(address, name, &service.spec)?;
        }
    }

    let eligibility = Eligibility::new(intent, spec);
    if !intent.nodes.keys().any(|node| eligibility.may_take(*node)) {
        let message = format!("no node may hold {address}: each is paused, drained or outside the constraints");
        return Err(ApiError::new(Code::Invalid, message, "netctl node ls -o wide"));
    }
    Ok(())
}

fn check_job(intent: &Intent, address: IpAddr, mover: &AddressMover) -> Result<(), ApiError> {
    let job = &mover.job;
    let Some(service) = intent.services.get(job) else {
        return Err(ApiError::new(
            Code::Invalid,
            format!("there is no job {job} that could move {address}"),
            format!("netctl service create {job} --mode replicated-job --replicas 0 -- COMMAND"),
        ));
    };
    moved_addresses::check_job(address, job, &service.spec)?;

    if eligible_managers(intent, &service.spec).is_empty() {
        let message = format!("no manager may run the job {job}: each is paused, drained or outside its constraints");
        return Err(ApiError::new(Code::Invalid, message, "netctl node ls -o wide"));
    }
    Ok(())
}
