//! Restricts who may open this program's sockets, and identifies the [`Caller`] behind a connection.
//!
//! Access depends only on a socket's group and mode. The caller's identity is passed on to netd for its audit log.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, bail};
use model::{NodeId, api::CallerRole};
use netd_util::{clock::unix_nanos, shell::Word};
use nix::unistd::Group;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};

use crate::{api::Api, listen};

/// Parses a group's name or gid from the command line.
pub(crate) fn parse_group(text: &str) -> anyhow::Result<u32> {
    text.parse().or_else(|_| match Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) => bail!("there is no such group; try: groupadd --system {}", Word(text)),
        Err(e) => bail!("cannot look up the group: {e}; try: its gid"),
    })
}

/// Opens a socket for root and `group`. At no moment can another user connect.
pub(crate) fn listen(path: &Path, group: Option<u32>) -> anyhow::Result<UnixListener> {
    let listener = listen::open(path)?;
    let mode = if group.is_some() { 0o660 } else { 0o600 };
    chown(path, None, group)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .with_context(|| format!("cannot set the group and mode of {}; try: as root", path.display()))?;
    Ok(listener)
}

/// The sender of a request, in the form of netd's streams and of its audit log.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// The node on which the caller runs, or `None` for this node.
    node: Option<NodeId>,
    uid: Option<u32>,
    user: Option<String>,
    pid: Option<i32>,
    role: Option<CallerRole>,
    /// The name of the socket that the caller opened.
    #[serde(default)]
    via: String,
    pub(crate) request_id: Option<String>,
}

impl Caller {
    /// The header that tells netd on whose behalf a request is made. Its value is [`Caller::to_json`].
    pub(crate) const HEADER: &str = "netd-for";

    /// Identifies the local process at the other end of `stream`, which was accepted on the socket named `via`.
    pub(crate) fn of(stream: &UnixStream, via: &str) -> io::Result<Caller> {
        let peer = stream.peer_cred()?;
        Ok(Caller {
            uid: Some(peer.uid()),
            pid: peer.pid().filter(|pid| *pid != 0),
            // dockerd makes each caller root on this node, so a lower role would confine nobody.
            role: Some(CallerRole::Administer),
            via: via.to_owned(),
            ..Caller::default()
        })
    }

    /// Assigns a fresh request id, which links the lines of one request in the audit logs of several nodes.
    pub(crate) fn with_new_request_id(mut self) -> Caller {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let now = unix_nanos();
        self.request_id = Some(format!("{now:x}{:08x}", COUNT.fetch_add(1, Ordering::Relaxed)));
        self
    }

    pub(crate) fn to_json(&self) -> String {
        json!(self).to_string()
    }

    /// Returns the copy of `api` for this caller's request. Its requests to netd name the caller, if that is local.
    pub(crate) fn api(&self, api: &Api) -> Api {
        let mut api = api.clone();
        api.client_pid = self.pid;
        if self.node.is_none() {
            api.netd = api.netd.with_header(Caller::HEADER, &self.to_json());
        }
        api
    }
}
