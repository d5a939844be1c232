//! A simulated node's identity, and its way into the cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, anyhow};
use model::intent::{Availability, Machine};
use model::spec::Resources;
use model::{NodeId, Vni};
use netd_agent::join_client::{self, JoinOffer, Joined};
use netd_gossip::rows::RowSigner;
use netd_identity::{JoinToken, NodeKey, Tls};
use netd_rpc::message::{ManagerRequest, NodeReport, ToManager, ToNode};
use netd_rpc::{MAX_MESSAGE_TO_NODE, frame};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
pub(crate) const GOSSIP_PORT: u16 = 7946;
pub(crate) const RETRY: Duration = Duration::from_secs(1);
const TRIES: usize = 20;

#[derive(clap::Args)]
pub(crate) struct Entry {
    #[arg(long)]
    token: String,
    #[arg(long)]
    pub(crate) manager: SocketAddr,
    /// The network of all tasks.
    #[arg(long)]
    vni: u32,
    /// Address blocks that each node takes.
    #[arg(long)]
    blocks: u64,
}

impl Entry {
    fn token(&self) -> anyhow::Result<JoinToken> {
        self.token.parse().map_err(|e| anyhow!("--token: {e}"))
    }

    pub(crate) fn vni(&self) -> anyhow::Result<Vni> {
        Ok(Vni::try_from(self.vni)?)
    }
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) hostname: String,
    pub(crate) gossip: SocketAddr,
    pub(crate) tls: Tls,
    pub(crate) signer: RowSigner,
    key: NodeKey,
}

fn offer(hostname: &str, address: SocketAddr) -> JoinOffer<'_> {
    JoinOffer {
        hostname,
        rpc: SocketAddr::new(address.ip(), 2377),
        availability: Availability::Active,
        behind_nat: false,
    }
}

async fn retry<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    for _ in 1..TRIES {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(e) => eprintln!("trying again: {e:#}"),
        }
        tokio::time::sleep(RETRY).await;
    }
    attempt().await
}

impl Node {
    pub(crate) async fn join(entry: &Entry, address: Ipv4Addr) -> anyhow::Result<Node> {
        let (key, token) = (NodeKey::generate()?, entry.token()?);
        let (hostname, gossip) = (
            format!("sim-{:x}", address.to_bits()),
            SocketAddr::from((address, GOSSIP_PORT)),
        );
        let offer = offer(&hostname, gossip);
        let (credentials, ..) =
            retry(async || Ok(join_client::request_certificate(&token, entry.manager, &key, &offer).await?)).await?;
        let node = Node {
            id: credentials.node,
            hostname,
            gossip,
            tls: Tls::new(&credentials, &key)?,
            signer: key.signer(&credentials.cluster)?,
            key,
        };
        retry(async || node.take_blocks(entry).await).await?;
        Ok(node)
    }

    /// Also reports the machine, which the leader writes to the log.
    async fn take_blocks(&self, entry: &Entry) -> anyhow::Result<()> {
        // A node that is ahead of the log gets no intent.
        let mut stream = self.open_stream(entry.manager, || u64::MAX).await?;
        frame::write(&mut stream, &ToManager::Report(Box::new(self.report()))).await?;
        for id in 0..entry.blocks {
            let request = ManagerRequest::NeedBlock { vni: entry.vni()? };
            frame::write(&mut stream, &ToManager::Request { id, request }).await?;
        }
        let mut granted = 0;
        while granted < entry.blocks {
            if let ToNode::Reply { reply, .. } = frame::read(&mut stream, MAX_MESSAGE_TO_NODE).await? {
                reply.context("asking for a block")?;
                granted += 1;
            }
        }
        Ok(())
    }

    pub(crate) async fn open_stream(
        &self,
        manager: SocketAddr,
        revision: impl FnOnce() -> u64,
    ) -> anyhow::Result<TlsStream<TcpStream>> {
        let tcp = TcpStream::connect(manager).await?;
        tcp.set_nodelay(true)?;
        let (mut stream, _) = self.tls.connect(tcp).await?;
        frame::write(
            &mut stream,
            &ToManager::Hello {
                edition: None,
                instance: 0,
                revision: revision(),
                version: VERSION.to_owned(),
            },
        )
        .await?;
        Ok(stream)
    }

    /// Joins again, which returns the intent and the gossip keys.
    pub(crate) async fn fetch_intent(&self, entry: &Entry) -> anyhow::Result<Joined> {
        let (token, offer) = (entry.token()?, offer(&self.hostname, self.gossip));
        retry(async || Ok(join_client::join(&token, entry.manager, &self.key, &offer).await?)).await
    }

    /// A report without tasks.
    pub(crate) fn report(&self) -> NodeReport {
        NodeReport {
            machine: Machine {
                os: "linux".to_owned(),
                arch: std::env::consts::ARCH.to_owned(),
                capacity: Resources {
                    cpu_milli: 8000,
                    memory: 32 << 30,
                },
                address: Some(self.gossip.ip()),
            },
            ..NodeReport::default()
        }
    }
}
