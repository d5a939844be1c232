//! Discovers managers through `dns://name`: the SRV records of `_netd._tcp.name`, or else the name's own addresses.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use dns::stub::{A, AAAA, SRV, encode_query, parse_response};
use futures_util::future::BoxFuture;
use netd_agent::dns_server::{self, ResolvConf};
use netd_config::registry_url::{Url, bad_url};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::{DiscoverError, HOST_TIMEOUT, Registry, valid_addresses};

/// UDP receive buffer, in bytes. Longer answers come over TCP.
const MAX_UDP: usize = 4096;
// Response codes, and flags in the third byte of a message (RFC 1035 4.1.1).
const NOERROR: u8 = 0;
const NXDOMAIN: u8 = 3;
const FLAG_RESPONSE: u8 = 0x80;
const FLAG_TRUNCATED: u8 = 0x02;

pub(super) struct Dns {
    url: Url,
    resolv_conf: PathBuf,
}

impl Dns {
    pub(super) fn new(url: Url, resolv_conf: PathBuf) -> Dns {
        Dns { url, resolv_conf }
    }

    async fn resolve_all(&self) -> Result<Vec<String>, DiscoverError> {
        let conf = dns_server::read_resolv_conf(&self.resolv_conf);
        let mut addresses = Vec::new();
        for host in &self.url.hosts {
            let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
            if name.starts_with('[') {
                return Err(bad_url(host, "is an address, not a name", "dns://managers.example.net").into());
            }
            addresses.extend(self.search(&conf, name, port).await?);
        }
        Ok(valid_addresses(addresses))
    }

    /// Tries `name` with each search domain until one has records. If none has, returns the first error, if any.
    async fn search(&self, conf: &ResolvConf, name: &str, port: &str) -> Result<Vec<String>, DiscoverError> {
        let mut first_error = None;
        for candidate in conf.candidates(name) {
            match self.resolve_name(conf, &candidate, port).await {
                Ok(found) if found.is_empty() => {}
                Ok(found) => return Ok(found),
                Err(e) => {
                    first_error.get_or_insert(e);
                }
            }
        }
        first_error.map_or(Ok(Vec::new()), Err)
    }

    /// Resolves one name: SRV records first, then addresses.
    async fn resolve_name(&self, conf: &ResolvConf, name: &str, port: &str) -> Result<Vec<String>, DiscoverError> {
        // `_service._proto.name` is already the name of an SRV record (RFC 2782).
        if name.starts_with('_') {
            return self.query_servers(conf, name, SRV).await;
        }
        // SRV records have ports of their own, so a port in the URL selects address records.
        if self.url.port_said {
            return self.resolve_addresses(conf, name, port).await;
        }

        // Some resolvers refuse SRV but still answer address queries.
        let srv_error = match self.query_servers(conf, &format!("_netd._tcp.{name}"), SRV).await {
            Ok(found) if found.is_empty() => None,
            Ok(found) => return Ok(found),
            Err(e) => Some(e),
        };

        let addresses = self.resolve_addresses(conf, name, port).await?;
        match srv_error {
            Some(e) if addresses.is_empty() => Err(e),
            _ => Ok(addresses),
        }
    }

    /// Returns the name's IPv4 and IPv6 addresses with `port`. If there are IPv4 ones, the IPv6 query may fail.
    async fn resolve_addresses(&self, conf: &ResolvConf, name: &str, port: &str) -> Result<Vec<String>, DiscoverError> {
        let mut addresses = self.query_servers(conf, name, A).await?;
        match self.query_servers(conf, name, AAAA).await {
            Ok(found) => addresses.extend(found),
            Err(e) if addresses.is_empty() => return Err(e),
            Err(e) => tracing::debug!("{e}"),
        }
        Ok(addresses
            .into_iter()
            .map(|address| format!("{address}:{port}"))
            .collect())
    }

    /// Asks the host's resolvers in turn for records of the type `kind`. An unknown name gives an empty list.
    async fn query_servers(&self, conf: &ResolvConf, name: &str, kind: u16) -> Result<Vec<String>, DiscoverError> {
        let id: [u8; 2] = netd_identity::random().map_err(|e| self.unexpected_answer(e.to_string()))?;
        let query = encode_query(u16::from_be_bytes(id), name, kind)
            .ok_or_else(|| DiscoverError::Url(bad_url(name, "is too long for a name", "a shorter one")))?;

        let mut failures = Vec::new();
        for server in &conf.servers {
            let answer = match timeout(HOST_TIMEOUT, exchange(*server, &query)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(e)) => {
                    failures.push(format!("{server}: {e}"));
                    continue;
                }
                Err(_) => {
                    failures.push(format!("{server}: no answer within {} s", HOST_TIMEOUT.as_secs()));
                    continue;
                }
            };
            match parse_response(&query, &answer, kind) {
                Some((NOERROR | NXDOMAIN, found)) => return Ok(found),
                Some((code, _)) => failures.push(format!("{server}: response code {code}")),
                None => return Err(self.unexpected_answer(format!("cannot parse the answer of {server}"))),
            }
        }
        Err(DiscoverError::Unreachable {
            url: self.url.to_string(),
            why: failures.join("; "),
        })
    }

    fn unexpected_answer(&self, why: String) -> DiscoverError {
        DiscoverError::UnexpectedAnswer {
            url: self.url.to_string(),
            why,
        }
    }
}

/// Queries over UDP, then over TCP if the answer is truncated.
async fn exchange(server: SocketAddr, query: &[u8]) -> std::io::Result<Vec<u8>> {
    let any: SocketAddr = if server.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut buf = vec![0; MAX_UDP];
    loop {
        let len = socket.recv(&mut buf).await?;
        let answer = buf.get(..len).unwrap_or_default();
        let flags = answer.get(2).copied().unwrap_or(0);
        // Ignore forged answers and keep waiting.
        if !has_same_id(answer, query) || flags & FLAG_RESPONSE == 0 {
            continue;
        }
        if flags & FLAG_TRUNCATED != 0 {
            return exchange_over_tcp(server, query).await;
        }
        return Ok(answer.to_vec());
    }
}

fn has_same_id(answer: &[u8], query: &[u8]) -> bool {
    answer.get(..2) == query.get(..2)
}

async fn exchange_over_tcp(server: SocketAddr, query: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let len = u16::try_from(query.len()).map_err(std::io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes(), query].concat()).await?;

    let len = usize::from(stream.read_u16().await?);
    let mut answer = vec![0; len];
    stream.read_exact(&mut answer).await?;
    if has_same_id(&answer, query) {
        Ok(answer)
    } else {
        Err(std::io::Error::other("the answer does not match the query"))
    }
}

impl Registry for Dns {
    fn list(&mut self) -> BoxFuture<'_, Result<Vec<String>, DiscoverError>> {
        Box::pin(self.resolve_all())
    }

    fn announce<'a>(&'a mut self, _addr: &'a str) -> BoxFuture<'a, Result<Duration, DiscoverError>> {
        Box::pin(async move {
            Err(DiscoverError::ReadOnly {
                url: self.url.to_string(),
                why: "netd does not write to DNS zones",
            })
        })
    }

    fn withdraw(&mut self) -> BoxFuture<'_, Result<(), DiscoverError>> {
        Box::pin(async { Ok(()) })
    }
}
