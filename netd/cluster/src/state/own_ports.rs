//! The UDP ports of netd's tunnels, which no service may share.

use model::{
    ApiError, Code, Intent, PortRange, Proto, PublishAddress, PublishMode, encryption::EncryptionPhase, settings::Key,
};

use super::{Command, State};

fn udp(port: u16) -> PortRange {
    PortRange {
        first: port,
        last: port,
        proto: Proto::Udp,
        mode: PublishMode::Ingress,
        on: PublishAddress::All,
    }
}

/// Each with its setting. A node holds them even while it has no socket there.
pub fn own_ports(intent: &Intent) -> Vec<(&'static str, PortRange)> {
    let mut ports = vec![("data-path-port", udp(intent.settings.data_path_port))];
    if intent.fields.wants_encryption() || intent.fields.cluster.encryption_phase != EncryptionPhase::Off {
        ports.push(("encryption-port", udp(intent.fields.encryption_port())));
    }
    ports
}

/// Trying a command copies the state, which takes longer than a write.
fn may_change_ports(command: &Command) -> bool {
    match command {
        Command::IfMatch { command, .. } | Command::Annotated { command, .. } => may_change_ports(command),
        Command::UpdateSettings(changes) => changes.iter().any(|change| change.key == Key::DataPathPort),
        Command::SetFields { .. } => true,
        _ => false,
    }
}

impl State {
    /// The ports that a command would give to netd. Refuses one that a service has.
    pub fn gained_ports(&self, command: &Command) -> Result<Vec<(&'static str, PortRange)>, ApiError> {
        let Some(mut after) = may_change_ports(command).then(|| self.clone()) else {
            return Ok(Vec::new());
        };
        if after.run(self.applied + 1, command).is_err() {
            // The log will say why.
            return Ok(Vec::new());
        }
        let (before, mut gained) = (own_ports(&self.intent), own_ports(&after.intent));
        let of_encryption = after.intent.fields.encryption_port();
        gained.extend(
            (of_encryption != self.intent.fields.encryption_port()).then(|| ("encryption-port", udp(of_encryption))),
        );
        gained.dedup();
        gained.retain(|port| !before.contains(port));
        for (setting, port) in &gained {
            if let Some((service, held)) = self.holders_of(*port).next() {
                return Err(own_port_held(
                    setting,
                    port,
                    &format!("the service {service}, which publishes {held}"),
                ));
            }
        }
        Ok(gained)
    }
}

pub fn own_port_held(setting: &str, port: &PortRange, holder: &str) -> ApiError {
    let message = format!("{} cannot be the {setting}: it is in use by {holder}", port.key());
    let refusal = ApiError::new(
        Code::Conflict,
        message,
        format!("choose a free port with {setting}=PORT"),
    );
    refusal.because("port_held").about("port", port.key())
}
