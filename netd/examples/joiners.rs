//! Simulates many nodes that join at once and keep their streams open. Used by `cargo xtask bench joins` and, with
//! `--events-slots`, by `bench placement`.
//!
//! Each node has its own key, certificate and connections, and runs the daemon's code to join, follow the intent and
//! report. None uses the kernel, gossip or a disk. Prints one JSON object once every node knows all others. The streams
//! stay open until the process is killed.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, bail, ensure};
use clap::Parser;
use model::intent::Availability;
use netd_agent::{
    dispatcher_client::{DispatcherClient, DispatcherClientConfig},
    join_client::{JoinError, JoinOffer, JoinPauses, Joined, join},
};
use netd_identity::{JoinToken, NodeKey, Tls};
use netd_rpc::{IntentWatch, message::NodeReport};
use netd_support::sync::watch;
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit};
use nix::sys::time::TimeValLike;
use tokio::sync::mpsc;

/// The allocator of the daemon, whose code this program measures.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Placeholder for these nodes' manager address; never dialled.
const NOWHERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// Join many simulated nodes at once and keep their streams open.
#[derive(Parser)]
struct Args {
    /// Join token for workers.
    #[arg(long)]
    token: JoinToken,
    /// Address of a manager; with several, the nodes use them in turn.
    #[arg(long, required = true)]
    at: Vec<SocketAddr>,
    /// Number of nodes to join.
    #[arg(long, default_value_t = 1000)]
    nodes: u32,
    /// Number of nodes already in the cluster.
    #[arg(long, default_value_t = 3)]
    others: u32,
    /// Fail unless all nodes have joined within this many seconds.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Also print an object whenever a node learns of slots placed on it: `new_slots`, and the time `at_us`
    /// (microseconds since 1970).
    #[arg(long)]
    tell_slots: bool,
}

/// One node's timings, measured from the start.
struct JoinEvent {
    /// Until it had its certificate and an open stream.
    joined: Duration,
    /// Until it knew all nodes.
    complete: Duration,
}

struct Shared {
    args: Args,
    start: Instant,
    /// Attempts to join.
    tries: AtomicU64,
    /// Streams that ended.
    broken: AtomicU64,
    /// Intent increments received.
    increments: AtomicU64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    // One or two sockets a node.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).context("reading the limit of open files")?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most).context("raising the limit of open files")?;
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?
        .block_on(all(args))
}

async fn all(args: Args) -> anyhow::Result<()> {
    let (nodes, limit) = (args.nodes, Duration::from_secs(args.seconds));
    let shared = Arc::new(Shared {
        args,
        start: Instant::now(),
        tries: AtomicU64::new(0),
        broken: AtomicU64::new(0),
        increments: AtomicU64::new(0),
    });
    let (events, mut received) = mpsc::unbounded_channel();
    for n in 0..nodes {
        let (shared, events) = (shared.clone(), events.clone());
        tokio::spawn(async move {
            if let Err(e) = node(n, &shared, &events).await {
                // The receiver has ended only if this process has.
                let _ = events.send(Err(e));
            }
        });
    }
    drop(events);
    let mut seen = Vec::new();
    let until = tokio::time::Instant::now() + limit;
    while seen.len() < usize::try_from(nodes)? {
        match tokio::time::timeout_at(until, received.recv()).await {
            Ok(Some(t)) => seen.push(t?),
            Ok(None) => bail!("a node has ended"),
            Err(_) => bail!(
                "{} of {nodes} nodes knew of all after {} s",
                seen.len(),
                limit.as_secs()
            ),
        }
    }
    let mut joined: Vec<Duration> = seen.iter().map(|t| t.joined).collect();
    joined.sort();
    let complete = seen.iter().map(|t| t.complete).max().unwrap_or_default();
    let used = getrusage(UsageWho::RUSAGE_SELF).context("reading the CPU time")?;
    let micros = used.user_time().num_microseconds() + used.system_time().num_microseconds();
    let cpu = Duration::from_micros(u64::try_from(micros).unwrap_or(0));
    let answer = serde_json::json!({
        "nodes": nodes,
        "joined_s": joined.last().copied().unwrap_or_default().as_secs_f64(),
        "join_p50_s": quantile(&joined, 50).as_secs_f64(),
        "join_p99_s": quantile(&joined, 99).as_secs_f64(),
        "complete_s": complete.as_secs_f64(),
        "tries": shared.tries.load(Ordering::Relaxed),
        "broken": shared.broken.load(Ordering::Relaxed),
        "increments": shared.increments.load(Ordering::Relaxed),
        "cpu_s": cpu.as_secs_f64(),
    });
    println!("{answer}");
    std::future::pending().await
}

