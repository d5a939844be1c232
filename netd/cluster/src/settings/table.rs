//! Describes how to parse, show and check each setting that is stored in [`ClusterFields`]. A new setting is a new
//! row of [`TABLE`].
//!
//! The others are the original [`Key`](model::settings::Key)s, to which none can be added.

use model::{
    ApiError, Code, Intent,
    api::{CallerRole, worker_access},
    encryption::DEFAULT_PORT,
    fields::ClusterFields,
    format,
    https::{DEFAULT_CONSTRAINT, DEFAULT_DIRECTORY, DEFAULT_DNS_IMAGE, DEFAULT_IMAGE, IMAGE_WITHOUT_SETTING},
    spec::VolumePolicy,
    text::unquoted,
    units::{parse_time, show_time},
};

use super::dns_resolvers;
use super::trusted_proxies;
use crate::placement::constraint::Constraint;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
const MAX_WORD_BYTES: usize = 512;
/// `netctl service publish` waits a little longer than the upper limit for a DNS challenge.
const DNS_WAIT_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=600_000;

pub(super) struct Setting {
    pub(super) key: &'static str,
    /// The valid values, in words.
    pub(super) range: &'static str,
    pub(super) default: &'static str,
    /// A value for the hint after a wrong one.
    pub(super) example: &'static str,
    pub(super) help: &'static str,
    /// Parses a trimmed value into the fields. Returns `None` if it is invalid.
    pub(super) set: fn(&mut ClusterFields, &str) -> Option<()>,
    /// Formats the current value. Returns `None` if this node does not know it.
    pub(super) show: fn(&ClusterFields) -> Option<String>,
    /// Refuses a new value that does not fit the cluster.
    pub(super) check: fn(&ClusterFields, &Intent) -> Result<(), ApiError>,
}

