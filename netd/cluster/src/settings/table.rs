//! The settings that are named fields of the cluster. A new setting is a new row here.
//!
//! The others are the released [`Key`](model::settings::Key)s, to which none can be added.

use model::{
    ApiError, Code, Intent,
    api::{CallerRole, worker_access},
    encryption::DEFAULT_PORT,
    fields::ClusterFields,
    spec::VolumePolicy,
};

pub(super) struct Setting {
    pub(super) key: &'static str,
    pub(super) range: &'static str,
    pub(super) default: &'static str,
    /// A value for the hint after a wrong one.
    pub(super) example: &'static str,
    pub(super) help: &'static str,
    /// Takes a value in lower case, without blanks around it. `None`: it is outside the range.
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
            fields.encryption = match value {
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
            fields.deny_privileged_tasks = match value {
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
        range: "move or stay",
        default: "move",
        example: "stay",
        help: "whether a task waits for the node that has its local volume, unless its service says otherwise",
        set: |fields, value| {
            fields.volumes = match value {
                "move" => None,
                "stay" => Some(VolumePolicy::Stay),
                _ => return None,
            };
            Some(())
        },
        show: |fields| {
            Some(
                if fields.volumes == Some(VolumePolicy::Stay) {
                    "stay"
                } else {
                    "move"
                }
                .to_owned(),
            )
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
            fields.worker_access = Some(worker_access::parse(value).ok()?);
            Some(())
        },
        show: |fields| fields.worker_access.map(CallerRole::name).map(str::to_owned),
        check: |_, _| Ok(()),
    },
];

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
