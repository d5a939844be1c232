//! Lists and removes flows of UDP and SCTP in the maps of the IPVS data path's flow program.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd as _, OwnedFd},
};

use ebpf_abi::{
    Addr,
    ipvs::{Flow, FlowKey, FlowTable, HERE},
};
use mesh::rules::Transport;

use super::{
    BpfError, batch, error::map_error, lru_tables::lock_flow_tables, map_copy::UntypedMap, sys, table_array::TableArray,
};

pub(super) const GATEWAY_CLIENTS: &str = "gateway_clients";

/// A flow of UDP or SCTP, as its task sees it.
#[derive(Debug, Clone, Copy)]
pub struct DatagramFlow {
    pub transport: Transport,
    pub task: SocketAddr,
    pub peer: SocketAddr,
    key: FlowKey,
}

/// The maps in which the flow program records such flows.
#[derive(Debug)]
pub struct DatagramFlows {
    tables: TableArray,
    gateway_clients: OwnedFd,
}

impl DatagramFlows {
    pub(super) fn open(
        tables: TableArray,
        open_map: impl Fn(&'static str) -> Result<OwnedFd, BpfError>,
    ) -> Result<Self, BpfError> {
        Ok(DatagramFlows {
            tables,
            gateway_clients: open_map(GATEWAY_CLIENTS)?,
        })
    }

    /// Opens every table that may hold such a flow, including a predecessor that an interrupted growth has left.
    fn open_tables(&self) -> Result<Vec<UntypedMap>, BpfError> {
        let open_error = || map_error(self.tables.layout.name, "open");
        let mut maps = Vec::new();
        for table in [FlowTable::Transient, FlowTable::Datagrams] {
            maps.extend(self.tables.open_former(table.cell()).map_err(open_error())?);
            maps.push(self.tables.open_table(table.cell()).map_err(open_error())?);
        }
        Ok(maps)
    }

    /// Lists the flows that have come from this node's host, rather than from another node or a gateway.
    pub fn list_from_host(&self) -> Result<Vec<DatagramFlow>, BpfError> {
        let _lock = lock_flow_tables();
        let mut flows = Vec::new();
        let name = self.tables.layout.name;
        for map in self.open_tables()? {
            batch::read_all(map.fd.as_fd(), |key: FlowKey, flow: Flow| {
                let transport = u8::try_from(key.protocol).ok().and_then(Transport::from_number);
                if let Some(transport @ (Transport::Udp | Transport::Sctp)) = transport
                    && flow.ingress == HERE
                {
                    flows.push(DatagramFlow {
                        transport,
                        task: decode_end(key.task, key.task_port),
                        peer: decode_end(key.client, key.client_port),
                        key,
                    });
                }
            })
            .map_err(map_error(name, "read"))?;
        }

        let mut behind_gateways = BTreeSet::new();
        batch::read_all(self.gateway_clients.as_fd(), |key: ebpf_abi::Flow, _: u32| {
            behind_gateways.insert(key.saddr.w);
        })
        .map_err(map_error(GATEWAY_CLIENTS, "read"))?;
        flows.retain(|flow| !behind_gateways.contains(&flow.key.client));
        Ok(flows)
    }

    /// Removes a flow. The program then takes the task's next packet for the start of a flow of its own.
    pub fn remove(&self, flow: &DatagramFlow) -> Result<(), BpfError> {
        let _lock = lock_flow_tables();
        for map in self.open_tables()? {
            sys::delete(map.fd.as_fd(), &flow.key).map_err(map_error(self.tables.layout.name, "delete"))?;
        }
        Ok(())
    }
}

/// `port` is in network byte order.
fn decode_end(address: [u32; 4], port: u16) -> SocketAddr {
    let address = IpAddr::V6(Ipv6Addr::from(Addr { w: address }.octets()));
    SocketAddr::new(address.to_canonical(), u16::from_be(port))
}
