//! Deletes single UDP flows of IPVS, for which the kernel has no command.
//!
//! IPVS forgets the flows of a destination that is removed. And its *sync daemon*, which is meant for a standby
//! balancer, replaces a flow when a message names another destination for it (`ip_vs_proc_conn` in
//! net/netfilter/ipvs/ip_vs_sync.c). So this module runs that daemon on `lo` for a moment, leads the flows to a
//! temporary destination, and removes that.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

use mesh::ipvs::{
    Dest, DestKey, Family, Forward, IpvsService, IpvsTable, MARK_BASE, Mark, SchedFlags, Scheduler, ServiceKey,
    VIP_MARKS, plan,
};
use model::{Proto, problem::Explain};
use nix::errno::Errno;

use super::{
    Ipvs, IpvsError, StepError,
    flows::Connection,
    genl::netlink_error,
    message::{command, top},
};
use crate::netlink::NetlinkError;

/// The last mark of published ports, which no cluster reaches. After a crash, the next plan removes its services.
const TEMPORARY_MARK: Mark = MARK_BASE + VIP_MARKS - 1;
const TEMPORARY_PORT: u16 = 9;

// From linux/ip_vs.h.
const IPVS_DAEMON_ATTR_STATE: u16 = 1;
const IPVS_DAEMON_ATTR_MCAST_IFN: u16 = 2;
const IPVS_DAEMON_ATTR_SYNC_ID: u16 = 3;
const IP_VS_STATE_BACKUP: u32 = 2;

/// `IP_VS_SYNC_GROUP` and `IP_VS_SYNC_PORT`.
const DAEMON_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::new(224, 0, 0, 81), 8848);
const SYNC_VERSION: u8 = 1;
/// The sizes of `struct ip_vs_sync_mesg`, `ip_vs_sync_v4` and `ip_vs_sync_v6`.
const HEADER_LEN: usize = 8;
const IPV4_FLOW_LEN: u16 = 36;
const IPV6_FLOW_LEN: u16 = 72;

const FLOWS_PER_MESSAGE: usize = u8::MAX as usize;
/// The daemon acknowledges nothing, so it gets this long for each message.
const MESSAGE_PAUSE: Duration = Duration::from_millis(5);

/// Flows could not be deleted.
#[derive(Debug, thiserror::Error)]
pub enum DeletionError {
    #[error("cannot read the flows of IPVS")]
    Read(#[source] io::Error),
    #[error("cannot send to the sync daemon of IPVS")]
    Send(#[source] io::Error),
    #[error(transparent)]
    Ipvs(#[from] IpvsError),
    #[error(transparent)]
    Step(#[from] StepError),
}

impl Explain for DeletionError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Ipvs(e) => e.remedy(),
            Self::Step(e) => e.remedy(),
            Self::Read(_) | Self::Send(_) => None,
        }
    }
}

/// Deletes UDP flows of the calling thread's namespace, which needs the sysctl `expire_nodest_conn`.
///
/// A busy kernel may miss some, so the caller should check again later.
pub fn delete_udp_flows(flows: &[Connection]) -> Result<(), DeletionError> {
    let mut ipvs = Ipvs::open()?;
    let empty = IpvsTable::default();
    let temporary = build_temporary_table(flows);
    let replaced = change_table(&mut ipvs, &empty, &temporary).and_then(|()| replace_flows(&mut ipvs, flows));
    let removed = change_table(&mut ipvs, &temporary, &empty);
    replaced.and(removed)
}

/// IPVS silently drops a client's packet to a loopback address. At any other address it could be refused.
fn temporary_address(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::LOCALHOST.into(),
        Family::V6 => Ipv6Addr::LOCALHOST.into(),
    }
}

