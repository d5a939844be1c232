//! Talks to the CA by ACME (RFC 8555), with instant-acme.
//!
//! For each attempt with an HTTP challenge, the cluster's leader calls [`Client::sign_in`], [`Client::open`] and
//! [`Client::finish`]. It stores the open order before the last step, so that a successor can finish the same order.
//! The proxy answers the challenge by itself, from the thumbprint of the [`AccountKey`].
//!
//! For a DNS challenge, the leader only signs in, and leaves the order to [`crate::lego`].

mod account;
mod connection;
pub(crate) mod failure;
mod renewal_info;

use std::time::Duration;

pub use account::AccountKey;
use connection::Connector;
use failure::{to_order_failure, with_retries};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error, Identifier, NewOrder,
    Order, OrderStatus, Problem, RetryPolicy,
};
pub use renewal_info::fetch_renewal_info;

use crate::{Authority, Certificate, OpenOrder, OrderFailure};

const POLL_POLICY: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(Duration::from_secs(120));

/// A session with the CA, for one attempt to get a certificate.
pub struct Client {
    account: Account,
}

impl Client {
    /// Creates the account, or finds it by its key.
    pub async fn sign_in(authority: &Authority, key: &AccountKey) -> Result<Client, OrderFailure> {
        /// A CA may refuse two concurrent creations.
        static SIGN_IN_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _guard = SIGN_IN_LOCK.lock().await;

        let connector = Connector::new(authority)?;
        let external_account = authority.external_account()?;
        let account = with_retries(|| account::sign_in(&connector, authority, key, external_account.as_ref())).await;
        match account {
            Ok(account) => Ok(Client { account }),
            Err(error) => Err(failure::to_sign_in_failure(&error, external_account.is_some())),
        }
    }

    /// Returns the URL by which the CA knows the account.
    pub fn account_url(&self) -> &str {
        self.account.id()
    }

    /// Creates an order for `name`, and the key of its future certificate.
    ///
    /// `replaced` is the certificate that the order renews. Store the result before calling [`Client::finish`].
    /// Until that call, the CA issues nothing.
    pub async fn open(&self, name: &str, replaced: Option<&Certificate>) -> Result<OpenOrder, OrderFailure> {
        let key = generate_certificate_key()?;
        let order = with_retries(|| self.create_order(name, replaced))
            .await
            .map_err(|e| to_order_failure(&e))?;
        Ok(OpenOrder {
            url: order.url().to_owned(),
            key,
        })
    }

    async fn create_order(&self, name: &str, replaced: Option<&Certificate>) -> Result<Order, Error> {
        let identifiers = [Identifier::Dns(name.to_owned())];
        let renewal_id = replaced.and_then(|certificate| certificate.renewal_id.as_ref()?.split_once('.'));

        if let Some((issuer_key, serial)) = renewal_id {
            let replacement = NewOrder::new(&identifiers).replaces(CertificateIdentifier {
                authority_key_identifier: issuer_key.into(),
                serial: serial.into(),
            });
            match self.account.new_order(&replacement).await {
                // The CA may have no renewal information, or count the certificate as replaced already.
                Err(error) if !failure::demands_pause(&error) => {}
                result => return result,
            }
        }
        self.account.new_order(&NewOrder::new(&identifiers)).await
    }

    /// Completes an order and returns its certificate. Resumes from whichever state the order has at the CA.
    pub async fn finish(&self, name: &str, open: &OpenOrder) -> Result<Certificate, OrderFailure> {
        let chain = with_retries(|| self.fetch_chain(name, open))
            .await
            .map_err(|e| to_order_failure(&e))?;
        Certificate::parse(format!("{chain}\n{}", open.key).as_bytes(), name).map_err(|why| OrderFailure {
            is_final: true,
            ..OrderFailure::new(&format!("the CA's answer {why}"), "")
        })
    }

    async fn fetch_chain(&self, name: &str, open: &OpenOrder) -> Result<String, Error> {
        let mut order = self.account.order(open.url.clone()).await?;
        if order.state().status == OrderStatus::Pending {
            accept_challenges(&mut order).await?;
            order.poll_ready(&POLL_POLICY).await?;
        }

        match order.state().status {
            OrderStatus::Invalid => return Err(Error::Api(find_rejection_reason(&mut order).await?)),
            OrderStatus::Ready => {
                let csr = create_csr(name, &open.key).map_err(|e| Error::Other(Box::new(e)))?;
                order.finalize_csr(&csr).await?;
            }
            _ => {}
        }
        order.poll_certificate(&POLL_POLICY).await
    }
}

/// Generates the private key of a future certificate, in PEM.
pub fn generate_certificate_key() -> Result<String, OrderFailure> {
    match rcgen::KeyPair::generate() {
        Ok(key) => Ok(key.serialize_pem()),
        Err(e) => Err(OrderFailure::new(&format!("the leader cannot make a key: {e}"), "")),
    }
}

/// Returns a certificate signing request for `name`, in DER.
pub(crate) fn create_csr(name: &str, key: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = rcgen::CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params
        .serialize_request(&rcgen::KeyPair::from_pem(key)?)?
        .der()
        .to_vec())
}

/// Tells the CA that it can validate each pending HTTP-01 challenge.
async fn accept_challenges(order: &mut Order) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let mut challenge = authorization
                .challenge(ChallengeType::Http01)
                .ok_or("the CA offers no challenge http-01")?;
            if challenge.status == ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }
    }
    Ok(())
}

/// Finds out why an order is invalid. Let's Encrypt gives the reason only in the order's challenge.
async fn find_rejection_reason(order: &mut Order) -> Result<Problem, Error> {
    let mut found = order.state().error.clone();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let challenges = &authorization.refresh().await?.challenges;
        found = challenges
            .iter()
            .find_map(|challenge| challenge.error.clone())
            .or(found);
    }

    Ok(found.unwrap_or(Problem {
        r#type: None,
        detail: Some("the order is invalid".into()),
        status: None,
        subproblems: Vec::new(),
    }))
}
