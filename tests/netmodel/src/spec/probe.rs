//! The questions that the model answers.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use super::machines::CONTAINER_HOST;
use super::{Family, NetworkId, Node, Protocol, ServiceId, TaskId};

/// A place in which a program runs. Each is a client and a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Neighbour,
    Internet,
    /// The plain container of one node.
    Container,
    Host(Node),
    Task(TaskId),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Neighbour => f.write_str("a machine on the nodes' link"),
            Place::Internet => f.write_str("a machine behind the router"),
            Place::Container => write!(f, "a plain container on {CONTAINER_HOST}"),
            Place::Host(node) => write!(f, "the host {node}"),
            Place::Task(task) => write!(f, "the task {task}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    Connection(Connection),
    Lookup(Lookup),
    Multicast(Multicast),
}

impl Probe {
    pub fn client(&self) -> Place {
        match self {
            Probe::Connection(connection) => connection.client,
            Probe::Lookup(lookup) => Place::Task(lookup.client),
            Probe::Multicast(multicast) => Place::Task(multicast.sender),
        }
    }
}

/// One request and its reply, on a new TCP connection or a new, connected UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    pub client: Place,
    pub source: Source,
    pub to: SocketAddr,
    pub protocol: Protocol,
}

impl Connection {
    pub fn family(&self) -> Family {
        Family::of(self.to.ip())
    }
}

/// What a client binds its socket to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Nothing: its kernel chooses.
    Any,
    /// This port. No prediction depends on it, not even if a service has published it.
    Port(u16),
    /// The address of [the task's office](ServiceId::office).
    ///
    /// For a gateway, the model covers only the VIPs of other services. Any other server would need a route of its own
    /// to answer.
    Office,
}

/// A query for A or AAAA records, at the task's resolver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lookup {
    pub client: TaskId,
    pub name: Name,
    pub family: Family,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    /// A name of the cluster, such as `tasks.s1.front`.
    Cluster {
        prefix: Prefix,
        base: BaseName,
        network: Option<NetworkId>,
    },
    /// [`FOREIGN_NAME`](super::machines::FOREIGN_NAME).
    Foreign,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefix {
    None,
    Tasks,
    Slot(u32),
}

impl Prefix {
    pub(super) fn covers(self, slot: u32) -> bool {
        !matches!(self, Prefix::Slot(named) if named != slot)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaseName {
    Service(ServiceId),
    Alias(&'static str),
}

/// One datagram to [the group's port](super::machines::GROUP_PORT) at a multicast or broadcast address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Multicast {
    pub sender: TaskId,
    /// The network whose interface the sender chooses.
    pub network: NetworkId,
    pub to: IpAddr,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Name::Cluster { prefix, base, network } = self else {
            return f.write_str(super::machines::FOREIGN_NAME);
        };

        match prefix {
            Prefix::None => {}
            Prefix::Tasks => f.write_str("tasks.")?,
            Prefix::Slot(slot) => write!(f, "{slot}.")?,
        }
        match base {
            BaseName::Service(service) => write!(f, "{service}")?,
            BaseName::Alias(alias) => f.write_str(alias)?,
        }
        network.map_or(Ok(()), |network| write!(f, ".{network}"))
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.client())?;
        match self {
            Probe::Connection(connection) => {
                write!(f, "calls {}/{}", connection.to, connection.protocol)?;
                match connection.source {
                    Source::Any => Ok(()),
                    Source::Port(port) => write!(f, " from port {port}"),
                    Source::Office => f.write_str(" from the office's address"),
                }
            }
            Probe::Lookup(lookup) => write!(f, "looks up {} for {:?}", lookup.name, lookup.family),
            Probe::Multicast(multicast) => write!(f, "sends to {} on {}", multicast.to, multicast.network),
        }
    }
}
