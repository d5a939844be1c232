//! The messages between the rig and its agents.
//!
//! An agent, `netmodel-agent`, runs in each task and on each machine. It connects to a Unix socket of the rig, which no
//! fault of the network can affect. Each message is a line of JSON.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::spec::{Family, Listener, Protocol};

/// The rig's socket, at the same path on all of the lab's machines.
pub const CONTROL_SOCKET: &str = "/run/netmodel.sock";

/// Names one probe. It travels in the probe's packet, so that servers can report what they hear.
pub type ProbeId = u64;

/// From the rig to an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Order {
    Connect {
        id: ProbeId,
        from: Option<SocketAddr>,
        to: SocketAddr,
        protocol: Protocol,
        /// Keeps the socket after the answer, for [`Order::Repeat`].
        keep: bool,
    },
    /// Sends another request on the socket that the probe `flow` has kept.
    Repeat {
        id: ProbeId,
        flow: ProbeId,
    },
    /// Closes the socket that the probe `flow` has kept.
    Close {
        flow: ProbeId,
    },
    Lookup {
        id: ProbeId,
        name: String,
        family: Family,
    },
    Multicast {
        id: ProbeId,
        from: IpAddr,
        to: IpAddr,
    },
    /// Closes the listeners of a task, or opens them again. Its accepted connections stay.
    Listen(bool),
    /// Counts plain tunnel packets on all devices, until the round ends.
    WatchWire,
    /// The agent answers with [`Report::Confirmed`], and has then started all earlier probes.
    Confirm,
    /// Gives up the probes that still wait. The agent answers with [`Report::RoundEnded`].
    EndRound,
}

/// From an agent to the rig.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Report {
    /// The first message, once all listeners are open.
    Hello(Hello),
    /// The agent, as a server, has received a request.
    Heard {
        id: ProbeId,
        port: u16,
        source: IpAddr,
    },
    /// The agent, as a client, has finished a probe.
    Ended {
        id: ProbeId,
        ending: Ending,
    },
    Confirmed,
    /// The agent has reported all that it has received so far.
    RoundEnded {
        plain_tunnel_packets: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The task's id, or the name that the rig has given to a machine's agent.
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub listeners: Vec<Listener>,
    pub gateway: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    Answered,
    /// A multicast packet has left. It expects no answer.
    Sent,
    /// The name exists. It may have no address of that family.
    Resolved(Vec<IpAddr>),
    NoSuchName,
    /// The socket's error, such as a refusal.
    Failed(String),
}
