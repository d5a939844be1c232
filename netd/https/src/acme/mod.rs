//! Orders certificates with instant-acme (RFC 8555).
//!
//! For each attempt, the cluster's leader calls [`Client::sign_in`], [`Client::open`] and [`Client::finish`].
//! It stores the open order before the last step, so that a successor can finish the same order. The proxy
//! answers the CA's HTTP-01 challenge by itself, from the thumbprint of the [`AccountKey`].

mod connection;

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, Key, NewOrder, Order, OrderStatus,
    Problem, RetryPolicy,
};
use model::{ApiError, error::chain, hint};
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::{Authority, Certificate, OpenOrder, OrderFailure};
use connection::Connector;

const POLL_POLICY: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(Duration::from_secs(120));
/// The CA's error messages are cut to this length.
const MAX_MESSAGE_CHARS: usize = 500;
/// This HTTP status and higher ones, such as 5xx, count as temporary failures.
const TOO_MANY_REQUESTS: u16 = 429;

/// The cluster's key for its account at any CA.
#[derive(Clone)]
pub struct AccountKey {
    pkcs8: Vec<u8>,
    /// The JWK thumbprint of the public key (RFC 7638). It is not secret.
    pub(crate) thumbprint: String,
}

impl AccountKey {
    /// The name under which the managers store the key among their secrets.
    pub const SECRET: &str = "https.account";

    /// Generates a key, and returns it as PKCS #8.
    pub fn generate() -> Result<Vec<u8>, ApiError> {
        let (_, pkcs8) = Key::generate_pkcs8().map_err(|e| ApiError::internal("making a key", e))?;
        Ok(pkcs8.secret_pkcs8_der().to_vec())
    }

    /// Parses a stored key, or returns `None` if it is not a P-256 key.
    ///
    /// This computes the thumbprint too. instant-acme offers it only after a call to the CA, and the proxy needs
    /// it before.
    pub(crate) fn from_pkcs8(pkcs8: &[u8]) -> Option<AccountKey> {
        let pair = EcdsaKeyPair::from_pkcs8(
            &ECDSA_P256_SHA256_FIXED_SIGNING,
            pkcs8,
            &ring::rand::SystemRandom::new(),
        )
        .ok()?;

        // An uncompressed point: one tag byte, then both coordinates.
        let (x, y) = pair.public_key().as_ref().get(1..)?.split_at_checked(32)?;
        let [x, y] = [x, y].map(|half| BASE64_URL_SAFE_NO_PAD.encode(half));
        let jwk = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
        let thumbprint = BASE64_URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, jwk.as_bytes()));
        Some(AccountKey {
            pkcs8: pkcs8.to_vec(),
            thumbprint,
        })
    }
}

/// A session with the CA, for one attempt to get a certificate.
pub struct Client {
    account: Account,
    connector: Connector,
}

impl Client {
    /// Creates the account, or finds it by its key.
    pub async fn sign_in(authority: &Authority, key: &AccountKey) -> Result<Client, OrderFailure> {
        /// A CA may refuse two concurrent creations.
        static SIGN_IN_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _guard = SIGN_IN_LOCK.lock().await;

        let connector = Connector::new(authority).map_err(|why| OrderFailure {
            why,
            is_final: false,
            pause: 0,
        })?;

        let account = async {
            let pkcs8 = PrivatePkcs8KeyDer::from(key.pkcs8.clone());
            let key = (Key::from_pkcs8_der(pkcs8.clone_key())?, pkcs8.into());
            let builder = Account::builder_with_http(Box::new(connector.clone()));
            let (account, _) = builder.create_from_key(key, authority.directory.clone()).await?;
            account
                .update_contacts(&[&format!("mailto:{}", authority.email)])
                .await?;
            Ok(account)
        };
        let account = account.await.map_err(|e| to_order_failure(&connector, &e))?;
        Ok(Client { account, connector })
    }

    /// Creates an order for `name`, and the key of its future certificate.
    ///
    /// Store the result before calling [`Client::finish`]. Until that call, the CA issues nothing.
    pub async fn open(&self, name: &str) -> Result<OpenOrder, OrderFailure> {
        let open = async {
            let key = rcgen::KeyPair::generate().map_err(rcgen_error)?.serialize_pem();
            let order = self
                .account
                .new_order(&NewOrder::new(&[Identifier::Dns(name.to_owned())]))
                .await?;
            Ok(OpenOrder {
                url: order.url().to_owned(),
                key,
            })
        };
        open.await.map_err(|e| to_order_failure(&self.connector, &e))
    }

    /// Completes an order and returns its certificate. Resumes from whichever state the order has at the CA.
    pub async fn finish(&self, name: &str, open: &OpenOrder) -> Result<Certificate, OrderFailure> {
        let chain = self
            .fetch_chain(name, open)
            .await
            .map_err(|e| to_order_failure(&self.connector, &e))?;
        Certificate::parse(format!("{chain}\n{}", open.key).as_bytes(), name).map_err(|why| OrderFailure {
            why: format!("the CA's answer {why}"),
            is_final: true,
            pause: 0,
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
                order
                    .finalize_csr(&create_csr(name, &open.key).map_err(rcgen_error)?)
                    .await?
            }
            _ => {}
        }
        order.poll_certificate(&POLL_POLICY).await
    }
}

fn rcgen_error(e: rcgen::Error) -> Error {
    Error::Other(Box::new(e))
}

fn create_csr(name: &str, key: &str) -> Result<Vec<u8>, rcgen::Error> {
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

/// Words an error for the user, and decides whether the order can be resumed.
fn to_order_failure(connector: &Connector, error: &Error) -> OrderFailure {
    let (why, advice) = match error {
        Error::Api(problem) => {
            let kind = problem
                .r#type
                .as_deref()
                .and_then(|urn| urn.rsplit(':').next())
                .unwrap_or_default();
            (
                format!("the CA says: {}", problem.detail.as_deref().unwrap_or(kind)),
                advice_for_problem(kind),
            )
        }
        Error::Json(e) => (
            format!("the CA's answer is not ACME: {e}"),
            "check the setting acme-directory",
        ),
        other => (
            chain(other),
            "the leader must reach acme-directory, and trust it by acme-ca",
        ),
    };

    // The CA quotes whatever a stranger's server has answered, so sanitize the text.
    let why: String = why
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(MAX_MESSAGE_CHARS)
        .collect();
    OrderFailure {
        why: hint::inline(&why.replace(';', ","), advice),
        is_final: matches!(error, Error::Api(problem) if problem.status.is_none_or(|status| status < TOO_MANY_REQUESTS)),
        pause: connector.retry_after_secs(),
    }
}

/// Returns a hint for one of the error types of RFC 8555 6.7, or an empty string.
fn advice_for_problem(kind: &str) -> &'static str {
    match kind {
        "dns" => "give the name an A or AAAA record with an address of the cluster",
        "connection" => "each A and AAAA record of the name must lead to the cluster, with port 80 open",
        "unauthorized" | "incorrectResponse" => "another server answers for the name; check its A and AAAA records",
        "caa" => "let the domain's CAA record allow this CA",
        "rejectedIdentifier" => "use a public name, or a certificate of your own",
        "invalidContact" | "unsupportedContact" => "netctl cluster update acme-email=ADDRESS",
        _ => "",
    }
}
