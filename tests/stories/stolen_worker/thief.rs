//! Speaks the nodes' protocols with the keys on a lab host's disk, past all checks of that host's own netd.

use std::net::{SocketAddr, TcpStream, UdpSocket};

use anyhow::{Context, Result};
use lab::{Host, eventually};
use model::{NodeId, NodeRow, Row, RowBody, RowKey, api::CallerRole, row::Datapath};
use netd_gossip::{node::ROWS_TAG, seal::Keyring};
use netd_identity::{Credentials, NodeKey, Tls, Vault};
use netd_rpc::{
    frame,
    message::{ManagerReply, ManagerRequest, NodeReport, ToManager, ToNode},
    node_stream::{LocalSocket, StreamAnswer, StreamRequest},
};
use serde_json::json;
use tests::inspect_node;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

pub(super) const SOON: std::time::Duration = std::time::Duration::from_secs(30);
const GOSSIP_PORT: u16 = 7946;
const MAX_FRAME: usize = 1 << 20;

pub(super) struct Thief<'a> {
    host: &'a Host,
    credentials: Credentials,
    key: NodeKey,
}

impl<'a> Thief<'a> {
    pub(super) fn on(host: &'a Host) -> Result<Thief<'a>> {
        let vault = Vault::open(&host.folder().join("state"))?;
        Ok(Thief {
            host,
            credentials: Credentials::load(&vault)?.context("the host is in no cluster")?,
            key: NodeKey::load_or_create(&vault)?,
        })
    }

    /// Signs the rows, whoever owns them, and sends them in one datagram.
    pub(super) fn gossip(&self, to: &Host, rows: &[(NodeId, NodeRow)]) -> Result<()> {
        let cluster = &self.credentials.cluster;
        let version = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_nanos())?;
        let mut plain = vec![ROWS_TAG];
        for (owner, row) in rows {
            let row = Row {
                owner: *owner,
                key: RowKey::Node,
                version,
                body: RowBody::Node(row.clone()),
            };
            self.key.signer(cluster)?.sign(row)?.encode(&mut plain);
        }
        let packet = Keyring::new(cluster, &self.credentials.gossip)?.seal(netd_identity::random()?, &plain)?;
        let from = self.host.address();
        let socket = self.host.in_network(move || UdpSocket::bind((from, 0)))?;
        socket.send_to(&packet, (to.address(), GOSSIP_PORT))?;
        Ok(())
    }

    /// Asks `target` for a stream to its runner, in the name of root on the first manager.
    pub(super) fn open_runner(&self, target: &Host, to: NodeId) -> Result<StreamAnswer> {
        let request = StreamRequest {
            from: NodeId(1),
            to,
            socket: LocalSocket::Runner(None),
            caller: json!({"uid": 0, "role": "administer"}),
            method: "POST".to_owned(),
            path: "/v1/tasks/web.1/exec".to_owned(),
        };
        block_on(async {
            let mut stream = self.connect(target, GOSSIP_PORT).await?;
            frame::write(&mut stream, &request).await?;
            Ok(frame::read(&mut stream, MAX_FRAME).await?)
        })
    }

    /// Asks the netd of `target` for its own part of the access log, as another netd would. Returns the status.
    pub(super) fn read_access_log(&self, target: &Host, to: NodeId) -> Result<u16> {
        let request = StreamRequest {
            from: NodeId(1),
            to,
            socket: LocalSocket::Api(CallerRole::Read),
            caller: json!({"uid": 0, "role": "administer"}),
            method: "POST".to_owned(),
            path: "/internal/https/logs".to_owned(),
        };
        block_on(async {
            let mut stream = self.connect(target, GOSSIP_PORT).await?;
            frame::write(&mut stream, &request).await?;
            frame::read::<StreamAnswer>(&mut stream, MAX_FRAME).await??;

            frame::write(&mut stream, &json!({})).await?;
            Ok(stream.read_u16().await?)
        })
    }

    /// Sends a report and a query. Returns the status of the answer.
    pub(super) fn query(&self, manager: &Host, report: NodeReport, path: &str) -> Result<u16> {
        let messages = [
            ToManager::Hello {
                edition: None,
                instance: 0,
                revision: 0,
                version: env!("CARGO_PKG_VERSION").to_owned(),
            },
            ToManager::Report(Box::new(report)),
            ToManager::Request {
                id: 1,
                request: ManagerRequest::Query { path: path.into() },
            },
        ];
        block_on(async {
            let mut stream = self.connect(manager, 2377).await?;
            for message in &messages {
                frame::write(&mut stream, message).await?;
            }
            loop {
                if let ToNode::Reply { reply, .. } = frame::read(&mut stream, MAX_FRAME).await?
                    && let ManagerReply::Query { status, .. } = reply?
                {
                    return Ok(status);
                }
            }
        })
    }

    /// Returns when the leader has acted on the report and on earlier rows. Each of its rounds records the machine.
    pub(super) fn report(&self, manager: &Host, mut report: NodeReport) -> Result<()> {
        let node = self.credentials.node.to_string();
        for round in ["first", "second", "third"] {
            report.machine.os = round.to_owned();
            self.query(manager, report.clone(), "/internal/stuck")?;
            eventually("a round of the leader", SOON, || {
                Ok(inspect_node(manager, &node)?.machine.os == round)
            })?;
        }
        Ok(())
    }

    async fn connect(&self, to: &Host, port: u16) -> Result<impl AsyncRead + AsyncWrite + Unpin> {
        let address = SocketAddr::from((to.address(), port));
        let tcp = self
            .host
            .in_network(move || TcpStream::connect_timeout(&address, SOON))?;
        tcp.set_nonblocking(true)?;
        let tls = Tls::new(&self.credentials, &self.key)?;
        Ok(tls.connect(tokio::net::TcpStream::from_std(tcp)?).await?.0)
    }
}

/// A true row of a host. `node inspect` shows its `version`, which tells it from other rows.
pub(super) fn node_row(host: &Host, id: NodeId, version: &str) -> NodeRow {
    NodeRow {
        hostname: host.name().to_owned(),
        datapath_addr: host.address(),
        datapath_port: 4789,
        gossip: (host.address(), GOSSIP_PORT).into(),
        mac: netd_gossip::rows::node_mac(id),
        datapath: Datapath::Ipvs,
        version: version.to_owned(),
        other_addresses: Vec::new(),
    }
}

fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(SOON, work).await? })
}
