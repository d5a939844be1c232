//! The handlers that change this node's membership: `/swarm/init`, `/swarm/join`, `/swarm/leave` and `/swarm/unlock`.

use std::{collections::BTreeMap, time::Duration};

use model::{
    ApiError, Code,
    api::{ClusterAdvertise, ClusterInit, ClusterInitAnswer, ClusterJoin, ClusterJoined, ClusterLeave, ClusterUnlock},
    intent::{Availability, Role},
    reasons::ErrorReason,
};
use netd_client::Client;
use netd_swarm::{Error, Result, cluster::Spec, json::from_slice, node};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::{Cluster, Kind},
    swarm,
};

/// A join may try several managers, and a leave clears the kernel.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest wait for the mirror to show a new membership.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(20);
/// Clients send this unless the user names an address. netd's configuration then applies.
const DEFAULT_LISTEN: &str = "0.0.0.0:2377";
/// Swarm's default prefix length for the subnets of an address pool.
const DEFAULT_SUBNET_SIZE: u32 = 24;

/// The body of an init or a join.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MembershipRequest {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    availability: String,
    remote_addrs: Vec<String>,
    join_token: String,
    force_new_cluster: bool,
    auto_lock_managers: bool,
    data_path_port: u32,
    default_addr_pool: Vec<String>,
    subnet_size: u32,
    spec: Spec,
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

impl MembershipRequest {
    fn listen_addr(&self) -> Option<String> {
        non_empty(&self.listen_addr).filter(|addr| addr != DEFAULT_LISTEN)
    }

    fn availability(&self) -> Result<Availability> {
        non_empty(&self.availability).map_or(Ok(Availability::Active), |text| node::parse_availability(&text))
    }

    /// Returns netd's settings for a new cluster.
    fn settings(&self) -> Result<BTreeMap<String, String>> {
        self.spec.check(None)?;
        let mut settings = self.spec.settings();
        let mut set = |key: &str, value: String| settings.insert(key.to_owned(), value);
        if self.auto_lock_managers {
            set("autolock", true.to_string());
        }
        if self.data_path_port > 0 {
            set("data-path-port", self.data_path_port.to_string());
        }
        // The docker command always sends a size, which Swarm heeds only with a pool.
        if !self.default_addr_pool.is_empty() {
            set("default-addr-pool", self.default_addr_pool.join(","));
            let size = if self.subnet_size == 0 {
                DEFAULT_SUBNET_SIZE
            } else {
                self.subnet_size
            };
            set("default-addr-pool-mask-length", size.to_string());
        }
        Ok(settings)
    }
}

pub(crate) async fn init(api: &Api, mut request: Request) -> Answer {
    let body: MembershipRequest = from_slice(&request.bytes().await?)?;
    if !is_in_cluster(api).await? {
        create_cluster(api, &body).await?;
    } else if body.force_new_cluster {
        recover(api, &body).await?;
    } else {
        return Err(already_in_cluster());
    }

    await_role(api, Role::Manager).await;
    let cluster = api.mirror.manager().await?;
    Ok(Response::ok(&cluster.me().map(node::id)))
}

/// Handles `--force-new-cluster`: makes this node the only manager.
///
/// Swarm's users also use this flag to give a manager another address.
async fn recover(api: &Api, body: &MembershipRequest) -> Result<()> {
    let cluster = api.mirror.member().await?;
    if !cluster.is_manager() {
        return Err(Error::worker());
    }

    if cluster.managers().count() > 1 {
        let _: IgnoredAny = netd_with_long_timeout(api)
            .post("/v1/cluster/recover", &json!({}))
            .await?;
    }
    if let Some(advertise_addr) = non_empty(&body.advertise_addr) {
        let advertise = ClusterAdvertise {
            advertise_addr,
            listen_addr: body.listen_addr(),
            data_path_addr: non_empty(&body.data_path_addr),
            manager: None,
        };
        let _: IgnoredAny = netd_with_long_timeout(api)
            .post("/v1/cluster/advertise", &advertise)
            .await?;
    }
    Ok(())
}

async fn create_cluster(api: &Api, body: &MembershipRequest) -> Result<()> {
    let availability = body.availability()?;
    let init = ClusterInit {
        advertise_addr: non_empty(&body.advertise_addr),
        listen_addr: body.listen_addr(),
        data_path_addr: non_empty(&body.data_path_addr),
        settings: body.settings()?,
        ..ClusterInit::default()
    };
    let created: ClusterInitAnswer = netd_with_long_timeout(api)
        .post("/v1/cluster/init", &init)
        .await
        .map_err(translate_error)?;

    if availability != Availability::Active {
        let path = format!("/v1/nodes/@{}", created.node.0);
        let _: IgnoredAny = api.netd.post(&path, &json!({"availability": availability})).await?;
    }

    // The settings were part of the init. Only the annotation and a CA rotation remain.
    let view = swarm::view(api).await?;
    let mut update = body.spec.update(&view);
    update.set.clear();
    swarm::apply(api, &view, update, body.spec.rotation(&view)).await
}

