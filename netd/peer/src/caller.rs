//! Identifies the sender of an API request, for authorisation and for the audit log.
//!
//! The node whose Unix socket takes a request derives the [`Caller`] from the peer's credentials. The caller then
//! travels with the request or stream to other nodes.

use std::{
    collections::BTreeMap,
    io,
    os::fd::AsFd,
    sync::Mutex,
    time::{Duration, Instant},
};

use axum::http::{HeaderMap, HeaderValue};
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use model::{NodeId, api::CallerRole};
use netd_util::IgnorePoison;
use nix::unistd::{User, geteuid};
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

/// Names the caller between nodes, as JSON. On the socket it has no effect.
pub const CALLER_HEADER: &str = "netd-caller";

/// A proxy that runs as root names its own client in this header, as JSON.
const PROXIED_CLIENT_HEADER: &str = "netd-for";

/// The sender of a request. Every request that reaches a handler has one among its extensions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Caller {
    pub uid: Option<u32>,
    pub user: Option<String>,
    /// The process that connected, if it is visible in netd's pid namespace.
    pub pid: Option<i32>,
    /// What the caller may do; `None` permits nothing.
    pub role: Option<CallerRole>,
    /// The request id as the client wrote it. Between nodes, the header `netd-request` holds a number instead.
    pub request_id: Option<String>,
    /// The socket of the proxy that took the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The node whose socket took the request; `None` outside a cluster.
    #[serde(skip)]
    pub node: Option<NodeId>,
}

impl Caller {
    /// Returns the caller for requests that the leader makes in its own name. If a client caused them, its request
    /// was authorised and audited on arrival.
    pub fn leader() -> Caller {
        Caller {
            role: Some(CallerRole::Operate),
            ..Caller::default()
        }
    }

    /// Identifies a client of the Unix socket by the credentials that it had when it connected.
    ///
    /// Root may administer. Anyone else gets the highest role that `roles` assigns to one of their group ids.
    pub fn on_socket(stream: &UnixStream, roles: &BTreeMap<u32, CallerRole>) -> io::Result<Caller> {
        let peer = stream.peer_cred()?;
        let mut caller = Caller {
            uid: Some(peer.uid()),
            pid: peer.pid().filter(|pid| *pid != 0),
            ..Caller::default()
        };
        caller.role = if caller.is_root() {
            Some(CallerRole::Administer)
        } else {
            let mut groups = kernel::peer_groups::peer_groups(stream.as_fd())?;
            groups.push(peer.gid());
            groups.iter().filter_map(|gid| roles.get(gid)).max().copied()
        };
        Ok(caller)
    }

    /// Reads the caller of a request that `node` has forwarded. `node` must come from the peer's certificate.
    ///
    /// Without [`CALLER_HEADER`] the caller gets `default_role`. With an unreadable one it gets no role.
    pub fn forwarded_by(node: NodeId, headers: &HeaderMap, default_role: CallerRole) -> Caller {
        let mut caller = match headers.get(CALLER_HEADER) {
            Some(json) => serde_json::from_slice(json.as_bytes()).unwrap_or_default(),
            None => Caller {
                role: Some(default_role),
                ..Caller::default()
            },
        };
        caller.node = Some(node);
        caller
    }

    /// Replaces a proxy's uid and pid with those of the client that it names, and removes that header.
    ///
    /// Only root may speak for another user. The role remains the proxy's.
    pub async fn adopt_proxied(&mut self, headers: &mut HeaderMap) {
        let header = headers.remove(PROXIED_CLIENT_HEADER);
        if !self.is_root() {
            return;
        }
        let Some(client) = header.and_then(|json| serde_json::from_slice::<Caller>(json.as_bytes()).ok()) else {
            return;
        };

        self.uid = client.uid;
        self.pid = client.pid;
        self.via = client.via.map(|via| format!("{via:.512}"));
        self.user = user_name(client.uid).await;
    }

    /// Encodes the caller as the value of [`CALLER_HEADER`].
    pub fn to_header(&self) -> HeaderValue {
        let json = serde_json::to_vec(self).unwrap_or_default();
        HeaderValue::from_bytes(&json).unwrap_or(HeaderValue::from_static("{}"))
    }

    /// Whether the caller is root, or the user that netd runs as.
    pub fn is_root(&self) -> bool {
        self.uid.is_some_and(|uid| uid == 0 || uid == geteuid().as_raw())
    }

    /// Whether the caller has at least `role`.
    pub fn may(&self, role: CallerRole) -> bool {
        self.role >= Some(role)
    }
}

/// Looks up a user's name. Returns `None` if it is unknown, or not available in time.
pub async fn user_name(uid: Option<u32>) -> Option<String> {
    static NAMES: Mutex<UserNames> = Mutex::new(UserNames {
        lookups: BTreeMap::new(),
    });
    let lookup = NAMES.lock().ignore_poison().get(uid?);
    lookup.await
}

type NameLookup = Shared<BoxFuture<'static, Option<String>>>;

/// A cache of user names. A lookup may ask a directory server, so it runs in a thread, once for all who wait.
struct UserNames {
    /// The lookup for each uid, with the time at which it started.
    lookups: BTreeMap<u32, (Instant, NameLookup)>,
}

impl UserNames {
    /// The most cached users. Further ones, except root, stay without a name until an entry expires.
    const CAPACITY: usize = 64;
    const LIFETIME: Duration = Duration::from_secs(60);
    /// After this long, requests go on without the name.
    const TIMEOUT: Duration = Duration::from_millis(500);

    /// Starts or joins the lookup of `uid`. The future does not borrow the cache, so await it without the lock.
    fn get(&mut self, uid: u32) -> impl Future<Output = Option<String>> + use<> {
        // An unfinished lookup never expires, so a hung directory server blocks at most one thread for each uid.
        self.lookups
            .retain(|_, (started, lookup)| started.elapsed() < Self::LIFETIME || is_pending(lookup));
        if uid == 0 || self.lookups.len() < Self::CAPACITY {
            self.lookups
                .entry(uid)
                .or_insert_with(|| (Instant::now(), start_lookup(uid)));
        }

        let entry = self.lookups.get(&uid).cloned();
        async move {
            let (started, lookup) = entry?;
            tokio::time::timeout_at((started + Self::TIMEOUT).into(), lookup)
                .await
                .ok()?
        }
    }
}

fn start_lookup(uid: u32) -> NameLookup {
    let lookup = tokio::task::spawn_blocking(move || {
        let user = User::from_uid(uid.into()).ok().flatten()?;
        Some(user.name)
    });
    lookup.map(Result::unwrap_or_default).boxed().shared()
}

fn is_pending(lookup: &NameLookup) -> bool {
    lookup.clone().now_or_never().is_none()
}
