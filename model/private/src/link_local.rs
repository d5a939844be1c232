//! Parses and validates the link-local addresses that a service *opens* for its tasks.
//!
//! Tasks cannot reach 169.254.0.0/16 by default. A service lists the single addresses that they need there, such
//! as that of a cloud's metadata service.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

const MAX_ADDRESSES: usize = 16;
/// The tasks' default gateway. It answers inside each task's network, so no packet to it reaches the host.
const TASK_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// Parses a list that is separated by commas or spaces, or the word `none`. An error is a message for the user.
pub fn parse(text: &str) -> Result<BTreeSet<Ipv4Addr>, String> {
    let mut addresses = BTreeSet::new();
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(addresses);
    }

    for word in text.split(',').flat_map(str::split_whitespace) {
        match word.trim_end_matches("/32").parse() {
            Ok(IpAddr::V4(address)) => addresses.insert(address),
            Ok(IpAddr::V6(address)) if address.is_unicast_link_local() => {
                return Err(format!(
                    "{address} cannot be opened: IPv6 forwards no link-local address"
                ));
            }
            Ok(IpAddr::V6(address)) => return Err(format!("{address} is not link-local, so tasks reach it already")),
            Err(_) => return Err(format!("\"{word:.80}\" is not a single address in 169.254.0.0/16")),
        };
    }

    check(&addresses)?;
    Ok(addresses)
}

/// Checks that a service may open all of these addresses.
pub fn check(addresses: &BTreeSet<Ipv4Addr>) -> Result<(), String> {
    if addresses.len() > MAX_ADDRESSES {
        Err(format!(
            "a service may open {MAX_ADDRESSES} link-local addresses at most, not {}",
            addresses.len()
        ))
    } else if let Some(address) = addresses.iter().find(|address| !address.is_link_local()) {
        Err(format!(
            "{address} is not in 169.254.0.0/16, which is the range that tasks need opened"
        ))
    } else if addresses.contains(&TASK_GATEWAY) {
        Err(format!("{TASK_GATEWAY} cannot be opened: it is the gateway of tasks"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_or_refused_with_its_cause() {
        for (text, count) in [
            ("169.254.7.7", 1),
            (" 169.254.7.7/32, 169.254.7.8\r\n", 2),
            ("None", 0),
            ("", 0),
        ] {
            assert_eq!(parse(text).map(|all| all.len()), Ok(count), "{text}");
        }
        let many: String = (1..18).map(|last| format!("169.254.7.{last} ")).collect();
        for (text, cause) in [
            ("169.254.0.0/16", "single"),
            ("10.0.0.1", "not in"),
            ("fe80::7", "forwards no"),
            ("fd00::7", "already"),
            ("169.254.1.1", "gateway"),
            (&many, "16"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