pub(crate) async fn join(api: &Api, mut request: Request) -> Answer {
    let body: MembershipRequest = from_slice(&request.bytes().await?)?;
    if is_in_cluster(api).await? {
        return Err(already_in_cluster());
    }

    // Try each manager until one answers. If none does, report the last error.
    let mut error = Error::invalid("at least 1 RemoteAddr is required to join");
    for addr in &body.remote_addrs {
        let join = ClusterJoin {
            token: body.join_token.clone(),
            addr: addr.clone(),
            advertise_addr: non_empty(&body.advertise_addr),
            listen_addr: body.listen_addr(),
            data_path_addr: non_empty(&body.data_path_addr),
            availability: body.availability()?,
            discover: None,
            gossip_port: None,
            announce: None,
        };
        match netd_with_long_timeout(api)
            .post::<ClusterJoined>("/v1/cluster/join", &join)
            .await
        {
            Ok(joined) => {
                await_role(api, joined.member.role).await;
                // Docker's answer has no room for a warning.
                if let Some(warning) = joined.warning {
                    return Err(Error::new(
                        503,
                        format!("This node has joined, but cannot serve: {warning}"),
                    ));
                }
                return Ok(Response::empty(200));
            }
            Err(e) if e.code == Code::Unavailable => error = e.into(),
            Err(e) => return Err(translate_error(e)),
        }
    }
    Err(error)
}

pub(crate) async fn leave(api: &Api, request: Request) -> Answer {
    if !is_in_cluster(api).await? {
        return Err(Error::new(503, "This node is not part of a swarm"));
    }
    let force = request.query.flag("force");
    if !force {
        refuse_manager(&*api.mirror.member().await?)?;
    }

    let _: IgnoredAny = netd_with_long_timeout(api)
        .post("/v1/cluster/leave", &ClusterLeave { force })
        .await?;
    api.mirror.sync(&[Kind::Nodes]).await;
    Ok(Response::empty(200))
}

/// Fails with Swarm's message if this node is a manager, which may only leave with `--force`.
fn refuse_manager(cluster: &Cluster) -> Result<()> {
    if !cluster.is_manager() {
        return Ok(());
    }

    let effect = match cluster.managers().count() {
        1 => "Removing the last manager erases all current state of the swarm.".to_owned(),
        count => format!("Removing this node leaves {} managers out of {count}.", count - 1),
    };
    let text = format!(
        "You are attempting to leave the swarm on a node that is participating as a manager. {effect} \
         Use `--force` to ignore this message. "
    );
    Err(Error::new(503, text))
}

pub(crate) async fn unlock(api: &Api, mut request: Request) -> Answer {
    let body = request.json().await?;
    let key = netd_swarm::json::field(&body, "UnlockKey")
        .as_str()
        .unwrap_or_default()
        .to_owned();
    if !is_in_cluster(api).await? {
        return Err(Error::no_swarm());
    }

    let unlocked = netd_with_long_timeout(api)
        .post::<IgnoredAny>("/v1/cluster/unlock", &ClusterUnlock { key })
        .await;
    unlocked.map_err(|e| match e.code {
        Code::Invalid | Code::Forbidden => Error::new(401, "swarm could not be unlocked: invalid key provided"),
        Code::Conflict => Error::new(409, "swarm is not locked"),
        _ => e.into(),
    })?;
    await_role(api, Role::Manager).await;
    Ok(Response::empty(200))
}

fn netd_with_long_timeout(api: &Api) -> Client {
    api.netd.clone().with_timeout(CHANGE_TIMEOUT)
}

/// Asks netd whether this node is in a cluster. Fails only if netd cannot be reached.
async fn is_in_cluster(api: &Api) -> Result<bool> {
    match api.netd.get::<IgnoredAny>("/v1/cluster").await {
        Err(e) if e.code == Code::NoCluster => Ok(false),
        Err(e) if e.code == Code::Unreachable => Err(e.into()),
        // Any other refusal, such as that of a locked manager, comes from a member.
        _ => Ok(true),
    }
}

/// Waits until the mirror shows the new membership. The client reads its role and address right after the response.
async fn await_role(api: &Api, role: Role) {
    api.mirror.sync(&[Kind::Nodes]).await;
    // A timeout is no error: the change has been made, even if it shows later.
    let mut changes = api.mirror.changes();
    let _ = timeout(MIRROR_TIMEOUT, changes.wait_for(|cluster| shows_role(cluster, role))).await;
}

fn shows_role(cluster: &Cluster, role: Role) -> bool {
    let has_manager_address = cluster.me().is_some_and(|node| node.manager_addr.is_some());
    cluster.is_member() && (role == Role::Worker || has_manager_address)
}

/// Converts netd's refusal of an init or a join to the error that Docker's clients expect.
fn translate_error(e: ApiError) -> Error {
    match e.code {
        // The docker command adds its advice to these words.
        Code::Ambiguous => Error::invalid(format!("could not choose an IP address to advertise: {e}")),
        Code::Invalid if ErrorReason::BadToken.matches(&e) => Error::new(500, "invalid join token"),
        Code::Forbidden if e.reason.is_empty() => {
            Error::invalid_argument(format!("A valid join token is necessary to join this cluster: {e}"))
        }
        _ => e.into(),
    }
}

fn already_in_cluster() -> Error {
    let text =
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
    Error::new(503, text)
}
