//! Discovery through ZooKeeper. Each manager has an ephemeral node, deleted with its session.

mod jute;
#[cfg(test)]
mod tests;

use std::{
    io::{Error, ErrorKind, Result},
    time::Duration,
};

use futures_util::future::BoxFuture;
use jute::{JuteReader, JuteWriter};
use netd_config::registry_url::{MAX_ADDRESSES, Url};
use netd_rpc::frame;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    sync::oneshot,
    task::JoinHandle,
    time::{interval, timeout},
};

use super::{DiscoverError, FOLDER, HOST_TIMEOUT, Registry, hosts::Hosts, valid_addresses};

/// In bytes; ZooKeeper's `jute.maxbuffer`.
const MAX_MESSAGE: usize = 1 << 20;
/// Session timeout for a lookup.
const LOOKUP_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Zk {
    hosts: Hosts,
    announcement: Option<ZkAnnouncement>,
}

/// An announcement: the task keeps its session alive.
struct ZkAnnouncement {
    addr: String,
    /// How long its session outlives its connection.
    session_timeout: Duration,
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Zk {
    pub(super) fn new(url: Url) -> Zk {
        Zk {
            hosts: Hosts::new(url),
            announcement: None,
        }
    }

    fn folder(&self) -> String {
        match self.hosts.url.path.as_str() {
            "" => format!("/{FOLDER}"),
            path => format!("/{path}/{FOLDER}"),
        }
    }

    async fn open_session(&self, session_timeout: Duration) -> std::result::Result<ZkSession, DiscoverError> {
        let open = async |host: String| ZkSession::open(&host, session_timeout).await;
        self.hosts.try_each(open).await
    }

    fn unexpected_answer(&self, e: &Error) -> DiscoverError {
        DiscoverError::UnexpectedAnswer {
            url: self.hosts.url.to_string(),
            why: e.to_string(),
        }
    }

    /// Announces `addr` in a new session, unless a live session announces it already. Returns the session's timeout.
    async fn register(&mut self, addr: &str) -> std::result::Result<Duration, DiscoverError> {
        let announcement = self
            .announcement
            .as_ref()
            .filter(|announcement| announcement.addr == addr && !announcement.task.is_finished());
        if let Some(announcement) = announcement {
            return Ok(announcement.session_timeout);
        }

        self.release().await;
        let mut session = self.open_session(self.hosts.url.ttl).await?;
        let created = session.create_entry(&self.folder(), addr).await;
        created.map_err(|e| self.unexpected_answer(&e))?;

        let (end, ended) = oneshot::channel();
        let session_timeout = session.session_timeout;
        let task = netd_support::sync::spawn(session.keep_alive(ended));
        self.announcement = Some(ZkAnnouncement {
            addr: addr.to_owned(),
            session_timeout,
            end,
            task,
        });
        Ok(session_timeout)
    }

    /// Closes the announcement's session, which deletes its node.
    async fn release(&mut self) {
        if let Some(ZkAnnouncement { end, task, .. }) = self.announcement.take() {
            let _ = end.send(());
            let _ = timeout(HOST_TIMEOUT, task).await;
        }
    }
}

impl Registry for Zk {
    fn list(&mut self) -> BoxFuture<'_, std::result::Result<Vec<String>, DiscoverError>> {
        Box::pin(async move {
            let mut session = self.open_session(LOOKUP_SESSION_TIMEOUT).await?;
            let found = session
                .children(&self.folder())
                .await
                .map_err(|e| self.unexpected_answer(&e))?;
            let _ = session.close().await;
            Ok(valid_addresses(found))
        })
    }

    fn announce<'a>(&'a mut self, addr: &'a str) -> BoxFuture<'a, std::result::Result<Duration, DiscoverError>> {
        Box::pin(self.register(addr))
    }

    fn lost(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match &mut self.announcement {
                Some(announcement) => drop((&mut announcement.task).await),
                None => std::future::pending().await,
            }
            self.announcement = None;
        })
    }

    fn withdraw(&mut self) -> BoxFuture<'_, std::result::Result<(), DiscoverError>> {
        Box::pin(async move {
            self.release().await;
            Ok(())
        })
    }
}

/// A connection with its own session. Handles one request at a time.
struct ZkSession {
    stream: TcpStream,
    /// The id of the last request, which its response repeats.
    xid: i32,
    /// The session timeout that the server granted.
    session_timeout: Duration,
}

impl ZkSession {
    async fn open(host: &str, session_timeout: Duration) -> Result<ZkSession> {
        let mut stream = TcpStream::connect(host).await?;
        stream.set_nodelay(true)?;
        let ms = i32::try_from(session_timeout.as_millis()).unwrap_or(i32::MAX);
        stream.write_all(&jute::connect(ms)).await?;

        let answer = read_message(&mut stream).await?;
        let granted = granted_timeout(&answer).ok_or_else(invalid_response)?;
        if granted.is_zero() {
            return Err(Error::other("the session was refused"));
        }
        Ok(ZkSession {
            stream,
            xid: 0,
            session_timeout: granted,
        })
    }

