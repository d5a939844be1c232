//! Orders one certificate from the ACME CA, or asks the CA when to renew it.
//!
//! Each public name has an [`OrderRecord`] among the managers' secrets in the Raft log. Each step of an order is
//! written there before the next begins, so a new leader finishes the same order.

use std::{sync::Arc, time::Duration};

use model::{ApiError, Name, spec::AcmeChallenge};
use netd_https::{
    Authority, Certificate, OrderFailure, OrderRecord, RenewalInfo,
    acme::{self, AccountKey, Client},
    lego::{self, DnsOrder},
};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use netd_util::clock::unix_secs;

use crate::{
    job::{self, Deadlines, JobError},
    log_writes::write_secret,
};

/// lego waits until all name servers of the zone have its record, which takes some providers a quarter of an hour.
const LEGO_DEADLINES: Deadlines = Deadlines {
    start: Duration::from_secs(5 * 60),
    end: Duration::from_secs(30 * 60),
};
const LEGO_START_ADVICE: &str = "a manager must be active, have Docker, and get the image that acme-dns-image names";

/// Applies `change` to the record of `name`, writes the result to the log if it differs, and returns it.
pub async fn update_record(
    manager: &Manager,
    name: &str,
    change: impl FnOnce(&mut OrderRecord),
) -> Result<OrderRecord, ApiError> {
    // The controller and the API both change records, and neither may overwrite the other.
    static UPDATE_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = UPDATE_LOCK.lock().await;

    let before = read_record(manager, name);
    let mut record = before.clone();
    change(&mut record);
    if record != before {
        write_secret(manager, record_key(name), Some(record.encode())).await?;
    }
    Ok(record)
}

fn read_record(manager: &Manager, name: &str) -> OrderRecord {
    let key = record_key(name);
    let record = manager.store.with(|state| state.secret(&key).map(OrderRecord::decode));
    record.unwrap_or_default()
}

fn record_key(name: &str) -> String {
    format!("{}{name}", OrderRecord::SECRET_PREFIX)
}

enum OrderError {
    /// The attempt has failed, at the CA or in lego's job.
    Attempt(OrderFailure),
    /// The Raft log could not be written.
    Log(ApiError),
}

impl From<OrderFailure> for OrderError {
    fn from(failure: OrderFailure) -> OrderError {
        OrderError::Attempt(failure)
    }
}

/// Deals with the CA about the certificate of one name.
pub(super) struct Orderer {
    pub(super) member: Arc<ClusterMember>,
    pub(super) manager: Arc<Manager>,
    pub(super) name: String,
    pub(super) authority: Authority,
    pub(super) key: AccountKey,
}

impl Orderer {
    /// Makes one attempt to get a certificate, and stores the outcome in the name's record.
    ///
    /// A failure at the CA is such an outcome. This function fails only if the log cannot be written.
    pub(super) async fn attempt_order(&self, challenge: AcmeChallenge) -> Result<(), ApiError> {
        let record = self
            .update(|record| record.begin(&self.authority, challenge, unix_secs()))
            .await?;
        let result = match challenge {
            AcmeChallenge::Http => Box::pin(self.order_by_http(record)).await,
            _ => Box::pin(self.order_by_dns(record)).await,
        };
        let result = match result {
            Ok(certificate) => Ok(certificate),
            Err(OrderError::Attempt(failure)) => Err(failure),
            Err(OrderError::Log(e)) => return Err(e),
        };

        match &result {
            Ok(_) => tracing::info!("{} has a new certificate", self.name),
            Err(failure) => tracing::warn!("the order for {} failed: {}", self.name, failure.why),
        }
        self.update(|record| record.end(&self.authority, result, unix_secs()))
            .await
            .map(drop)
    }

    /// Resumes the order in `record` or opens a new one, and completes it.
    async fn order_by_http(&self, record: OrderRecord) -> Result<Certificate, OrderError> {
        let client = Client::sign_in(&self.authority, &self.key).await?;
        let replaced = record.replaced_certificate(&self.authority, &self.name);
        let order = match record.order {
            Some(order) => order,
            None => client.open(&self.name, replaced.as_ref()).await?,
        };

        self.update(|record| record.order = Some(order.clone()))
            .await
            .map_err(OrderError::Log)?;
        Ok(client.finish(&self.name, &order).await?)
    }

