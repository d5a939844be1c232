//! Orders certificates with instant-acme (RFC 8555).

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

const POLLS: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(Duration::from_secs(120));

/// The cluster's key for its account at any CA.
#[derive(Clone)]
pub struct AccountKey {
    pkcs8: Vec<u8>,
    /// RFC 7638. It is public.
    pub(crate) thumbprint: String,
}

impl AccountKey {
    /// The secret of the managers that holds it.
    pub const SECRET: &str = "https.account";

    /// Returns PKCS #8.
    pub fn generate() -> Result<Vec<u8>, ApiError> {
        let (_, pkcs8) = Key::generate_pkcs8().map_err(|e| ApiError::internal("making a key", e))?;
        Ok(pkcs8.secret_pkcs8_der().to_vec())
    }

    /// The library tells the thumbprint only after a call to the CA, and the proxy needs it before.
    pub(crate) fn from_pkcs8(pkcs8: &[u8]) -> Option<AccountKey> {
        let pair = EcdsaKeyPair::from_pkcs8(
            &ECDSA_P256_SHA256_FIXED_SIGNING,
            pkcs8,
            &ring::rand::SystemRandom::new(),
        )
        .ok()?;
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

/// One attempt's talk with the CA.
pub struct Client {
    account: Account,
    connector: Connector,
}

impl Client {
    /// Creates the account, or finds it by its key.
    pub async fn sign_in(authority: &Authority, key: &AccountKey) -> Result<Client, OrderFailure> {
        /// A CA may refuse two concurrent creations.
        static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _turn = TURN.lock().await;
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
        let account = account.await.map_err(|e| failure(&connector, &e))?;
        Ok(Client { account, connector })
    }

    /// Store the result before [`Client::finish`]. Until then the CA issues nothing.
    pub async fn open(&self, name: &str) -> Result<OpenOrder, OrderFailure> {
        let open = async {
            let key = rcgen::KeyPair::generate().map_err(other)?.serialize_pem();
            let order = self
                .account
                .new_order(&NewOrder::new(&[Identifier::Dns(name.to_owned())]))
                .await?;
            Ok(OpenOrder {
                url: order.url().to_owned(),
                key,
            })
        };
        open.await.map_err(|e| failure(&self.connector, &e))
    }

    /// Goes on from whichever state the order has at the CA.
    pub async fn finish(&self, name: &str, open: &OpenOrder) -> Result<Certificate, OrderFailure> {
        let chain = self.chain(name, open).await.map_err(|e| failure(&self.connector, &e))?;
        Certificate::parse(format!("{chain}\n{}", open.key).as_bytes(), name).map_err(|why| OrderFailure {
            why: format!("the CA's answer {why}"),
            is_final: true,
            pause: 0,
        })
    }

    async fn chain(&self, name: &str, open: &OpenOrder) -> Result<String, Error> {
        let mut order = self.account.order(open.url.clone()).await?;
        if order.state().status == OrderStatus::Pending {
            accept_challenges(&mut order).await?;
            order.poll_ready(&POLLS).await?;
        }
        match order.state().status {
            OrderStatus::Invalid => return Err(Error::Api(refusal(&mut order).await?)),
            OrderStatus::Ready => order.finalize_csr(&request(name, &open.key).map_err(other)?).await?,
            _ => {}
        }
        order.poll_certificate(&POLLS).await
    }
}

fn other(e: rcgen::Error) -> Error {
    Error::Other(Box::new(e))
}

fn request(name: &str, key: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = rcgen::CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params
        .serialize_request(&rcgen::KeyPair::from_pem(key)?)?
        .der()
        .to_vec())
}

async fn accept_challenges(order: &mut Order) -> Result<(), Error> {
    let mut all = order.authorizations();
    while let Some(mut authorization) = all.next().await.transpose()? {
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

/// Let's Encrypt gives the reason for an invalid order only in its challenge.
async fn refusal(order: &mut Order) -> Result<Problem, Error> {
    let mut found = order.state().error.clone();
    let mut all = order.authorizations();
    while let Some(mut authorization) = all.next().await.transpose()? {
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

fn failure(connector: &Connector, error: &Error) -> OrderFailure {
    let (why, advice) = match error {
        Error::Api(problem) => {
            let kind = problem
                .r#type
                .as_deref()
                .and_then(|urn| urn.rsplit(':').next())
                .unwrap_or_default();
            (
                format!("the CA says: {}", problem.detail.as_deref().unwrap_or(kind)),
                advice(kind),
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
    // The CA quotes whatever a stranger's server has answered.
    let why: String = why
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(500)
        .collect();
    OrderFailure {
        why: hint::inline(&why.replace(';', ","), advice),
        is_final: matches!(error, Error::Api(problem) if problem.status.is_none_or(|status| status < 429)),
        pause: connector.demanded_pause(),
    }
}

/// For the types of RFC 8555 6.7.
fn advice(kind: &str) -> &'static str {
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
