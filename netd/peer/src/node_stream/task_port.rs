//! Connects a stream that has reached its destination node to a TCP port of a task on that node.
//!
//! netd opens the connection inside the task's network namespace, to an address on which the task listens. So the
//! connection needs no program in the image, and depends neither on the data path nor on network policy. The caller
//! names only a task and a port, never an address.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use kernel::{
    netns::{self, Netns, NetnsError},
    sockdiag::{SockDiagError, local_server},
};
use model::{ApiError, Code, api::ExecFrame, problem::Explain, row::EndpointState};
use netd_agent::{Agent, dns_server};
use netd_lifecycle::ClusterMember;
use netd_rpc::node_stream::TaskPort;
use netd_support::tcp_forward::{End, end_check, relay};
use tokio::{
    io::{DuplexStream, duplex, split},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::RECHECK_INTERVAL;

/// A local connection takes this long only if the server's backlog is full, or the task's own firewall drops it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The network namespace in which a task listens.
#[derive(Clone)]
enum Namespace {
    /// That of the task's endpoint, at this path.
    Own(PathBuf),
    /// That of the host or of another service. Only the listeners of the task's process and its descendants count.
    Shared { pid: u32 },
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("nothing listens")]
    NoListener,
    #[error("a rule of NAT on that node leads the port elsewhere")]
    Diverted,
    #[error(transparent)]
    Namespace(#[from] NetnsError),
    #[error(transparent)]
    Listing(#[from] SockDiagError),
    #[error(transparent)]
    Socket(#[from] io::Error),
}

impl Explain for ConnectError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Namespace(e) => e.remedy(),
            Self::Listing(e) => e.remedy(),
            Self::NoListener | Self::Diverted | Self::Socket(_) => None,
        }
    }
}

/// Connects to the task, and returns the stream of frames that carries the connection.
///
/// The work goes on in `background`. Dropping that resets the connection.
pub(super) async fn connect(
    member: &ClusterMember,
    target: &TaskPort,
    background: &mut JoinSet<()>,
) -> Result<DuplexStream, ApiError> {
    let namespace = find_namespace(member, target)?;
    let connection = open_connection(&namespace, target, [dns_server::ADDRESS, member.config.dns.address])
        .await
        .map_err(|error| describe_failure(member, target, &namespace, &error))?;

    let (near, far) = duplex(2 * ExecFrame::MAX_PAYLOAD);
    let agent = Arc::clone(&member.agent);
    let target = target.clone();
    background.spawn(async move {
        let (reader, writer) = split(far);
        let result = match connection {
            None => end_check(writer).await,
            Some(connection) => tokio::select! {
                result = relay(End::Task, connection, reader, writer) => result,
                () = wait_until_detached(&agent, &target) => Ok(()),
            },
        };
        tracing::debug!(task = %target.task, port = target.port, ?result, "a forwarded connection ended");
    });
    Ok(near)
}

/// Fails unless the task is on this node, belongs to the service, and may get the connection.
///
/// The client's node has chosen the task by gossip, which may be out of date.
fn find_namespace(member: &ClusterMember, target: &TaskPort) -> Result<Namespace, ApiError> {
    let TaskPort { service, task, .. } = target;
    let refuse = |state: &str| {
        let message = format!("task {task} on {} is {state}", member.hostname);
        ApiError::new(Code::Conflict, message, format!("netctl service ps {service}")).because("not_running")
    };

    let intent = member.intent();
    let endpoint = member.endpoints().get(task).cloned();
    let endpoint = endpoint
        .filter(|endpoint| endpoint.service.as_ref() == Some(service) && !endpoint.ended)
        .ok_or_else(|| refuse("not running"))?;
    if target.must_be_ready && endpoint.state(&intent) != EndpointState::Ready {
        return Err(refuse("not ready"));
    }

    let is_shared = intent
        .services
        .get(service)
        .zip(endpoint.slot)
        .is_some_and(|(service, slot)| {
            let (spec, _) = service.template(slot);
            spec.run().host_network || spec.joins.network.is_some()
        });
    if !is_shared {
        return Ok(Namespace::Own(endpoint.netns));
    }
    let pid = member.tasks().running_pid(task).ok_or_else(|| refuse("not running"))?;
    Ok(Namespace::Shared { pid })
}

