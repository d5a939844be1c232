//! Decides when WireGuard may use the port of the plain tunnel.
//!
//! While encryption is on, the host has no socket for plain VXLAN, so both settings may name one port. A switch in
//! either direction needs both sockets.

use model::{
    ApiError, Code,
    encryption::{DEFAULT_PORT, EncryptionPhase},
    fields::Fields,
};
use netd_util::shell::Word;

use crate::stored::Rules;

/// Refuses `fields` if they give WireGuard the `data_path_port` while the plain tunnel needs it too.
pub fn check_ports(fields: &Fields, data_path_port: u16) -> Result<(), ApiError> {
    let wanted = fields.wants_encryption();
    let phase = fields.cluster.encryption_phase;
    let has_one_socket = match phase {
        EncryptionPhase::Off => !wanted,
        EncryptionPhase::On => wanted && Rules::of_cluster(&fields.cluster).shares_tunnel_port,
        _ => false,
    };
    if has_one_socket || fields.encryption_port() != data_path_port {
        return Ok(());
    }

    let value = if wanted { "on" } else { "off" };
    let reason = if wanted && phase == EncryptionPhase::On {
        "nodes of an older release need two ports"
    } else {
        "a switch of encryption needs both tunnels"
    };
    let spare = spare_port(data_path_port);
    let message = format!(
        "encryption-port and data-path-port are both {data_path_port}, and {reason}; \
         first open {spare}/udp between all nodes, and make sure that netd runs on each"
    );
    let hint = format!(
        "netctl cluster update encryption={} encryption-port={}",
        Word(&value),
        Word(&spare)
    );
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// Returns the command that turns encryption off. It moves WireGuard aside if that has the plain tunnel's port.
pub fn turn_off_command(fields: &Fields, data_path_port: u16) -> String {
    let command = "netctl cluster update encryption=off";
    if fields.encryption_port() != data_path_port {
        return command.to_owned();
    }
    format!("{command} encryption-port={}", spare_port(data_path_port))
}

/// The port to suggest for WireGuard. The plain tunnel keeps its own, which firewalls pass.
fn spare_port(data_path_port: u16) -> u16 {
    if data_path_port == DEFAULT_PORT {
        DEFAULT_PORT + 1
    } else {
        DEFAULT_PORT
    }
}
