//! The extra state of an *attachment*: an endpoint that a container runtime created with `PUT /v1/attachments`.

use std::{collections::BTreeMap, io, net::IpAddr, path::Path};

use kernel::netns::{Netns, boot_id};
use model::{PortRange, PublishAddress, PublishMode, api::PortMapping};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// A text by which the client finds its attachments again.
    pub(crate) owner: String,
    pub(crate) namespace: NamespaceIdentity,
    /// The port mappings, by a number that is unique on this node. The data paths derive packet marks from it.
    pub ports: BTreeMap<u16, PortMapping>,
}

/// Distinguishes a network namespace from a later one at the same path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamespaceIdentity {
    inode: u64,
    boot: String,
}

impl NamespaceIdentity {
    pub(crate) fn of(netns: &Netns) -> io::Result<Self> {
        Ok(NamespaceIdentity {
            inode: netns.id().inode,
            boot: boot_id()?,
        })
    }

    /// Whether `path` certainly does not lead to this namespace. `boot` is the id of the present boot.
    pub(crate) fn is_gone_from(&self, path: &Path, boot: &str) -> bool {
        if self.boot != boot {
            return true;
        }
        match Netns::open(path) {
            Ok(netns) => netns.id().inode != self.inode,
            Err(e) => e.is_absent(),
        }
    }
}

/// Whether a mapping answers on this address of the node.
pub fn answers_on(mapping: &PortMapping, address: IpAddr) -> bool {
    match mapping.address {
        None => true,
        Some(bound) if bound.is_unspecified() => bound.is_ipv4() == address.is_ipv4(),
        Some(bound) => bound == address,
    }
}

/// The host address and port that a mapping reserves. The wildcard of one family reserves all addresses.
pub(crate) fn reserved_range(mapping: &PortMapping) -> PortRange {
    let single = mapping.address.filter(|address| !address.is_unspecified());
    PortRange {
        first: mapping.published,
        last: mapping.published,
        proto: mapping.proto,
        mode: PublishMode::Host,
        on: single.map_or(PublishAddress::All, PublishAddress::Address),
    }
}
