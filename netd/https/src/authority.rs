//! The cluster's `acme-` settings, with the content of the secrets that they name.
//!
//! The API calls [`check_settings`] before it stores a change. The leader orders with an [`Authority`].

use model::{
    ApiError, Code,
    fields::ClusterFields,
    https::{DEFAULT_DIRECTORY, DEFAULT_DNS_IMAGE},
    spec::AcmeChallenge,
};

use crate::{
    ExternalAccount, Secrets,
    env_file::{self, Variables},
};

/// The settings that choose the CA, the account there, and the way to answer DNS challenges.
#[derive(Clone, Default)]
pub struct Authority {
    /// The URL of the CA's ACME directory.
    pub directory: String,
    pub email: String,
    /// The roots to trust for the connection to the CA, in PEM. `None` means the host's roots.
    pub roots: Option<String>,
    /// The thumbprint of the account's key.
    pub thumbprint: String,
    pub(crate) eab_secret: Option<UserSecret>,
    /// `None` until the user has set `acme-dns-provider`.
    pub(crate) dns: Option<DnsProvider>,
}

/// How lego creates the records for DNS challenges.
#[derive(Clone, Default)]
pub(crate) struct DnsProvider {
    /// lego's name for the provider, such as `cloudflare`.
    pub(crate) code: String,
    pub(crate) image: String,
    /// The resolvers through which lego finds the zone and waits for its record. Empty means the host's.
    pub(crate) resolvers: Vec<String>,
    /// How long lego waits for its record. With `None`, it asks the zone's name servers until all have the record.
    pub(crate) wait_ms: Option<u64>,
    /// A provider may need none, if it takes the credentials of the host's role in a cloud.
    pub(crate) secret: Option<UserSecret>,
}

/// A secret that a setting names.
#[derive(Clone)]
pub(crate) struct UserSecret {
    pub(crate) name: String,
    /// `None` if the secret does not exist. The API prevents that, but a removal can race with its check.
    pub(crate) content: Option<Vec<u8>>,
}

impl Authority {
    /// Reads the cluster's settings. Returns `None` until the user accepts the CA's terms by setting `acme-email`.
    pub fn of(fields: &ClusterFields, secrets: &dyn Secrets, thumbprint: &str) -> Option<Authority> {
        let dns = fields.acme_dns_provider.clone().map(|code| DnsProvider {
            code,
            image: fields.acme_dns_image.as_deref().unwrap_or(DEFAULT_DNS_IMAGE).to_owned(),
            resolvers: fields.acme_dns_resolvers.clone(),
            wait_ms: fields.acme_dns_wait_ms,
            secret: UserSecret::read(secrets, fields.acme_dns_secret.as_deref()),
        });

        Some(Authority {
            email: fields.acme_email.clone()?,
            directory: fields.acme_directory.as_deref().unwrap_or(DEFAULT_DIRECTORY).to_owned(),
            roots: fields.acme_ca.clone(),
            thumbprint: thumbprint.to_owned(),
            eab_secret: UserSecret::read(secrets, fields.acme_eab_secret.as_deref()),
            dns,
        })
    }

    /// Identifies the account at the CA.
    pub(crate) fn account(&self) -> String {
        format!("{} {}", self.directory, self.thumbprint)
    }

    /// Returns the credentials with which a new account is bound to the user's account at the CA, if there are any.
    pub(crate) fn external_account(&self) -> Result<Option<ExternalAccount>, ApiError> {
        self.eab_secret.as_ref().map(UserSecret::external_account).transpose()
    }

    /// Returns a checksum of all settings that an order with this `challenge` depends on.
    ///
    /// Order records store it. A setting that is absent must add nothing to it, so that an upgrade
    /// discards no open order and ends no backoff.
    pub(crate) fn checksum(&self, challenge: AcmeChallenge) -> [u8; 8] {
        let roots = self.roots.as_deref().unwrap_or_default();
        let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
        digest.update([&self.account(), &self.email, roots].join("\n").as_bytes());

        let dns = self.dns.as_ref().filter(|_| challenge == AcmeChallenge::Dns);
        if let Some(dns) = dns {
            digest.update(format!("\n{} {} {}\n", dns.code, dns.image, dns.resolvers.join(",")).as_bytes());
            if let Some(wait_ms) = dns.wait_ms {
                digest.update(&wait_ms.to_be_bytes());
            }
        }
        for secret in self.eab_secret.iter().chain(dns.and_then(|dns| dns.secret.as_ref())) {
            digest.update(secret.name.as_bytes());
            digest.update(secret.content.as_deref().unwrap_or_default());
        }
        digest.finish().as_ref().first_chunk().copied().unwrap_or_default()
    }
}

impl DnsProvider {
    /// Returns lego's environment.
    pub(crate) fn variables(&self) -> Result<Variables, ApiError> {
        self.secret
            .as_ref()
            .map_or_else(|| Ok(Variables::new()), UserSecret::dns_variables)
    }
}

impl UserSecret {
    fn read(secrets: &dyn Secrets, name: Option<&str>) -> Option<UserSecret> {
        let name = name?;
        Some(UserSecret {
            name: name.to_owned(),
            content: secrets.of_users(name).map(<[u8]>::to_vec),
        })
    }

    fn dns_variables(&self) -> Result<Variables, ApiError> {
        let hint = "give the secret lego's variables, one on each line, such as CLOUDFLARE_DNS_API_TOKEN=TOKEN";
        self.parse("acme-dns-secret", hint, env_file::parse)
    }

    fn external_account(&self) -> Result<ExternalAccount, ApiError> {
        let hint = "give the secret two lines, EAB_KID=ID and EAB_HMAC_KEY=KEY, with the values from your CA";
        self.parse("acme-eab-secret", hint, ExternalAccount::parse)
    }

    /// Applies `parser` to the content, and words a failure as one of the `setting` that names this secret.
    fn parse<T, E: std::fmt::Display>(
        &self,
        setting: &str,
        hint: &str,
        parser: impl FnOnce(&[u8]) -> Result<T, E>,
    ) -> Result<T, ApiError> {
        let Some(content) = &self.content else {
            // The user may have typed a token in place of the secret's name, so the message does not repeat it.
            let message = format!("{setting} names a secret that does not exist");
            return Err(ApiError::new(Code::Invalid, message, "netctl secret create NAME FILE"));
        };
        parser(content).map_err(|why| {
            let message = format!("{setting}: the secret {} {why}", self.name);
            ApiError::new(Code::Invalid, message, hint)
        })
    }
}

/// Checks that each secret that `wanted` newly names exists, and has the content that its setting needs.
pub fn check_settings(before: &ClusterFields, wanted: &ClusterFields, secrets: &dyn Secrets) -> Result<(), ApiError> {
    if wanted.acme_dns_secret != before.acme_dns_secret
        && let Some(secret) = UserSecret::read(secrets, wanted.acme_dns_secret.as_deref())
    {
        secret.dns_variables()?;
    }
    if wanted.acme_eab_secret != before.acme_eab_secret
        && let Some(secret) = UserSecret::read(secrets, wanted.acme_eab_secret.as_deref())
    {
        secret.external_account()?;
    }
    Ok(())
}
