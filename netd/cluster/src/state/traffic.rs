//! Validates how traffic reaches a service: its allowed sources, idle timeouts, stickiness and preferred backends.
//!
//! The state machine runs these checks whenever a service is created or changed.

use ipnet::IpNet;
use model::{
    Name, ServiceSpec,
    spec::{EndpointMode, Locality, Timeouts, Traffic},
};
use netd_util::shell::Word;

use super::CommandRefusal;

const SECONDS_PER_DAY: u32 = 86_400;

/// Checks the allowed sources, the idle timeouts and the sticky time.
pub(super) fn check(name: &Name, traffic: &Traffic) -> Result<(), CommandRefusal> {
    if traffic.allow_from.len() > Traffic::MAX_ALLOW_FROM {
        return Err(CommandRefusal::invalid(
            format!("{} sources may be allowed at most", Traffic::MAX_ALLOW_FROM),
            "--allow-from with larger networks",
        ));
    }
    for net in &traffic.allow_from {
        if net.trunc() != *net {
            return Err(CommandRefusal::invalid(
                format!("the allowed source {net} has host bits set"),
                format!("netctl service update {name} --allow-from {}", Word(net.trunc())),
            ));
        }
        if matches!(net, IpNet::V6(v6) if v6.addr().to_ipv4_mapped().is_some()) {
            return Err(CommandRefusal::invalid(
                format!("the allowed source {net} is never seen: IPv4 clients have IPv4 addresses"),
                format!("netctl service update {name} --allow-from 192.0.2.0/24"),
            ));
        }
    }

    if !traffic.timeouts.fit() {
        return Err(CommandRefusal::invalid(
            format!(
                "an idle timeout must be between 1 s and {} days",
                Timeouts::MAX / SECONDS_PER_DAY
            ),
            format!("netctl service update {name} --idle-timeout tcp=2h,udp=5m"),
        ));
    }
    if let Some(sticky) = traffic.sticky
        && !(1..=Timeouts::MAX).contains(&sticky.timeout_s)
    {
        return Err(CommandRefusal::invalid(
            format!(
                "a sticky time of {} s is not between 1 s and {} days",
                sticky.timeout_s,
                Timeouts::MAX / SECONDS_PER_DAY
            ),
            format!("netctl service update {name} --sticky source-ip=3h"),
        ));
    }
    Ok(())
}

/// Checks `--prefer`, the localities in which a client's node looks for a task, nearest first.
pub(super) fn check_preference(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let prefer = &spec.prefer;
    if prefer.len() > Locality::MAX {
        let message = format!(
            "the service has {} preferences, more than {}",
            prefer.len(),
            Locality::MAX
        );
        return Err(CommandRefusal::invalid(message, "use fewer"));
    }

    if !prefer.is_empty() && spec.endpoint_mode == EndpointMode::Dnsrr {
        return Err(CommandRefusal::invalid(
            "a service in the endpoint mode dnsrr cannot prefer near tasks: its clients choose the task",
            "--endpoint-mode vip, or --prefer none",
        ));
    }

    // Every locality includes the client's own node, so `node` can only come first.
    for (position, locality) in prefer.iter().enumerate().skip(1) {
        if *locality == Locality::Node || prefer.iter().take(position).any(|earlier| earlier == locality) {
            return Err(CommandRefusal::invalid(
                format!("the preference {locality} comes after one that includes it"),
                "name each once, the nearest first: --prefer node,label:zone",
            ));
        }
    }
    Ok(())
}
