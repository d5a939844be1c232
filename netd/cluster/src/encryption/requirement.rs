//! Decides whether a cluster encrypts, and refuses the hosts that would send plain traffic.
//!
//! A cluster encrypts unless its operator has opted out. The requirement is *waived* while no plain packet can reach a
//! network anyway: all nodes use a named VPN device, or the only node is on loopback and lacks WireGuard. Unlike an
//! opt-out, a waiver admits no node that would break its condition.

use model::{
    ApiError, Code, Intent, TunnelAbilities,
    fields::{ClusterFields, Fields},
    format,
    problem::{Cause, Problem},
};

const INSTALL_WIREGUARD: &str = "load the kernel's module wireguard, or run `wireguard-go nw0` as a service";
const OPT_OUT: &str = "netctl cluster update encryption=off";

/// Asks for encryption in `fields`, or waives it if `nodes`, which are all of the cluster, need none. A cluster that
/// asks for it already gets no waiver.
///
/// Fails with the names of the nodes that lack WireGuard, and then changes nothing.
pub fn encrypt_or_waive(fields: &mut ClusterFields, nodes: &[(&str, TunnelAbilities)]) -> Result<(), Vec<String>> {
    let needs_none = |node: TunnelAbilities| node.is_on_named_vpn || (node.is_on_loopback && !node.has_wireguard);
    let may_waive = !fields.encryption && format::is_finished(fields);
    if may_waive && nodes.iter().all(|(_, node)| needs_none(*node)) {
        fields.encryption_waived = true;
        return Ok(());
    }

    let lacking = nodes.iter().filter(|(_, node)| !node.has_wireguard);
    let lacking = Vec::from_iter(lacking.map(|(name, _)| (*name).to_owned()));
    if !lacking.is_empty() {
        return Err(lacking);
    }
    fields.encryption = true;
    fields.encryption_waived = false;
    Ok(())
}

/// Whether the tunnel is plain only because of a waiver. An encrypted network overrides the waiver.
pub fn is_waived(fields: &Fields) -> bool {
    fields.cluster.encryption_waived && !fields.wants_encryption()
}

/// Refuses a host that cannot protect its tunnel in the way that the cluster does.
pub fn check_join(intent: &Intent, hostname: &str, host: TunnelAbilities) -> Result<(), ApiError> {
    let fields = &intent.fields;
    let needs_wireguard = fields.wants_encryption() || fields.cluster.encryption_phase.receives_encrypted();
    if needs_wireguard && !host.has_wireguard {
        let command = super::turn_off_command(fields, intent.settings.data_path_port);
        let opt_out = format!("on a manager: {command}");
        return Err(no_wireguard_error(hostname, "the cluster encrypts", &opt_out));
    }

    if is_waived(fields) && !host.is_on_named_vpn {
        return Err(outside_vpn(hostname).into_error(Code::Conflict));
    }
    Ok(())
}

/// Returns whether encryption must be turned on before a member moves to the addresses that `moved` describes.
///
/// Fails if it must, and the member cannot do that by itself: it lacks WireGuard, or the cluster has other nodes.
pub fn must_encrypt_before_move(intent: &Intent, hostname: &str, moved: TunnelAbilities) -> Result<bool, ApiError> {
    if !is_waived(&intent.fields) || moved.is_on_named_vpn || moved.is_on_loopback {
        return Ok(false);
    }
    if !moved.has_wireguard {
        let opt_out = format!("before you move it: {OPT_OUT}");
        return Err(no_wireguard_error(hostname, "at that address netd encrypts", &opt_out));
    }
    if intent.nodes.len() > 1 {
        return Err(outside_vpn(hostname).into_error(Code::Conflict));
    }
    Ok(true)
}

/// The problem of a node that names no VPN device, in a cluster whose waiver relies on one.
pub fn outside_vpn(hostname: &str) -> Problem {
    let message = format!(
        "{hostname} names no VPN device, and this cluster relies on a VPN to encrypt the traffic between nodes"
    );
    Problem::new(message, "name the VPN's device with --data-path-addr DEVICE")
        .and_remedy("or let netd encrypt, on a manager: netctl cluster update encryption=on")
        .and_remedy(format!("or accept plain traffic, on a manager: {OPT_OUT}"))
        .caused_by(Cause::Encryption)
}

/// The refusal of a host without WireGuard. `who_encrypts` is a clause, and `opt_out` the way to plain traffic.
pub(crate) fn no_wireguard_error(hostname: &str, who_encrypts: &str, opt_out: &str) -> ApiError {
    ApiError::new(
        Code::Unsupported,
        format!("{hostname} has no WireGuard, and {who_encrypts} the traffic between nodes"),
        format!("{INSTALL_WIREGUARD}\nor accept plain traffic, {opt_out}"),
    )
}
