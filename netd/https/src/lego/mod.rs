//! Defines the job in which lego gets one certificate by a DNS challenge, and reads that job's output.
//!
//! lego is an ACME client that knows the APIs of most DNS providers. netd gives it the cluster's account, a
//! certificate signing request (CSR) and the user's variables. The certificate's key stays with the managers. The job
//! prints the chain on its standard output, and lego's messages on its standard error.
//!
//! The command line and the layout of the files are those of lego 4.
//!
//! # An order
//!
//! netd has no client for any DNS provider, and lego has no command that only creates a record. So lego places the
//! whole order:
//!
//! 1. The leader writes the attempt and a new private key into the name's record.
//! 2. It signs in to the CA, which creates the account if needed.
//! 3. It starts a job whose name is derived from the key.
//! 4. It reads the chain from the job's output, checks it against the key and the name, and writes it into the record.
//! 5. It removes the job.
//!
//! A new leader finds the key in the record and the job under that name, and goes on with the fourth step. The deadline
//! counts from an annotation of the job, so an election does not extend it. Jobs run one at a time, because
//! `example.com` and `*.example.com` use the same TXT record, and some providers can only replace a whole zone.
//!
//! # The job's input
//!
//! - lego gets the cluster's account, because an account for each job would exhaust the CA's limit on new accounts,
//!   could not name a replaced certificate, and would need an external binding each time. It never gets the binding's
//!   key.
//! - For a renewal it gets the old chain, from which `lego renew` tells the CA which certificate is replaced.
//! - It gets the user's variables in its environment. Some providers use their cloud's SDK, which does not read lego's
//!   `_FILE` variables.
//!
//! The job's log is as readable as any other, and some providers put a token into a URL that lego prints. So `awk`
//! masks the values inside the container, before Docker sees the line.

mod output;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use hyper::Uri;
use model::{ApiError, Code, Name, ServiceSpec};
use netd_util::shell::quote_for_script;
pub use output::{explain_failure, explain_timeout, read_certificate};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::{
    Authority, Certificate,
    acme::{AccountKey, create_csr},
    archive::pack_tar,
    authority::DnsProvider,
    certificate::pem_block,
    env_file::Variables,
};

/// The start of the name of each job.
pub const JOB_PREFIX: &str = "netd-lego-";
/// A tmpfs with the unpacked input, and with all that lego writes.
const RUN_DIR: &str = "/run/lego";
const NOBODY_ID: u32 = 65534;
/// lego names the account's directory after its `--email`. It sends that address nowhere, since the account exists.
const ACCOUNT_NAME: &str = "netd@netd.invalid";
/// Shorter values, such as `60` or `true`, would match all over lego's messages. They are masked only if the name of
/// their variable contains one of [`SECRET_WORDS`].
const MIN_MASKED_BYTES: usize = 6;
const SECRET_WORDS: [&str; 4] = ["KEY", "PASS", "SECRET", "TOKEN"];
/// How long the CA may take to sign. lego's default of 30 s is too short for some CAs. It polls 60 times in this span.
const ISSUANCE_TIMEOUT_SECS: u32 = 600;
/// Route 53 is global, but AWS's library insists on a region. It prefers the user's `AWS_REGION` to this variable.
const EXPORT_DEFAULT_REGION: &str = "export AWS_DEFAULT_REGION=\"${AWS_DEFAULT_REGION:-us-east-1}\"\n";

/// Returns the name of the job that gets the certificate for `key`. By it, a new leader finds its predecessor's job.
pub fn job_name(key: &str) -> Name {
    let digest = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
    let suffix = u32::from_be_bytes(digest.as_ref().first_chunk().copied().unwrap_or_default());
    format!("{JOB_PREFIX}{suffix:08x}").parse().expect("a valid name")
}

/// What lego needs to get one certificate.
pub struct DnsOrder<'a> {
    pub name: &'a str,
    /// The private key of the future certificate, in PEM. The job gets only a CSR that this key has signed.
    pub key: &'a str,
    pub authority: &'a Authority,
    pub account_key: &'a AccountKey,
    /// The URL of the account, which the leader has created before.
    pub account_url: &'a str,
    /// The certificate that the order renews.
    pub replaced: Option<&'a Certificate>,
}

