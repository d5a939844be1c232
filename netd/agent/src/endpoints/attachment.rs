//! What an endpoint stores if it came by `PUT /v1/attachments`.

use std::{collections::BTreeMap, io, net::IpAddr, path::Path};

use kernel::netns::{Netns, boot_id};
use model::{PortRange, PublishAddress, PublishMode, api::PortMapping};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub(crate) owner: String,
    pub(crate) namespace: NamespaceIdentity,
    /// By a number that is unique on this node. The data paths derive their marks from it.
    pub ports: BTreeMap<u16, PortMapping>,
}

/// Tells a namespace from a later one at the same path.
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
        self.boot != boot || Netns::open(path).map_or_else(|e| e.is_absent(), |netns| netns.id().inode != self.inode)
    }
}

/// Whether a mapping answers on this address of the node.
pub fn answers_on(mapping: &PortMapping, address: IpAddr) -> bool {
    let of_family = |own: IpAddr| own.is_unspecified() && own.is_ipv4() == address.is_ipv4();
    mapping.address.is_none_or(|own| own == address || of_family(own))
}

/// The place that a mapping keeps others from. A whole family counts as all addresses.
pub(crate) fn place(mapping: &PortMapping) -> PortRange {
    let single = mapping.address.filter(|address| !address.is_unspecified());
    PortRange {
        first: mapping.published,
        last: mapping.published,
        proto: mapping.proto,
        mode: PublishMode::Host,
        on: single.map_or(PublishAddress::All, PublishAddress::Address),
    }
}