    /// Returns the response body, or the server's error code.
    async fn call(
        &mut self,
        op: i32,
        body: impl FnOnce(JuteWriter) -> JuteWriter,
    ) -> Result<std::result::Result<Vec<u8>, i32>> {
        self.xid = self.xid.wrapping_add(1).max(1);
        let xid = self.xid;
        let exchange = async {
            self.stream
                .write_all(&body(JuteWriter::request(xid, op)).frame())
                .await?;
            loop {
                let message = read_message(&mut self.stream).await?;
                let mut reader = JuteReader(&message);
                let reply_xid = reader.int().ok_or_else(invalid_response)?;
                let _zxid = reader.long().ok_or_else(invalid_response)?;
                let code = reader.int().ok_or_else(invalid_response)?;
                match reply_xid {
                    _ if reply_xid == xid => return Ok(if code == 0 { Ok(reader.0.to_vec()) } else { Err(code) }),
                    jute::PING_XID | jute::EVENT_XID => {}
                    _ => return Err(invalid_response()),
                }
            }
        };
        timeout(HOST_TIMEOUT, exchange).await?
    }

    /// Creates the ephemeral node for `addr` in `folder`, and any missing parents.
    async fn create_entry(&mut self, folder: &str, addr: &str) -> Result<()> {
        let parents = folder.match_indices('/').skip(1).map(|(end, _)| &folder[..end]);
        for parent in parents.chain([folder]) {
            self.create(parent, b"", jute::PERSISTENT).await?;
        }

        let path = format!("{folder}/{addr}");
        if !self.create(&path, addr.as_bytes(), jute::EPHEMERAL).await? {
            // A session from this node's previous run still owns the node.
            self.delete(&path).await?;
            if !self.create(&path, addr.as_bytes(), jute::EPHEMERAL).await? {
                return Err(Error::other(format!("another session holds {path}")));
            }
        }
        Ok(())
    }

    /// Returns `false` if the node already exists.
    async fn create(&mut self, path: &str, data: &[u8], mode: i32) -> Result<bool> {
        let body = |writer: JuteWriter| writer.bytes(path.as_bytes()).bytes(data).open_to_all().int(mode);
        match self.call(jute::CREATE, body).await? {
            Ok(_) => Ok(true),
            Err(jute::NODE_EXISTS) => Ok(false),
            Err(code) => Err(refused("create", path, code)),
        }
    }

    async fn delete(&mut self, path: &str) -> Result<()> {
        let body = |writer: JuteWriter| writer.bytes(path.as_bytes()).int(jute::ANY_VERSION);
        match self.call(jute::DELETE, body).await? {
            Ok(_) | Err(jute::NO_NODE) => Ok(()),
            Err(code) => Err(refused("delete", path, code)),
        }
    }

    async fn children(&mut self, path: &str) -> Result<Vec<String>> {
        match self
            .call(jute::GET_CHILDREN, |writer| writer.bytes(path.as_bytes()).flag(false))
            .await?
        {
            Ok(body) => JuteReader(&body).strings(MAX_ADDRESSES).ok_or_else(invalid_response),
            Err(jute::NO_NODE) => Ok(Vec::new()),
            Err(code) => Err(refused("list", path, code)),
        }
    }

    async fn close(mut self) -> Result<()> {
        self.call(jute::CLOSE, |writer| writer).await.map(|_| ())
    }

    /// Sends pings until `end` fires or the connection breaks.
    async fn keep_alive(mut self, mut end: oneshot::Receiver<()>) {
        let mut ping_timer = interval(self.session_timeout / 3);
        loop {
            tokio::select! {
                _ = &mut end => {
                    let _ = self.close().await;
                    return;
                }
                _ = ping_timer.tick() => {
                    let ping = JuteWriter::request(jute::PING_XID, jute::PING).frame();
                    let pinged = timeout(HOST_TIMEOUT, async {
                        self.stream.write_all(&ping).await?;
                        read_message(&mut self.stream).await
                    });
                    if !matches!(pinged.await, Ok(Ok(_))) {
                        return;
                    }
                }
            }
        }
    }
}

/// Reads the session timeout from the connect response; 0 means refused.
fn granted_timeout(message: &[u8]) -> Option<Duration> {
    let mut reader = JuteReader(message);
    let _protocol = reader.int()?;
    let ms = u64::try_from(reader.int()?).ok()?;
    let _session = reader.long()?;
    let _password = reader.bytes()?;
    Some(Duration::from_millis(ms))
}

/// Parses a message as every kind of response, for the fuzzer.
pub(super) fn parse_for_fuzzing(message: &[u8]) {
    let _ = granted_timeout(message);
    let mut reader = JuteReader(message);
    if let (Some(_), Some(_), Some(_)) = (reader.int(), reader.long(), reader.int()) {
        let _ = reader.strings(MAX_ADDRESSES);
    }
}

fn invalid_response() -> Error {
    Error::new(ErrorKind::InvalidData, "not a valid ZooKeeper response")
}

fn refused(what: &str, path: &str, code: i32) -> Error {
    Error::other(format!("it refuses to {what} {path} (code {code})"))
}

async fn read_message(stream: &mut TcpStream) -> Result<Vec<u8>> {
    frame::read_bytes(stream, MAX_MESSAGE).await
}
