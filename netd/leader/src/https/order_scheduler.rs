//! Starts the orders and the checks for renewal information that are due, and removes what they leave behind.
//!
//! The HTTPS controller owns one [`OrderScheduler`], and calls it in each of its rounds. [`super::orders`] does the work
//! for one name.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{ApiError, spec::AcmeChallenge};
use netd_https::{CertificateWork, OrderRecord, Routes, lego};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use netd_util::clock::unix_secs;
use tokio::{task::JoinSet, time::sleep};

use super::{Stored, orders::Orderer};
use crate::{job, log_writes::write_secret};

/// The pause before work is repeated whose result the log has not taken.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns for how many names at a time the leader does this kind of work.
fn concurrency(work: CertificateWork) -> usize {
    match work {
        CertificateWork::Order(AcmeChallenge::Http) => 4,
        // A name and its wildcard share one TXT record, and some providers can only replace a whole zone.
        CertificateWork::Order(_) => 1,
        CertificateWork::AskForRenewalInfo => 1,
    }
}

#[derive(Default)]
pub(super) struct OrderScheduler {
    /// Names that have an order record but no route, sorted by the Unix time at which the record may be removed.
    unrouted: BTreeSet<(u64, String)>,
    /// Each task returns its name.
    tasks: JoinSet<String>,
    work_by_name: BTreeMap<String, CertificateWork>,
    has_leftovers: bool,
}

impl OrderScheduler {
    /// Takes note of a change of the log.
    pub(super) fn read_log(&mut self, stored: &Stored, routes: &Routes) {
        self.unrouted = stored
            .records()
            .filter(|(name, _)| !routes.by_name.contains_key(*name))
            .map(|(name, record)| (record.obsolete_at(name), name.to_owned()))
            .collect();
    }

    /// Starts the work that is due. `answers_challenge` says whether the proxy is ready for a name's HTTP challenge.
    pub(super) fn start_due(
        &mut self,
        member: &Arc<ClusterMember>,
        manager: &Arc<Manager>,
        routes: &Routes,
        answers_challenge: impl Fn(&str) -> bool,
    ) {
        let (Some(authority), Some(key)) = (&routes.authority, &routes.account) else {
            return;
        };
        for (name, work) in routes.due_work(unix_secs()) {
            let running = self.work_by_name.values().filter(|other| **other == work).count();
            if running >= concurrency(work) || self.work_by_name.contains_key(name) {
                continue;
            }
            if work == CertificateWork::Order(AcmeChallenge::Http) && !answers_challenge(name) {
                continue;
            }

            tracing::debug!("{name} is due for {work:?}");
            self.work_by_name.insert(name.to_owned(), work);
            let orderer = Orderer {
                member: member.clone(),
                manager: manager.clone(),
                name: name.to_owned(),
                authority: authority.clone(),
                key: key.clone(),
            };
            self.tasks.spawn(run(orderer, work));
        }
    }

    /// Removes the jobs that no order needs, and one obsolete record. Call it after [`OrderScheduler::start_due`], which
    /// adopts the job of an earlier leader.
    pub(super) async fn clean_up(&mut self, manager: &Manager) {
        let result = self.remove_leftovers(manager).await;
        if let Err(error) = &result {
            tracing::debug!("the next round cleans up again: {}", error.message);
        }
        self.has_leftovers = result.is_err();
    }

    async fn remove_leftovers(&self, manager: &Manager) -> Result<(), ApiError> {
        let dns_order = CertificateWork::Order(AcmeChallenge::Dns);
        if !self.work_by_name.values().any(|work| *work == dns_order) {
            for name in job::names(manager, lego::JOB_PREFIX) {
                job::remove(manager, &name).await?;
            }
        }

        if let Some((obsolete_at, name)) = self.unrouted.first()
            && *obsolete_at <= unix_secs()
        {
            write_secret(manager, format!("{}{name}", OrderRecord::SECRET_PREFIX), None).await?;
        }
        Ok(())
    }

    /// Whether the last clean-up has failed, so that another round is needed even without routes.
    pub(super) fn has_leftovers(&self) -> bool {
        self.has_leftovers
    }

    /// Waits until the work for some name ends, or for ever if there is none. It is safe to cancel.
    pub(super) async fn wait_for_end(&mut self) {
        match self.tasks.join_next().await {
            Some(Ok(name)) => drop(self.work_by_name.remove(&name)),
            Some(Err(_)) => {}
            None => std::future::pending().await,
        }
    }
}

/// Does `work`, and returns its name once further work for that name may start.
async fn run(orderer: Orderer, work: CertificateWork) -> String {
    let result = match work {
        CertificateWork::Order(challenge) => Box::pin(orderer.attempt_order(challenge)).await,
        CertificateWork::AskForRenewalInfo => Box::pin(orderer.ask_for_renewal_info()).await,
    };
    if let Err(error) = result {
        tracing::warn!(
            "the log does not take the order for {}: {}",
            orderer.name,
            error.message
        );
        sleep(RETRY_DELAY).await;
    }
    orderer.name
}