    /// Adopts the job for the key in `record` or starts a new one, and waits for its certificate.
    ///
    /// The job stays, so that its output survives until the result is in the log. `OrderScheduler` removes it then.
    async fn order_by_dns(&self, record: OrderRecord) -> Result<Certificate, OrderError> {
        let key = match &record.dns_order_key {
            Some(key) => key.clone(),
            None => acme::generate_certificate_key()?,
        };
        self.update(|record| record.dns_order_key = Some(key.clone()))
            .await
            .map_err(OrderError::Log)?;

        let job_name = lego::job_name(&key);
        for earlier in job::names(&self.manager, lego::JOB_PREFIX) {
            if earlier != job_name {
                job::remove(&self.manager, &earlier).await.map_err(OrderError::Log)?;
            }
        }
        if !job::exists(&self.manager, &job_name) {
            self.start_lego(&job_name, &key, &record).await?;
        }

        let output = match job::wait(&self.member, &self.manager, &job_name, LEGO_DEADLINES).await {
            Ok(output) => output,
            Err(error) => return Err(self.explain_job_error(&job_name, error).await.into()),
        };
        for line in &output.stderr {
            tracing::debug!("lego for {}: {line}", self.name);
        }
        if !output.succeeded {
            return Err(lego::explain_failure(&output.stderr, &output.message).into());
        }
        Ok(lego::read_certificate(&output.stdout, &self.name, &key)?)
    }

    async fn explain_job_error(&self, job_name: &Name, error: JobError) -> OrderFailure {
        let account = format!("lego's job {error}");
        match error {
            JobError::NotStarted(_) => OrderFailure::new(&account, LEGO_START_ADVICE),
            JobError::Removed | JobError::OutputLost(_) => OrderFailure::new(&account, "netd keeps trying"),
            JobError::TimedOut(_) => {
                let (_, lines) = job::report(&self.member, &self.manager, job_name).await;
                lego::explain_timeout(&Vec::from_iter(lines.into_iter().map(|line| line.line)), &account)
            }
        }
    }

    async fn start_lego(&self, job_name: &Name, key: &str, record: &OrderRecord) -> Result<(), OrderFailure> {
        // The leader creates the account itself, so that lego never needs the key of an external account binding.
        let client = Client::sign_in(&self.authority, &self.key).await?;
        let replaced = record.replaced_certificate(&self.authority, &self.name);
        let order = DnsOrder {
            name: &self.name,
            key,
            authority: &self.authority,
            account_key: &self.key,
            account_url: client.account_url(),
            replaced: replaced.as_ref(),
        };

        let container = order.container(job::INPUT_PATH)?;
        job::start(&self.member, &self.manager, job_name, container, order.input()?)
            .await
            .map_err(|e| OrderFailure::new(&format!("lego's job cannot start: {}", e.message), LEGO_START_ADVICE))
    }

    /// Asks the CA when it wants the name's certificate renewed, and stores the answer.
    ///
    /// Without an answer, the earlier schedule stays. This function fails only if the log cannot be written.
    pub(super) async fn ask_for_renewal_info(&self) -> Result<(), ApiError> {
        let Some(certificate) = read_record(&self.manager, &self.name).certificate(&self.name) else {
            return Ok(());
        };

        let info = match acme::fetch_renewal_info(&self.authority, &certificate).await {
            Ok(info) => info,
            Err(failure) => {
                tracing::info!("no renewal information for {}: {}", self.name, failure.why);
                RenewalInfo {
                    retry_after: Some(failure.pause).filter(|pause| *pause > 0),
                    ..RenewalInfo::default()
                }
            }
        };
        tracing::debug!("the CA's window for renewing {} is {:?}", self.name, info.window);
        if let Some(url) = &info.explanation {
            tracing::info!("the CA explains the time for renewing {} at {url:.300}", self.name);
        }

        self.update(|record| record.follow_renewal_info(&certificate, &info, unix_secs(), rand::random()))
            .await
            .map(drop)
    }

    async fn update(&self, change: impl FnOnce(&mut OrderRecord)) -> Result<OrderRecord, ApiError> {
        update_record(&self.manager, &self.name, change).await
    }
}
