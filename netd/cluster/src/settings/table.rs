//! The settings that are named fields of the cluster. A new setting is a new row here.
//!
//! The others are the released [`Key`](model::settings::Key)s, to which none can be added.

use model::{
    ApiError, Code, Intent,
    api::{CallerRole, worker_access},
    encryption::DEFAULT_PORT,
    fields::ClusterFields,
    https::{DEFAULT_CONSTRAINT, DEFAULT_DIRECTORY, DEFAULT_IMAGE},
    spec::VolumePolicy,
    text::unquoted,
};

use crate::placement::constraint::Constraint;

pub(super) struct Setting {
    pub(super) key: &'static str,
    pub(super) range: &'static str,
    pub(super) default: &'static str,
    /// A value for the hint after a wrong one.
    pub(super) example: &'static str,
    pub(super) help: &'static str,
    /// Takes a value without blanks around it. `None`: it is outside the range.
    pub(super) set: fn(&mut ClusterFields, &str) -> Option<()>,
    /// `None`: this node does not know the value.
    pub(super) show: fn(&ClusterFields) -> Option<String>,
    /// Refuses a new value that does not fit the cluster.
    pub(super) check: fn(&ClusterFields, &Intent) -> Result<(), ApiError>,
}

pub(super) const TABLE: &[Setting] = &[
    Setting {
        key: "encryption",
        range: "on or off",
        default: "off",
        example: "on",
        help: "whether WireGuard encrypts the tunnel between nodes",
        set: |fields, value| {
            fields.encryption = match value.to_ascii_lowercase().as_str() {
                "on" | "true" | "yes" => true,
                "off" | "false" | "no" => false,
                _ => return None,
            };
            Some(())
        },
        show: |fields| Some(if fields.encryption { "on" } else { "off" }.to_owned()),
        check: check_encryption,
    },
    Setting {
        key: "encryption-port",
        range: "1024 to 65535",
        default: "7947",
        example: "7947",
        help: "UDP port of WireGuard",
        set: |fields, value| {
            let port = value.parse().ok().filter(|port| *port >= 1024)?;
            fields.encryption_port = (port != DEFAULT_PORT).then_some(port);
            Some(())
        },
        show: |fields| Some(fields.encryption_port.unwrap_or(DEFAULT_PORT).to_string()),
        check: check_encryption_port,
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
        // The log checks it against the services.
        check: |_, _| Ok(()),
    },
    Setting {
        key: "volumes",
        range: "move, stay or stay-all",
        default: "move",
        example: "stay",
        help: "whether a task waits for the node that has its local volume, unless its service says otherwise",
        set: |fields, value| {
            (fields.volumes, fields.stay_all) = match value.to_ascii_lowercase().as_str() {
                "move" => (None, false),
                "stay" => (Some(VolumePolicy::Stay), false),
                "stay-all" => (Some(VolumePolicy::Stay), true),
                _ => return None,
            };
            Some(())
        },
        show: |fields| {
            let value = match fields.volumes {
                _ if fields.stay_all => "stay-all",
                Some(VolumePolicy::Stay) => "stay",
                _ => "move",
            };
            Some(value.to_owned())
        },
        check: |_, _| Ok(()),
    },
    Setting {
        key: worker_access::KEY,
        range: "read, operate or administer",
        default: "operate",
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
            let is_address = |text: &str| {
                text.split_once('@')
                    .is_some_and(|(user, host)| !user.is_empty() && host.contains('.'))
            };
            fields.acme_email = word(value, "none", |text| {
                is_address(text) && !text.contains([',', '<', '?', ':'])
            })?;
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
            fields.acme_directory = word(value, DEFAULT_DIRECTORY, |text| text.starts_with("https://"))?;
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
        help: "the roots that netd trusts when it connects to acme-directory",
        set: |fields, value| {
            // Every node gets the settings.
            let is_public_pem = value.contains("-----BEGIN CERTIFICATE-----") && !value.contains("PRIVATE KEY");
            fields.acme_ca = if is_public_pem {
                Some(value.to_owned())
            } else {
                word(value, "system", |_| false)?
            };
            Some(())
        },
        show: |fields| Some(fields.acme_ca.as_deref().unwrap_or("system").to_owned()),
        check: |_, _| Ok(()),
    },
    Setting {
        key: "https-image",
        range: "the name of an image",
        default: DEFAULT_IMAGE,
        example: DEFAULT_IMAGE,
        help: "image of the proxy, with Caddy 2.11 or later, sh and tar",
        set: |fields, value| {
            fields.https_image = word(value, DEFAULT_IMAGE, |_| true)?;
            Some(())
        },
        show: |fields| Some(fields.https_image.as_deref().unwrap_or(DEFAULT_IMAGE).to_owned()),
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

/// The field for a value of one word. The empty text stands for the default too. `None`: the value is invalid.
fn word(value: &str, default: &str, is_valid: impl Fn(&str) -> bool) -> Option<Option<String>> {
    let value = unquoted(value);
    if value.is_empty() || value.eq_ignore_ascii_case(default) {
        return Some(None);
    }
    (value.len() <= 512 && value.bytes().all(|b| b.is_ascii_graphic()) && is_valid(value))
        .then(|| Some(value.to_owned()))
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

fn check_encryption_port(fields: &ClusterFields, intent: &Intent) -> Result<(), ApiError> {
    let taken = intent.settings.data_path_port;
    if fields.encryption_port.unwrap_or(DEFAULT_PORT) != taken {
        return Ok(());
    }
    let message = format!("encryption-port must differ from data-path-port, {taken}");
    Err(ApiError::new(Code::Invalid, message, "choose another port"))
}