/// Returns a percentile of `sorted`.
fn quantile(sorted: &[Duration], percent: usize) -> Duration {
    let at = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(at).copied().unwrap_or_default()
}

/// Runs one node. Returns only on failure.
async fn node(
    n: u32,
    shared: &Shared,
    events: &mpsc::UnboundedSender<anyhow::Result<JoinEvent>>,
) -> anyhow::Result<()> {
    let key = NodeKey::generate()?;
    let at = &shared.args.at;
    let at = *at.get(usize::try_from(n)? % at.len()).context("no address")?;
    let Joined {
        credentials, intent, ..
    } = let_in(n, shared, at, &key).await?;
    ensure!(
        intent.nodes.contains_key(&credentials.node),
        "a node did not find itself in the intent"
    );
    let known = IntentWatch::new(intent);
    let mut intent = known.watch();
    // Managers send no requests in this benchmark.
    let (to_manager, _asked) = DispatcherClient::start(DispatcherClientConfig {
        me: credentials.node,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        tls: Arc::new(Tls::new(&credentials, &key)?),
        seed_managers: credentials.managers.iter().filter_map(|m| m.parse().ok()).collect(),
        local: watch::channel(None).1,
        intent: known,
    });
    let mut connected = to_manager.connected();
    connected.wait_for(|c| *c).await.context("the stream has ended")?;
    let joined = shared.start.elapsed();
    let all = usize::try_from(shared.args.nodes + shared.args.others)?;
    let mut reported = false;
    let mut slots = 0;
    loop {
        let now = intent.borrow_and_update().clone();
        if shared.args.tell_slots {
            let at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
            let held = now.tasks_on(credentials.node).count();
            if held > slots {
                let at = u64::try_from(at.as_micros())?;
                println!("{}", serde_json::json!({ "new_slots": held - slots, "at_us": at }));
            }
            slots = held;
        }
        // As a daemon whose kernel has nothing to do.
        to_manager.report(NodeReport {
            applied: now.revision,
            ..NodeReport::default()
        });
        if !reported && now.nodes.len() >= all {
            reported = true;
            let complete = shared.start.elapsed();
            events.send(Ok(JoinEvent { joined, complete }))?;
        }
        tokio::select! {
            r = intent.changed() => {
                r.context("the intent has ended")?;
                shared.increments.fetch_add(1, Ordering::Relaxed);
            }
            r = connected.changed() => {
                r.context("the stream has ended")?;
                if !*connected.borrow_and_update() {
                    shared.broken.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }
}

/// Retries until a manager admits the node, as `[cluster] join` does. Stops at a permanent refusal.
async fn let_in(n: u32, shared: &Shared, at: SocketAddr, key: &NodeKey) -> anyhow::Result<Joined> {
    let hostname = format!("joiner{n}");
    let offer = JoinOffer {
        hostname: &hostname,
        rpc: NOWHERE,
        behind_nat: false,
        availability: Availability::Active,
    };
    let mut pauses = JoinPauses::default();
    loop {
        shared.tries.fetch_add(1, Ordering::Relaxed);
        match join(&shared.args.token, at, key, &offer).await {
            Ok(joined) => return Ok(joined),
            Err(JoinError::Refused(e)) if !e.retryable => bail!("{e}"),
            Err(e) => eprintln!("joiner{n}: {e}"),
        }
        tokio::time::sleep(pauses.next_pause()).await;
    }
}
