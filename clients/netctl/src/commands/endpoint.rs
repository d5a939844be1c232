//! `netctl endpoint`: manages the endpoints of this node by hand.
//!
//! An *endpoint* attaches a network namespace to an overlay network. It may also be a *backend* of a
//! service, and then receives a share of that service's connections.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use model::{
    ApiError, Code, EndpointId, EndpointState, Name,
    api::{EndpointCreate, EndpointDrain, EndpointDrained, EndpointHealth, EndpointView, EndpointWeight},
    row::Weight,
};

use crate::{
    CommandResult,
    commands::batch,
    context::{Context, ListArgs, parse_duration},
    output::{Cell, Column, Table, Tone, cell, column, optional_cell, stderr, wide},
};

/// netd responds when the drain is over, so this exceeds the longest drain, which is a day.
const DRAIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(25 * 3600);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Attach a network namespace of this node to a network.
    #[command(
        after_help = "Examples:\n  netctl endpoint add db --netns /run/netns/db --network app\n  netctl endpoint add --pid 4242 --network app --service web\n\nAdding the same once more changes nothing."
    )]
    Add(Add),
    /// List the endpoints of this node.
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  netctl endpoint ls --filter network=app"
    )]
    Ls(ListArgs),
    /// Show the details of an endpoint on this node, as JSON.
    #[command(after_help = "Example:\n  netctl endpoint inspect web.1")]
    Inspect {
        /// Endpoint id.
        id: EndpointId,
    },
    /// Change the weight or the health of an endpoint on this node.
    #[command(
        after_help = "Examples:\n  netctl endpoint update db --weight 3\n  netctl endpoint update db --healthy false"
    )]
    Update(Update),
    /// Stop new connections to an endpoint, and wait for the established ones.
    #[command(after_help = "Example:\n  netctl endpoint drain db --timeout 1m")]
    Drain {
        /// Endpoint id.
        id: EndpointId,
        /// How long to wait for established connections; default: the service's drain timeout.
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        timeout: Option<Duration>,
    },
    /// Take a drain back, so that the endpoint gets new connections again.
    #[command(after_help = "Example:\n  netctl endpoint undrain db")]
    Undrain {
        /// Endpoint id.
        id: EndpointId,
    },
    /// Detach a namespace; it is deleted only if netd created it.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl endpoint rm db")]
    Rm {
        /// Endpoint ids.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<EndpointId>,
        /// Also remove the endpoint of a task, which then has no network.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Id of the endpoint; default: the last part of the path, or pid-PID.
    id: Option<EndpointId>,
    #[command(flatten)]
    target: Target,
    /// Network to attach to; may be repeated. The first that is not internal provides the default route;
    /// each further one adds an endpoint
    /// named ID.NETWORK.
    #[arg(long = "network", required = true, value_name = "NAME")]
    networks: Vec<Name>,
    /// Add the endpoint to this service as a backend.
    #[arg(long, value_name = "NAME")]
    service: Option<Name>,
    /// Remove the endpoint when the process of --pid ends.
    #[arg(long, conflicts_with = "netns")]
    ephemeral: bool,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").args(["weight", "healthy"]).required(true).multiple(true)))]
pub(crate) struct Update {
    /// Endpoint id.
    id: EndpointId,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Default, Args)]
struct Settings {
    /// Share of the service's new connections, 0 to 100; a new endpoint has 1.
    #[arg(long, value_name = "N")]
    weight: Option<Weight>,
    /// Health of the endpoint; false takes it out of use.
    #[arg(long, value_name = "BOOL")]
    healthy: Option<bool>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Target {
    /// Path of the namespace, e.g. /run/netns/db.
    #[arg(long, value_name = "PATH")]
    netns: Option<PathBuf>,
    /// Attach the network namespace of this process.
    #[arg(long, value_name = "PID")]
    pid: Option<u32>,
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Add(args) => {
            let (id, body) = build_request(args)?;
            let view: EndpointView = cx.client.put(&format!("/v1/endpoints/{id}"), &body).await?;
            if let Some(problem) = &view.problem {
                stderr(&format!("warning: endpoint {id}: {problem}\n"));
            }
            cx.out.print_result(&describe_endpoint(&view), id.as_str(), &view)
        }
        Verb::Ls(list) => {
            let endpoints: Vec<EndpointView> = cx.client.get("/v1/endpoints").await?;
            cx.out.print_table(&table(&endpoints), &list.filter)
        }
        Verb::Inspect { id } => {
            let view: EndpointView = cx.client.get(&format!("/v1/endpoints/{id}")).await?;
            cx.out.print_object(id.as_str(), &view)
        }
        Verb::Update(args) => update(cx, args).await,
        Verb::Drain { id, timeout } => drain(cx, &id, timeout).await,
        Verb::Undrain { id } => {
            let view: EndpointView = cx.client.delete(&format!("/v1/endpoints/{id}/drain")).await?;
            cx.out
                .print_result(&format!("endpoint {id} is not draining"), id.as_str(), &view)
        }
        Verb::Rm { ids, force } => batch::remove_each(&ids, async |id| remove(cx, id, force).await).await,
    }
}