/// Connects to the first of the task's listeners that accepts. For a check, only looks for one, and returns `None`.
///
/// The listeners on `resolvers` are netd's own.
async fn open_connection(
    namespace: &Namespace,
    target: &TaskPort,
    resolvers: [Ipv4Addr; 2],
) -> Result<Option<TcpStream>, ConnectError> {
    let port = target.port.get();
    let owner = match namespace {
        Namespace::Own(_) => None,
        Namespace::Shared { pid } => Some(*pid),
    };
    let addresses = run_inside(namespace, move || local_server::addresses(port, &resolvers, owner)).await??;
    if target.check && !addresses.is_empty() {
        return Ok(None);
    }

    let mut failure = ConnectError::NoListener;
    for address in addresses {
        match connect_locally(namespace, SocketAddr::new(address, port)).await {
            Ok(connection) => return Ok(Some(connection)),
            Err(ConnectError::Socket(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn connect_locally(namespace: &Namespace, server: SocketAddr) -> Result<TcpStream, ConnectError> {
    let new_socket = match server.ip() {
        IpAddr::V4(_) => TcpSocket::new_v4,
        IpAddr::V6(_) => TcpSocket::new_v6,
    };
    let socket = run_inside(namespace, new_socket).await??;

    // A listener may be bound to an address that its namespace no longer has. Then this fails, and no packet leaves.
    socket.bind(SocketAddr::new(server.ip(), 0))?;
    let connection = timeout(CONNECT_TIMEOUT, socket.connect(server))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;

    // On a host, the same port may be published for another service or container.
    if let Namespace::Shared { .. } = namespace {
        let client = connection.local_addr()?;
        if !run_inside(namespace, move || local_server::has_accepted(client, server)).await?? {
            return Err(ConnectError::Diverted);
        }
    }
    Ok(connection)
}

/// Runs a blocking function in the namespace.
async fn run_inside<T: Send + 'static>(
    namespace: &Namespace,
    function: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ConnectError> {
    let namespace = namespace.clone();
    let visited = tokio::task::spawn_blocking(move || {
        let netns = match namespace {
            Namespace::Own(path) => Netns::open(&path)?,
            Namespace::Shared { pid } => Netns::of_process(pid)?,
        };
        netns::visit(&netns, function)
    });
    Ok(visited.await.map_err(io::Error::from)??)
}

/// Waits until the task's endpoint is gone. An open socket would otherwise keep its namespace alive.
async fn wait_until_detached(agent: &Agent, target: &TaskPort) {
    while agent.endpoints().get(&target.task).is_some() {
        sleep(RECHECK_INTERVAL).await;
    }
}

fn describe_failure(
    member: &ClusterMember,
    target: &TaskPort,
    namespace: &Namespace,
    error: &ConnectError,
) -> ApiError {
    let TaskPort {
        service, task, port, ..
    } = target;
    let place = format!("task {task} on {}", member.hostname);
    let show_tasks = format!("netctl service ps {service}");

    match error {
        ConnectError::NoListener => {
            let message = format!(
                "{place} does not listen on TCP port {port}{}",
                describe_ports(member, target, namespace)
            );
            ApiError::new(Code::Conflict, message, format!("netctl service logs {service}")).because("no_listener")
        }
        ConnectError::Namespace(error) if error.is_absent() => {
            ApiError::new(Code::Conflict, format!("{place} is not running"), show_tasks).because("not_running")
        }
        _ => error
            .explain()
            .context(format_args!("cannot connect to its port {port} on {}", member.hostname))
            .or_remedy(show_tasks)
            .into_error(Code::Unavailable),
    }
}

/// Names the ports on which the task does listen, as the end of a sentence.
fn describe_ports(member: &ClusterMember, target: &TaskPort, namespace: &Namespace) -> String {
    const MAX_SHOWN: usize = 8;

    if let Namespace::Shared { .. } = namespace {
        return "; it shares its network, and other programs' listeners do not count".to_owned();
    }
    let table = member.endpoints();
    let listeners = table
        .get(&target.task)
        .into_iter()
        .flat_map(|endpoint| endpoint.listening.union(&endpoint.loopback));
    let ports = listeners.filter(|(proto, port)| *proto == model::Proto::Tcp && *port != target.port.get());
    match netd_util::text::list_at_most(ports.map(|(_, port)| port), MAX_SHOWN) {
        ports if ports.is_empty() => String::new(),
        ports => format!("; it listens on {ports}"),
    }
}
