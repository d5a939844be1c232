//! Validates the traffic settings of a service.

use ipnet::IpNet;
use model::{
    Name,
    spec::{Timeouts, Traffic},
};

use super::CommandRefusal;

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
                format!("netctl service update {name} --allow-from {}", net.trunc()),
            ));
        }
        if matches!(net, IpNet::V6(n) if n.addr().to_ipv4_mapped().is_some()) {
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
                Timeouts::MAX / 86_400
            ),
            format!("netctl service update {name} --idle-timeout tcp=2h,udp=5m"),
        ));
    }
    if let Some(sticky) = traffic.sticky.filter(|s| !(1..=Timeouts::MAX).contains(&s.timeout_s)) {
        return Err(CommandRefusal::invalid(
            format!(
                "a sticky time of {} s is not between 1 s and {} days",
                sticky.timeout_s,
                Timeouts::MAX / 86_400
            ),
            format!("netctl service update {name} --sticky source-ip=3h"),
        ));
    }
    Ok(())
}