pub(super) const TABLE: &[Setting] = &[
    Setting {
        key: "encryption",
        range: "on or off",
        default: "on",
        example: "on",
        help: "whether WireGuard encrypts the tunnel between nodes; shown as waived while a VPN or loopback replaces it",
        set: |fields, value| {
            fields.encryption = parse_switch(value)?;
            fields.encryption_waived = false;
            Some(())
        },
        show: |fields| {
            let value = match (fields.encryption, fields.encryption_waived) {
                (true, _) => "on",
                (false, true) => "waived",
                (false, false) => "off",
            };
            Some(value.to_owned())
        },
        check: check_encryption,
    },
    Setting {
        key: "encryption-port",
        range: "1024 to 65535",
        default: "data-path-port if the cluster was created encrypted, else 7947",
        example: "7947",
        help: "UDP port of WireGuard; a change interrupts an encrypted data path for a moment",
        set: |fields, value| {
            let port = value.parse().ok().filter(|port| *port >= FIRST_UNPRIVILEGED_PORT)?;
            fields.encryption_port = (port != DEFAULT_PORT).then_some(port);
            Some(())
        },
        show: |fields| Some(fields.encryption_port.unwrap_or(DEFAULT_PORT).to_string()),
        // `State::gained_ports` checks it together with `data-path-port`.
        check: |_, _| Ok(()),
    },
    Setting {
        key: "nat64",
        range: "on or off",
        default: "on",
        example: "on",
        help: "whether IPv6 clients reach the published ports of tasks that have only IPv4",
        set: |fields, value| {
            fields.nat64 = Some(parse_switch(value)?);
            Some(())
        },
        show: |fields| Some(if fields.nat64 == Some(true) { "on" } else { "off" }.to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "privileged-tasks",
        range: "allow or deny",
        default: "allow",
        example: "deny",
        help: "whether services may give their containers devices and privileges",
        set: |fields, value| {
            fields.deny_privileged_tasks = match value.to_ascii_lowercase().as_str() {
                "allow" => false,
                "deny" => true,
                _ => return None,
            };
            Some(())
        },
        show: |fields| Some(if fields.deny_privileged_tasks { "deny" } else { "allow" }.to_owned()),
        // The state machine checks this setting against the existing services.
        check: |_, _| Ok(()),
    },
    Setting {
        key: "protection",
        range: "strict",
        default: "strict",
        example: "strict",
        help: "every guard holds; only a cluster whose upgrade to 0.7 is not finished can still show standard",
        set: |fields, value| {
            fields.strict_protection = true;
            value.eq_ignore_ascii_case("strict").then_some(())
        },
        show: |fields| Some(if fields.strict_protection { "strict" } else { "standard" }.to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "volumes",
        range: "stay or move",
        default: "stay",
        example: "stay",
        help: "whether a task stays with its data under all rules for data, unless its service says otherwise",
        set: |fields, value| {
            (fields.volumes, fields.stay_all) = match value.to_ascii_lowercase().as_str() {
                "move" => (None, false),
                "stay" => (Some(VolumePolicy::Stay), format::is_finished(fields)),
                "stay-all" => (Some(VolumePolicy::Stay), true),
                _ => return None,
            };
            Some(())
        },
        show: |fields| {
            let value = match fields.volumes {
                _ if fields.stay_all && !format::is_finished(fields) => "stay-all",
                Some(VolumePolicy::Stay) => "stay",
                _ => "move",
            };
            Some(value.to_owned())
        },
        check: |_, _| Ok(()),
    },
    Setting {
        key: "site-update-order",
        range: "start-first or stop-first",
        default: "start-first",
        example: "stop-first",
        help: "order of updates for services with an HTTPS route and without writable data, unless they name one",
        set: |fields, value| {
            fields.sites_start_first = match value.to_ascii_lowercase().as_str() {
                "start-first" => true,
                "stop-first" => false,
                _ => return None,
            };
            Some(())
        },
        show: |fields| {
            Some(
                if fields.sites_start_first {
                    "start-first"
                } else {
                    "stop-first"
                }
                .to_owned(),
            )
        },
        check: |_, _| Ok(()),
    },
    Setting {
        key: worker_access::KEY,
        range: "read, operate or administer",
        default: "read",
        example: "operate",
        help: "highest role of a request that comes through a worker",
        set: |fields, value| {
            fields.worker_access = Some(worker_access::parse(&value.to_ascii_lowercase()).ok()?);
            Some(())
        },
        show: |fields| fields.worker_access.map(CallerRole::name).map(str::to_owned),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-email",
        range: "a mail address, or none",
        default: "none",
        example: "me@example.com",
        help: "your contact at the CA of HTTPS; with it you accept the CA's terms",
        set: |fields, value| {
            fields.acme_email = parse_word(value, "none", is_mail_address)?;
            Some(())
        },
        show: |fields| Some(fields.acme_email.as_deref().unwrap_or("none").to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-directory",
        range: "an https URL",
        default: DEFAULT_DIRECTORY,
        example: "https://ca.example.net/directory",
        help: "the CA from which netd orders the certificates of HTTPS",
        set: |fields, value| {
            fields.acme_directory = parse_word(value, DEFAULT_DIRECTORY, |text| text.starts_with("https://"))?;
            Some(())
        },
        show: |fields| Some(fields.acme_directory.as_deref().unwrap_or(DEFAULT_DIRECTORY).to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-ca",
        range: "PEM with certificates and no key, or system",
        default: "system",
        example: "system",
        help: "the root certificates that netd trusts when it connects to acme-directory; netctl takes a file's path",
        set: |fields, value| {
            // Every node gets the settings, so they must not contain a private key.
            let is_public_pem = value.contains("-----BEGIN CERTIFICATE-----") && !value.contains("PRIVATE KEY");
            fields.acme_ca = if is_public_pem {
                Some(value.to_owned())
            } else {
                parse_word(value, "system", |_| false)?
            };
            Some(())
        },
        show: |fields| Some(fields.acme_ca.as_deref().unwrap_or("system").to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "trusted-proxies",
        range: "up to 256 addresses or prefixes, or none",
        default: "none",
        example: "192.0.2.10,198.51.100.0/24",
        help: "the proxies in front of netd's, whose forwarded headers and PROXY protocol name the client",
        set: |fields, value| {
            fields.trusted_proxies = trusted_proxies::parse(value)?;
            Some(())
        },
        show: |fields| Some(trusted_proxies::show(&fields.trusted_proxies)),
        check: |fields, _| trusted_proxies::check(&fields.trusted_proxies),
    },
    Setting {
        key: "acme-eab-secret",
        range: "the name of a secret, or none",
        default: "none",
        example: "ca-account",
        help: "the secret with EAB_KID and EAB_HMAC_KEY, for a CA that needs an external account binding",
        set: |fields, value| {
            fields.acme_eab_secret = parse_word(value, "none", |_| true)?;
            Some(())
        },
        show: |fields| Some(fields.acme_eab_secret.as_deref().unwrap_or("none").to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-dns-provider",
        range: "one of lego's codes for an automatic DNS provider, or none",
        default: "none",
        example: "cloudflare",
        help: "the provider through which lego answers DNS challenges, for wildcards and private names",
        set: |fields, value| {
            fields.acme_dns_provider = parse_word(&value.to_ascii_lowercase(), "none", is_dns_provider)?;
            Some(())
        },
        show: |fields| Some(fields.acme_dns_provider.as_deref().unwrap_or("none").to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-dns-secret",
        range: "the name of a secret, or none",
        default: "none",
        example: "dns",
        help: "the secret with lego's variables for acme-dns-provider, as lines of NAME=VALUE",
        set: |fields, value| {
            fields.acme_dns_secret = parse_word(value, "none", |_| true)?;
            Some(())
        },
        show: |fields| Some(fields.acme_dns_secret.as_deref().unwrap_or("none").to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-dns-image",
        range: "the name of an image",
        default: DEFAULT_DNS_IMAGE,
        example: DEFAULT_DNS_IMAGE,
        help: "image of the job for DNS challenges, with lego 4, sh, tar and awk",
        set: |fields, value| {
            fields.acme_dns_image = parse_word(value, DEFAULT_DNS_IMAGE, |_| true)?;
            Some(())
        },
        show: |fields| Some(fields.acme_dns_image.as_deref().unwrap_or(DEFAULT_DNS_IMAGE).to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-dns-resolvers",
        range: "up to 8 IP addresses with optional ports and commas between them, or system",
        default: "system",
        example: "1.1.1.1,8.8.8.8",
        help: "the resolvers through which lego finds the public zone of a name",
        set: |fields, value| {
            fields.acme_dns_resolvers = dns_resolvers::parse(value)?;
            Some(())
        },
        show: |fields| Some(dns_resolvers::show(&fields.acme_dns_resolvers)),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "acme-dns-wait",
        range: "1s to 10m, or auto",
        default: "auto",
        example: "2m",
        help: "how long lego waits for its record to spread; with auto it asks the zone's name servers",
        set: |fields, value| {
            fields.acme_dns_wait_ms = match parse_word(value, "auto", |_| true)? {
                Some(time) => Some(parse_time(&time).filter(|ms| DNS_WAIT_RANGE_MS.contains(ms))?),
                None => None,
            };
            Some(())
        },
        show: |fields| Some(fields.acme_dns_wait_ms.map_or_else(|| "auto".to_owned(), show_time)),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "https-access-log",
        range: "on or off",
        default: "on",
        example: "off",
        help: "whether the proxy's nodes store each request with its client's address; off also deletes the stored ones",
        set: |fields, value| {
            fields.access_log_off = !parse_switch(value)?;
            Some(())
        },
        show: |fields| Some(if fields.access_log_off { "off" } else { "on" }.to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "https-image",
        range: "the name of an image",
        default: DEFAULT_IMAGE,
        example: DEFAULT_IMAGE,
        help: "image of the proxy, with Caddy 2.11 or later, sh and tar",
        set: |fields, value| {
            let image = parse_word(value, DEFAULT_IMAGE, |_| true)?;
            fields.https_image = Some(image.unwrap_or_else(|| DEFAULT_IMAGE.to_owned()));
            Some(())
        },
        show: |fields| {
            Some(
                fields
                    .https_image
                    .as_deref()
                    .unwrap_or(IMAGE_WITHOUT_SETTING)
                    .to_owned(),
            )
        },
        check: |_, _| Ok(()),
    },
    Setting {
        key: "https-constraints",
        range: "constraints with commas between them, or none",
        default: DEFAULT_CONSTRAINT,
        example: "node.labels.edge==true",
        help: "the nodes that run the proxy, and so get the keys of all certificates",
        set: |fields, value| {
            let checked = |text: &str| Constraint::parse(text.trim()).ok().map(|_| text.trim().to_owned());
            fields.https_constraints = match unquoted(value) {
                "" | DEFAULT_CONSTRAINT => None,
                text if text.eq_ignore_ascii_case("none") => Some(Vec::new()),
                text => Some(text.split(',').map(checked).collect::<Option<_>>()?),
            };
            Some(())
        },
        show: |fields| {
            Some(match fields.https_constraints.as_deref() {
                None => DEFAULT_CONSTRAINT.to_owned(),
                Some([]) => "none".to_owned(),
                Some(all) => all.join(","),
            })
        },
        check: |_, _| Ok(()),
    },
];

fn parse_switch(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" => Some(true),
        "off" | "false" | "no" => Some(false),
        _ => None,
    }
}

fn is_mail_address(text: &str) -> bool {
    let Some((user, host)) = text.split_once('@') else {
        return false;
    };
    !user.is_empty() && host.contains('.') && !text.contains([',', '<', '?', ':'])
}

/// Only lego knows its providers, and they depend on the image. `manual` waits for a person at a terminal.
fn is_dns_provider(code: &str) -> bool {
    code != "manual" && code.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

/// Parses a value of one word into an optional field.
///
/// Returns `Some(None)`, which unsets the field, for `default` or an empty text, and `None` for an invalid value.
fn parse_word(value: &str, default: &str, is_valid: impl Fn(&str) -> bool) -> Option<Option<String>> {
    let value = unquoted(value);
    if value.is_empty() || value.eq_ignore_ascii_case(default) {
        return Some(None);
    }

    let is_word = value.len() <= MAX_WORD_BYTES && value.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_word || !is_valid(value) {
        return None;
    }
    Some(Some(value.to_owned()))
}

fn check_encryption(fields: &ClusterFields, intent: &Intent) -> Result<(), ApiError> {
    match intent.fields.encrypted_networks().next() {
        Some(name) if !fields.encryption => {
            let message = format!("network {name} requires encryption");
            let refusal = ApiError::new(Code::Conflict, message, format!("netctl network rm {name}"));
            Err(refusal.because("in_use").about("network", name))
        }
        _ => Ok(()),
    }
}