impl DnsOrder<'_> {
    /// Returns the container of the job, which expects [`DnsOrder::input`] at `input_path`. It holds nothing secret.
    pub fn container(&self, input_path: &str) -> Result<ServiceSpec, ApiError> {
        let dns = self.provider()?;
        // The official image has the program at /lego. Only lego's own process gets the user's variables. A pipeline
        // hides the status of its first command, so a file records the success.
        let script = format!(
            "cd {RUN_DIR}; tar -xf {input_path}; PATH=$PATH:/; \
             (. ./env && \"$0\" \"$@\" && : >succeeded) 2>&1 | awk -f mask.awk >&2; \
             [ -e succeeded ]; cat {}",
            self.certificate_path()
        );

        let spec = json!({
            "command": self.arguments(dns),
            "env": {"HOME": RUN_DIR, "TMPDIR": RUN_DIR},
            "run": {
                "image": dns.image,
                "entrypoint": ["sh", "-ec", script, "lego"],
                "user": format!("{NOBODY_ID}:{NOBODY_ID}"),
                "read_only": true,
                "cap_drop": ["ALL"],
                "no_new_privileges": true,
                // lego then reaches the CA as the leader does, and needs no network of the cluster.
                "host_network": true,
                "mounts": [{"type": "tmpfs", "target": RUN_DIR, "mode": 0o1777}],
            },
        });
        serde_json::from_value(spec).map_err(|e| ApiError::internal("the specification of lego's job", e))
    }

    /// Returns a tar archive with the job's files. It holds the account's key and the user's variables.
    pub fn input(&self) -> Result<Vec<u8>, ApiError> {
        let variables = self.provider()?.variables()?;
        let csr = create_csr(self.name, self.key).map_err(|e| ApiError::internal("making a CSR", e))?;
        let account_dir = self.account_dir()?;
        let account = json!({
            "email": ACCOUNT_NAME,
            "registration": {"body": {"status": "valid"}, "uri": self.account_url},
        });

        let mut env = provider_environment(&self.provider()?.code, &variables);
        let mut files = vec![
            ("mask.awk".to_owned(), include_str!("mask.awk").to_owned()),
            ("masks".to_owned(), mask_lines(&variables)),
            ("request.csr".to_owned(), pem_block("CERTIFICATE REQUEST", &csr)),
            (format!("{account_dir}/account.json"), account.to_string()),
            (
                format!("{account_dir}/keys/{ACCOUNT_NAME}.key"),
                pem_block("PRIVATE KEY", &self.account_key.pkcs8),
            ),
        ];
        if let Some(roots) = &self.authority.roots {
            env.push_str("export LEGO_CA_CERTIFICATES=roots.pem\n");
            files.push(("roots.pem".to_owned(), roots.clone()));
        }
        if let Some(replaced) = self.replaced {
            files.push((self.certificate_path(), replaced.chain_pem().to_owned()));
        }
        files.push(("env".to_owned(), env));

        pack_tar(files.iter().map(|(name, text)| (name.clone(), text)).collect())
            .map_err(|e| ApiError::internal("packing the files of lego", e))
    }

    fn provider(&self) -> Result<&DnsProvider, ApiError> {
        self.authority.dns.as_ref().ok_or_else(|| missing_provider(self.name))
    }

    fn arguments(&self, dns: &DnsProvider) -> Vec<String> {
        let mut arguments = vec![
            format!("--path={RUN_DIR}"),
            format!("--server={}", self.authority.directory),
            format!("--email={ACCOUNT_NAME}"),
            // lego insists on this flag if the CA requires a binding, even for an account that is bound already.
            "--eab".to_owned(),
            "--csr=request.csr".to_owned(),
            format!("--cert.timeout={ISSUANCE_TIMEOUT_SECS}"),
            format!("--dns={}", dns.code),
        ];
        arguments.extend(dns.resolvers.iter().map(|address| format!("--dns.resolvers={address}")));
        arguments.extend(dns.wait_ms.map(|wait_ms| format!("--dns.propagation-wait={wait_ms}ms")));

        // Only `renew` tells the CA which certificate is replaced. With negative days, it renews in any case.
        let verb: &[&str] = match self.replaced {
            Some(_) => &["renew", "--days=-1", "--no-random-sleep"],
            None => &["run"],
        };
        arguments.extend(verb.iter().map(|word| (*word).to_owned()));
        arguments
    }

    /// Returns where lego reads the old certificate, and writes the new one.
    fn certificate_path(&self) -> String {
        format!("certificates/{}.crt", self.name.replace('*', "_"))
    }

    /// Returns where lego looks for its account at this CA.
    fn account_dir(&self) -> Result<String, ApiError> {
        let directory = self.authority.directory.parse::<Uri>();
        let directory = directory.map_err(|e| ApiError::internal("reading acme-directory", e))?;
        let server = directory.authority().map_or("", |server| server.as_str());
        Ok(format!("accounts/{}/{ACCOUNT_NAME}", server.replace(':', "_")))
    }
}

/// Returns the error for a name that needs a DNS challenge in a cluster without a DNS provider.
pub(crate) fn missing_provider(name: &str) -> ApiError {
    let kind = if name.starts_with('*') { "the wildcard " } else { "" };
    ApiError::new(
        Code::Invalid,
        format!("a certificate for {kind}{name} needs a DNS challenge, and the cluster has no DNS provider"),
        "netctl cluster update acme-dns-provider=PROVIDER acme-dns-secret=SECRET",
    )
}

/// Returns shell commands that export the user's variables, and the defaults that the provider `code` needs.
fn provider_environment(code: &str, variables: &Variables) -> String {
    let defaults = if code == "route53" { EXPORT_DEFAULT_REGION } else { "" };
    export_lines(variables) + defaults
}

/// Returns shell commands that export the variables.
fn export_lines(variables: &Variables) -> String {
    variables
        .iter()
        .map(|(name, value)| format!("export {name}={}\n", quote_for_script(value)))
        .collect()
}

/// Returns the input of `mask.awk`: each line of each value, as it is and as it would appear in a URL.
fn mask_lines(variables: &Variables) -> String {
    let mut masks = Vec::new();
    for (name, value) in variables {
        let is_surely_secret = SECRET_WORDS.iter().any(|word| name.to_ascii_uppercase().contains(word));
        let min_bytes = if is_surely_secret && !value.contains('\n') {
            1
        } else {
            MIN_MASKED_BYTES
        };

        for line in value.lines().map(str::trim).filter(|line| line.len() >= min_bytes) {
            masks.push((name, line.to_owned()));
            masks.push((name, escape_for_query(line)));
        }
    }

    // One value may contain another.
    masks.dedup();
    masks.sort_by_key(|(_, text)| Reverse(text.len()));
    masks.iter().map(|(name, text)| format!("{name} {text}\n")).collect()
}

/// Escapes `text` as Go does for the query of a URL.
fn escape_for_query(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string().replace("%20", "+")
}
