//! The UDP ports of netd's tunnels, which no service may share.
//!
//! These are the ports of VXLAN and, with encryption, of WireGuard. Both are settings of the cluster, so the leader
//! checks for a conflict before it proposes a change of them.

use model::{
    ApiError, Code, Intent, PortRange, Proto, PublishAddress, PublishMode, encryption::EncryptionPhase, settings::Key,
};

use super::{Command, State};
use crate::encryption;

fn udp_port(port: u16) -> PortRange {
    PortRange {
        first: port,
        last: port,
        proto: Proto::Udp,
        mode: PublishMode::Ingress,
        on: PublishAddress::All,
    }
}

/// Lists the tunnels' ports, each with the name of its setting. They are reserved on every node, even while it has no
/// socket there.
pub fn own_ports(intent: &Intent) -> Vec<(&'static str, PortRange)> {
    let mut ports = vec![("data-path-port", udp_port(intent.settings.data_path_port))];
    if intent.fields.wants_encryption() || intent.fields.cluster.encryption_phase != EncryptionPhase::Off {
        ports.push(("encryption-port", udp_port(intent.fields.encryption_port())));
    }
    ports
}

/// How a node names netd as the holder of the port of `setting`. The leader recognises this name.
pub fn own_port_holder(setting: &str) -> String {
    format!("netd ({setting})")
}

/// Whether a command can change the tunnels' ports. This spares most commands the trial run, whose copy of the state
/// takes longer than a write.
fn may_change_ports(command: &Command) -> bool {
    match command {
        Command::IfMatch { command, .. } | Command::Annotated { command, .. } => may_change_ports(command),
        Command::UpdateSettings(changes) => changes.iter().any(|change| change.key == Key::DataPathPort),
        Command::SetFields { .. } => true,
        _ => false,
    }
}

impl State {
    /// Returns the ports that a command would newly reserve for netd. Fails if a service publishes one of them, or if
    /// both tunnels would need the same.
    pub fn gained_ports(&self, command: &Command) -> Result<Vec<(&'static str, PortRange)>, ApiError> {
        if !may_change_ports(command) {
            return Ok(Vec::new());
        }

        let mut after = self.clone();
        if after.execute(self.applied + 1, command).is_err() {
            // The command will be refused when it is applied, with the proper reason.
            return Ok(Vec::new());
        }

        // A conflict that is there already must not block unrelated changes.
        let check_ports = |intent: &Intent| encryption::check_ports(&intent.fields, intent.settings.data_path_port);
        if check_ports(&self.intent).is_ok() {
            check_ports(&after.intent)?;
        }

        let before = own_ports(&self.intent);
        let mut gained = own_ports(&after.intent);
        // A new port for WireGuard counts even while encryption is off.
        let encryption_port = after.intent.fields.encryption_port();
        if encryption_port != self.intent.fields.encryption_port() {
            gained.push(("encryption-port", udp_port(encryption_port)));
        }
        gained.dedup();
        gained.retain(|(_, port)| before.iter().all(|(_, reserved)| reserved != port));

        for (setting, port) in &gained {
            if let Some((service, published)) = self.holders_of(*port).next() {
                return Err(own_port_held(
                    setting,
                    port,
                    &format!("the service {service}, which publishes {published}"),
                ));
            }
        }
        Ok(gained)
    }
}

/// The error for a port that `setting` cannot take, because `holder` uses it.
pub fn own_port_held(setting: &str, port: &PortRange, holder: &str) -> ApiError {
    let message = format!("{} cannot be the {setting}: it is in use by {holder}", port.key());
    let refusal = ApiError::new(
        Code::Conflict,
        message,
        format!("choose a free port with {setting}=PORT"),
    );
    refusal.because("port_held").about("port", port.key())
}
