//! Reads SCTP sockets from `/proc/net/sctp` (net/sctp/proc.c). `NETLINK_SOCK_DIAG` would load the SCTP module on every
//! host.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use model::Proto;

use super::LocalSocket;

/// `SCTP_SS_LISTENING` of include/net/sctp/constants.h.
const LISTENING: u32 = 10;
/// `SCTP_STATE_ESTABLISHED`, and the one after it, in which data may still be under way.
const ACTIVE_STATES: std::ops::RangeInclusive<u32> = 3..=4;

/// SCTP's equivalent of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Association {
    pub(super) port: u16,
    pub(super) remote_port: u16,
    pub(super) inode: u32,
    active: bool,
}

impl Association {
    /// Whether it would be cut if its process ended now.
    pub(super) fn is_active(&self) -> bool {
        self.active
    }

    /// Whether the two have the same ports, but swapped.
    pub(super) fn is_other_end_of(&self, other: &Association) -> bool {
        self.port == other.remote_port && self.remote_port == other.port
    }

    pub(super) fn to_local_socket(&self) -> LocalSocket {
        LocalSocket {
            proto: Proto::Sctp,
            at: SocketAddr::from((Ipv4Addr::UNSPECIFIED, self.port)),
            inode: self.inode,
        }
    }
}

/// Everything that listens in the calling thread's namespace.
pub(super) fn listeners() -> Vec<LocalSocket> {
    read_table("eps").lines().flat_map(parse_endpoint).collect()
}

/// Every association of the calling thread's namespace.
pub(super) fn associations() -> Vec<Association> {
    read_table("assocs").lines().filter_map(parse_association).collect()
}

/// Returns an empty text if the SCTP module is not loaded.
fn read_table(name: &str) -> String {
    fs::read_to_string(format!("/proc/thread-self/net/sctp/{name}")).unwrap_or_default()
}

/// Parses `ENDPT SOCK STY SST HBKT LPORT UID INODE LADDRS`. Returns a listener for each address, if the
/// socket listens.
fn parse_endpoint(line: &str) -> Vec<LocalSocket> {
    const SST: usize = 3;
    const LPORT: usize = 5;
    const INODE: usize = 7;
    const LADDRS: usize = 8;

    let words: Vec<&str> = line.split_whitespace().collect();
    let number = |column: usize| words.get(column).and_then(|word| word.parse::<u32>().ok());
    let port = number(LPORT).and_then(|port| u16::try_from(port).ok());
    let (Some(LISTENING), Some(port), Some(inode)) = (number(SST), port, number(INODE)) else {
        return Vec::new();
    };

    let addresses = words.iter().skip(LADDRS).filter_map(|word| word.parse::<IpAddr>().ok());
    let listener_on = |ip| LocalSocket {
        proto: Proto::Sctp,
        at: SocketAddr::new(ip, port),
        inode,
    };
    addresses.map(listener_on).collect()
}

/// `ASSOC SOCK STY SST ST HBKT ASSOC-ID TX_QUEUE RX_QUEUE UID INODE LPORT RPORT LADDRS <-> RADDRS ...`
fn parse_association(line: &str) -> Option<Association> {
    const ST: usize = 4;
    const INODE: usize = 10;
    const LPORT: usize = 11;
    const RPORT: usize = 12;

    let words: Vec<&str> = line.split_whitespace().collect();
    let number = |column: usize| words.get(column)?.parse::<u32>().ok();
    let port = |column| u16::try_from(number(column)?).ok();
    Some(Association {
        active: ACTIVE_STATES.contains(&number(ST)?),
        inode: number(INODE)?,
        port: port(LPORT)?,
        remote_port: port(RPORT)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_as_the_kernel_writes_them() {
        assert_eq!(
            parse_endpoint(" ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS"),
            []
        );
        let some = parse_endpoint("ffff8880 ffff8881 2   10  13   3868      0 12345 10.77.16.3 fd77::3 ");
        let told: Vec<String> = some.iter().map(|l| format!("{} {}", l.at, l.inode)).collect();
        assert_eq!(told, ["10.77.16.3:3868 12345", "[fd77::3]:3868 12345"]);
        assert_eq!(
            parse_endpoint("ffff8880 ffff8881 2   7   13   3868      0 12345 0.0.0.0"),
            [],
            "it does not listen"
        );
        let line = "ffff8882 ffff8883 2   1   3  0      17        0        0       0 12346 3868  40001  *10.77.16.3 <-> *198.18.0.9 \t 7500 10 10 0 0 0 0 1 1";
        let a = parse_association(line).unwrap();
        assert_eq!(
            (a.port, a.remote_port, a.is_active(), a.to_local_socket().inode),
            (3868, 40_001, true, 12_346)
        );
        for bad in ["", "a b c", "x x x x y 0 0 0 0 0 0 70000 1"] {
            assert_eq!((parse_endpoint(bad), parse_association(bad)), (vec![], None), "{bad}");
        }
    }
}