fn build_temporary_table(flows: &[Connection]) -> IpvsTable {
    let mut table = IpvsTable::default();
    for family in flows.iter().map(|flow| Family::of(flow.client.ip())) {
        let key = DestKey {
            address: temporary_address(family),
            port: TEMPORARY_PORT,
        };
        let dest = Dest {
            weight: 0,
            forward: Forward::Masquerade,
        };
        table
            .services
            .entry(ServiceKey::by_mark(TEMPORARY_MARK, family))
            .or_insert_with(|| IpvsService {
                scheduler: Scheduler::None,
                flags: SchedFlags::default(),
                timeout: 0,
                dests: [(key, dest)].into(),
            });
    }
    table
}

fn change_table(ipvs: &mut Ipvs, from: &IpvsTable, to: &IpvsTable) -> Result<(), DeletionError> {
    match ipvs.apply(&plan(from, to)).failed.into_iter().next() {
        Some((_, e)) => Err(e.into()),
        None => Ok(()),
    }
}

/// Leads the flows to the temporary destination. The daemon must stop before that goes, because a late message would
/// make a flow without a destination, which no removal ends.
fn replace_flows(ipvs: &mut Ipvs, flows: &[Connection]) -> Result<(), DeletionError> {
    control_daemon(ipvs, command::NEW_DAEMON).map_err(netlink_error("start the sync daemon"))?;
    let sent = send_flows(flows);
    control_daemon(ipvs, command::DEL_DAEMON).map_err(netlink_error("stop the sync daemon"))?;
    sent.map_err(DeletionError::Send)
}

fn control_daemon(ipvs: &mut Ipvs, command: u8) -> Result<(), NetlinkError> {
    let request = ipvs.0.family().request(command, |writer| {
        writer.nest(top::DAEMON, |daemon| {
            daemon
                .bytes(IPVS_DAEMON_ATTR_STATE, &IP_VS_STATE_BACKUP.to_ne_bytes())
                .string(IPVS_DAEMON_ATTR_MCAST_IFN, "lo")
                .bytes(IPVS_DAEMON_ATTR_SYNC_ID, &0u32.to_ne_bytes());
        });
    });

    match ipvs.0.execute(&[request])?.pop() {
        // A crash may have left a daemon. One that is stopped before it has run reports EINTR.
        Some(Err(refusal)) if !matches!(refusal.errno, Errno::EEXIST | Errno::EINTR) => {
            Err(NetlinkError::Refused(refusal))
        }
        _ => Ok(()),
    }
}

fn send_flows(flows: &[Connection]) -> io::Result<()> {
    // Multicast leaves by the device that has its source address.
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    for batch in flows.chunks(FLOWS_PER_MESSAGE) {
        let body = Vec::from_iter(batch.iter().flat_map(encode_flow));
        let [size_high, size_low] = ((HEADER_LEN + body.len()) as u16).to_be_bytes();
        let header: [u8; HEADER_LEN] = [0, 0, size_high, size_low, batch.len() as u8, SYNC_VERSION, 0, 0];

        socket.send_to(&[header.as_slice(), &body].concat(), DAEMON_ADDRESS)?;
        std::thread::sleep(MESSAGE_PAUSE);
    }
    Ok(())
}

fn encode_flow(
    Connection {
        client, destination, ..
    }: &Connection,
) -> Vec<u8> {
    /// Masquerading. With the flag "inactive", the daemon would keep the present flow.
    const FLAGS: u32 = 0;
    const STATE: u16 = 0;
    const TIMEOUT_SECONDS: u32 = 1;

    let length = if client.is_ipv6() { IPV6_FLOW_LEN } else { IPV4_FLOW_LEN };
    let mut bytes = vec![u8::from(client.is_ipv6()), Proto::Udp.number()];
    bytes.extend(length.to_be_bytes());
    bytes.extend(FLAGS.to_be_bytes());
    for field in [STATE, client.port(), destination.port(), TEMPORARY_PORT] {
        bytes.extend(field.to_be_bytes());
    }
    bytes.extend(TEMPORARY_MARK.to_be_bytes());
    bytes.extend(TIMEOUT_SECONDS.to_be_bytes());

    for address in [
        client.ip(),
        destination.ip(),
        temporary_address(Family::of(client.ip())),
    ] {
        match address {
            IpAddr::V4(address) => bytes.extend(address.octets()),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
    }
    bytes
}