async fn remove(cx: &Context, id: &EndpointId, force: bool) -> CommandResult {
    // Deletion is idempotent for orchestrators, so check first: a person wants to know that the id is wrong.
    let path = format!("/v1/endpoints/{id}");
    let endpoint: serde_json::Value = cx.client.get(&path).await?;

    // The endpoint of a task has the id `SERVICE.SLOT`, and is a backend of that service.
    if let Some((service, _)) = id.slot()
        && endpoint["service"] == service.as_str()
    {
        // An endpoint with a problem serves nobody, and the problem's hint may be this very command.
        if !force && endpoint["problem"].is_null() {
            let message =
                format!("endpoint {id} belongs to a task of {service}, which would be left without a network");
            let hint = format!("netctl service update {service} --force\nnetctl endpoint rm {id} --force");
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        stderr(&format!(
            "warning: if the task {id} still runs, it has no network now\ntry: netctl service update {service} --force\n"
        ));
    }

    let answer: serde_json::Value = cx.client.delete(&path).await?;
    cx.out
        .print_result(&format!("endpoint {id} is removed"), id.as_str(), &answer)
}

async fn update(cx: &Context, Update { id, settings }: Update) -> CommandResult {
    let path = format!("/v1/endpoints/{id}");
    let mut view: Option<EndpointView> = None;
    if let Some(weight) = settings.weight {
        view = cx
            .client
            .put(&format!("{path}/weight"), &EndpointWeight { weight })
            .await?;
    }
    if let Some(healthy) = settings.healthy {
        view = cx
            .client
            .put(&format!("{path}/health"), &EndpointHealth { healthy })
            .await?;
    }
    cx.out
        .print_result(&format!("endpoint {id} is updated"), id.as_str(), &view)
}

async fn drain(cx: &Context, id: &EndpointId, timeout: Option<Duration>) -> CommandResult {
    let timeout_ms = timeout.map(|t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
    let client = cx.client.clone().with_timeout(DRAIN_REQUEST_TIMEOUT);
    let drained: EndpointDrained = client
        .post(&format!("/v1/endpoints/{id}/drain"), &EndpointDrain { timeout_ms })
        .await?;

    if !drained.acknowledged {
        stderr("warning: not all nodes have confirmed the drain\ntry: netctl node ls\n");
    }
    let sentence = match drained.cut {
        0 => format!("endpoint {id} is drained"),
        open => format!("endpoint {id} gets no new connections; still established: {open}"),
    };
    cx.out.print_result(&sentence, id.as_str(), &drained)
}

/// Returns the new endpoint's id and request. The default id comes from the namespace's path, or from the
/// pid.
fn build_request(args: Add) -> Result<(EndpointId, EndpointCreate), ApiError> {
    let netns = match args.target.netns {
        Some(path) => Some(absolute_path(path)?),
        None => None,
    };
    let id = match (args.id, &netns, args.target.pid) {
        (Some(id), _, _) => id,
        (None, Some(path), _) => path
            .rsplit('/')
            .find(|part| !part.is_empty())
            .unwrap_or_default()
            .parse()?,
        (None, None, pid) => format!("pid-{}", pid.unwrap_or_default()).parse()?,
    };

    let mut networks = args.networks.into_iter();
    let network = networks
        .next()
        .ok_or_else(|| ApiError::new(Code::Invalid, "no network was given", "--network default"))?;
    let body = EndpointCreate {
        network,
        netns,
        pid: args.target.pid,
        service: args.service,
        slot: None,
        further: networks.collect(),
        weight: args.settings.weight,
        healthy: args.settings.healthy,
        ephemeral: args.ephemeral,
        address: None,
        docker: false,
    };
    Ok((id, body))
}

/// Makes a path absolute, because netd's working directory differs from the user's.
fn absolute_path(path: PathBuf) -> Result<String, ApiError> {
    let invalid = |why: String| {
        ApiError::new(
            Code::Invalid,
            format!("--netns {}: {why}", path.display()),
            "--netns /run/netns/NAME, see: lsns -t net",
        )
    };
    let full = std::path::absolute(&path).map_err(|e| invalid(e.to_string()))?;
    full.into_os_string()
        .into_string()
        .map_err(|_| invalid("is not UTF-8".into()))
}

fn describe_endpoint(endpoint: &EndpointView) -> String {
    let addresses = format_addresses(endpoint);
    let service = endpoint
        .service
        .as_ref()
        .map(|s| format!(", backend of {s}"))
        .unwrap_or_default();
    format!(
        "endpoint {} is {addresses} on {} ({} in {}){service}",
        endpoint.id, endpoint.network, endpoint.interface, endpoint.netns
    )
}

fn format_addresses(endpoint: &EndpointView) -> String {
    let v4 = endpoint.v4.map(|a| a.to_string());
    let v6 = endpoint.v6.map(|a| a.to_string());
    v4.into_iter().chain(v6).collect::<Vec<_>>().join(",")
}

pub(crate) fn state_cell(state: EndpointState) -> Cell {
    match state {
        EndpointState::Starting => Cell::toned("starting", Tone::Warn),
        EndpointState::Ready => Cell::toned("ready", Tone::Good),
        EndpointState::Draining => Cell::toned("draining", Tone::Warn),
    }
}

const COLUMNS: &[Column] = &[
    column("ID"),
    column("NETWORK"),
    column("ADDRESSES"),
    column("SERVICE"),
    column("STATE"),
    column("PROBLEM"),
    wide("INTERFACE"),
    wide("MAC"),
    wide("MTU"),
    wide("WEIGHT"),
    wide("NETNS"),
];

fn table(endpoints: &[EndpointView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for endpoint in endpoints {
        let cells = vec![
            cell(&endpoint.id),
            cell(&endpoint.network),
            cell(format_addresses(endpoint)),
            optional_cell(endpoint.service.as_ref()),
            match (endpoint.state, endpoint.extras.healthy) {
                (EndpointState::Starting, Some(false)) => Cell::toned("unhealthy", Tone::Bad),
                (state, _) => state_cell(state),
            },
            Cell::toned(endpoint.problem.as_deref().unwrap_or_default(), Tone::Bad),
            cell(&endpoint.interface),
            cell(endpoint.mac),
            cell(endpoint.mtu),
            cell(endpoint.extras.weight.get()),
            cell(&endpoint.netns),
        ];
        table.row(&endpoint.id, cells, endpoint);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn endpoints() {
        insta::assert_snapshot!(fixture::show(&table(&fixture::endpoints())));
    }

    fn add(id: Option<&str>, netns: Option<&str>, pid: Option<u32>) -> Add {
        Add {
            id: id.map(|i| i.parse().unwrap()),
            target: Target {
                netns: netns.map(PathBuf::from),
                pid,
            },
            networks: vec!["app".parse().unwrap()],
            service: None,
            ephemeral: false,
            settings: Settings::default(),
        }
    }

    #[test]
    fn ids_are_derived_from_what_is_attached() {
        let (id, body) = build_request(add(None, Some("/run/netns/db"), None)).unwrap();
        assert_eq!(id.as_str(), "db");
        assert_eq!(body.netns.as_deref(), Some("/run/netns/db"));
        let (id, body) = build_request(add(None, None, Some(42))).unwrap();
        assert_eq!((id.as_str(), body.pid), ("pid-42", Some(42)));
        let (id, _) = build_request(add(Some("x"), Some("/run/netns/db"), None)).unwrap();
        assert_eq!(id.as_str(), "x");
        let odd = build_request(add(None, Some("/run/netns/a b"), None)).unwrap_err();
        assert_eq!(odd.code, Code::Invalid);
        let (_, body) = build_request(add(Some("x"), Some("db"), None)).unwrap();
        assert!(body.netns.unwrap().starts_with('/'));
    }
}
