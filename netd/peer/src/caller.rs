//! The sender of a request, and its role.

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
const FOR_HEADER: &str = "netd-for";

/// An extension of every request that reaches a handler.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Caller {
    pub uid: Option<u32>,
    pub user: Option<String>,
    /// The process that connected, if it is visible in netd's pid namespace.
    pub pid: Option<i32>,
    pub role: Option<CallerRole>,
    /// As the client wrote it. Between nodes `netd-request` is a number.
    pub request_id: Option<String>,
    /// The socket of the proxy that took the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The node whose socket took the request; `None` outside a cluster.
    #[serde(skip)]
    pub node: Option<NodeId>,
}

impl Caller {
    /// The leader acts in its own name. A client's request was authorised and audited when it came.
    pub fn leader() -> Caller {
        Caller {
            role: Some(CallerRole::Operate),
            ..Caller::default()
        }
    }

    /// The credentials that the peer had when it connected. `roles` has the role of each gid.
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

    /// The caller as another node describes it, with the role `unnamed` if it does not. `node` is from its certificate.
    pub fn behind(node: NodeId, headers: &HeaderMap, unnamed: CallerRole) -> Caller {
        let mut caller = match headers.get(CALLER_HEADER) {
            Some(json) => serde_json::from_slice(json.as_bytes()).unwrap_or_default(),
            None => Caller {
                role: Some(unnamed),
                ..Caller::default()
            },
        };
        caller.node = Some(node);
        caller
    }

    /// Takes the uid and pid of a proxy's client. The role stays, and other users than root stay themselves.
    pub async fn adopt_proxied(&mut self, headers: &mut HeaderMap) {
        let header = headers.remove(FOR_HEADER).filter(|_| self.is_root());
        let Some(client) = header.and_then(|json| serde_json::from_slice::<Caller>(json.as_bytes()).ok()) else {
            return;
        };
        (self.uid, self.pid) = (client.uid, client.pid);
        self.via = client.via.map(|via| format!("{via:.512}"));
        self.user = user_name(client.uid).await;
    }

    pub fn to_header(&self) -> HeaderValue {
        let json = serde_json::to_vec(self).unwrap_or_default();
        HeaderValue::from_bytes(&json).unwrap_or(HeaderValue::from_static("{}"))
    }

    pub fn is_root(&self) -> bool {
        self.uid.is_some_and(|uid| uid == 0 || uid == geteuid().as_raw())
    }

    pub fn may(&self, role: CallerRole) -> bool {
        self.role >= Some(role)
    }
}

pub async fn user_name(uid: Option<u32>) -> Option<String> {
    static NAMES: Mutex<UserNames> = Mutex::new(UserNames(BTreeMap::new()));
    let lookup = NAMES.lock().ignore_poison().get(uid?);
    lookup.await
}

type NameLookup = Shared<BoxFuture<'static, Option<String>>>;

/// A cache of user names. A lookup may ask a directory server, so it runs in a thread, once for all who wait.
struct UserNames(BTreeMap<u32, (Instant, NameLookup)>);

impl UserNames {
    /// Further users stay without a name until an entry expires.
    const CAPACITY: usize = 64;
    const LIFETIME: Duration = Duration::from_secs(60);
    /// After this long, requests go on without the name.
    const TIMEOUT: Duration = Duration::from_millis(500);

    fn get(&mut self, uid: u32) -> impl Future<Output = Option<String>> + use<> {
        let hangs = |lookup: &NameLookup| lookup.clone().now_or_never().is_none();
        self.0
            .retain(|_, (started, lookup)| started.elapsed() < Self::LIFETIME || hangs(lookup));
        if uid == 0 || self.0.len() < Self::CAPACITY {
            self.0.entry(uid).or_insert_with(|| {
                let lookup = tokio::task::spawn_blocking(move || Some(User::from_uid(uid.into()).ok()??.name));
                (Instant::now(), lookup.map(Result::unwrap_or_default).boxed().shared())
            });
        }
        let entry = self.0.get(&uid).cloned();
        async move {
            let (started, lookup) = entry?;
            tokio::time::timeout_at((started + Self::TIMEOUT).into(), lookup)
                .await
                .ok()?
        }
    }
}
