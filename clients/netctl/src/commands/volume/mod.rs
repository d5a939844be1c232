//! `netctl volume`: lists, moves and deletes the volumes on the nodes.
//!
//! Volumes are local, so one name can have a *copy* on each node. The *register* is the managers' record of
//! which copies hold a service's data.

mod drains;
mod list;
mod moves;

use std::time::Duration;

use clap::Subcommand;
pub(super) use drains::{warn_of_kept_volumes, warn_of_stranded_replicas};
use model::{
    ApiError, Name,
    api::{
        ChangeAnswer, ClusterView, LeftBehind, RecordedCopy, ReleaseFiles, RemoveVolume, UseVolume, check_volume_name,
    },
    fields::ClusterFields,
    spec::VolumePolicy,
};
pub(super) use moves::{move_all_from, prepare_drain};
use netd_client::Client;

use crate::{
    CommandResult,
    commands::{batch, cluster_format},
    context::{Context, ListArgs, WaitArgs},
    progress::Progress,
    wait,
};

pub(super) const REGISTER_WITH_BINDS: &str = "/v1/volumes/register?binds=true";

/// netd responds to a removal only once the files are deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List each node's volumes, with their sizes and users.
    #[command(
        visible_alias = "list",
        after_help = "\
Examples:
  netctl volume ls
  netctl volume ls --filter state=left-behind

KIND is docker, or process for a volume of tasks without an image. SIZE is missing for a volume of a server or a
device, and if the node could not count the files within 5 s."
    )]
    Ls(ListArgs),
    /// Show each copy of a volume as JSON.
    #[command(after_help = "Example:\n  netctl volume inspect shop_data")]
    Inspect {
        /// Volume name.
        #[arg(value_parser = parse_volume_name)]
        name: String,
    },
    /// Stop a volume's tasks, copy it to another node, and start them there. The source is kept.
    #[command(after_help = "\
Examples:
  netctl volume move shop_data n3
  netctl volume move shop_data --cancel

--timeout limits neither the pull of the image nor the copy. The target gets the service's registry credentials,
even if the move then fails.")]
    Move(moves::Move),
    /// Send a volume's tasks to the copy that a node has already. No file is copied or deleted.
    #[command(after_help = "Example:\n  netctl volume use shop_data n2")]
    Use {
        /// Volume name.
        #[arg(value_parser = parse_volume_name)]
        name: String,
        /// Node id (@2) or host name.
        node: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Let tasks start without the files that a service has had at a path. No file is deleted.
    #[command(
        after_help = "Examples:\n  netctl volume release shop_db /data\n  netctl volume release shop_db /data --node n2 --source shop_data"
    )]
    Release {
        /// The service that has written the files. It may have been removed.
        service: Name,
        /// Path of the files inside its tasks.
        path: String,
        /// Node id (@2) or host name; default: all nodes.
        #[arg(long)]
        node: Option<String>,
        /// Name of the volume, or path of the bind. Needed if the service has had several at that path.
        #[arg(long)]
        source: Option<String>,
    },
    /// Delete one node's copy of a volume, with its files.
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  netctl volume rm shop_data --node n2\n  netctl volume rm shop_data --node n2 --forget"
    )]
    Rm {
        /// Volume names. Several need --node.
        #[arg(required = true, value_name = "NAME", value_parser = parse_volume_name)]
        names: Vec<String>,
        /// Node id (@2) or host name; default: the source of the volume's move.
        #[arg(long)]
        node: Option<String>,
        /// Delete no file, but let tasks go on without this copy, for example if its node is lost.
        #[arg(long, requires = "node")]
        forget: bool,
    },
}

fn parse_volume_name(text: &str) -> Result<String, ApiError> {
    check_volume_name(text.trim())?;
    Ok(text.trim().to_owned())
}

/// Fetches the cluster's fields that [`model::data_rules::DataRules`] reads. The others keep their defaults.
pub(super) async fn fetch_data_settings(netd: &Client) -> Result<ClusterFields, ApiError> {
    let settings = netd.get::<ClusterView>("/v1/cluster").await?.table;
    let is_set = |key: &str, value: &str| settings.iter().any(|row| row.key == key && row.value == value);

    let mut cluster = cluster_format::fetch(netd).await?;
    cluster.stay_all = is_set("volumes", "stay-all");
    cluster.volumes = (cluster.stay_all || is_set("volumes", "stay")).then_some(VolumePolicy::Stay);
    cluster.strict_protection = is_set("protection", "strict");
    Ok(cluster)
}

/// A line for each task that has left data behind, unless that counts as a problem of its service.
pub(super) async fn notes_on_left_data(cx: &Context, is_wanted: impl Fn(&Name) -> bool) -> String {
    let notices: Vec<LeftBehind> = cx.client.get("/v1/volumes/left-behind").await.unwrap_or_default();
    notices
        .iter()
        .filter(|notice| notice.accepted && is_wanted(&notice.service))
        .map(|notice| format!("note: {}\n", notice.message))
        .collect()
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    if !matches!(verb, Verb::Ls(_) | Verb::Inspect { .. }) {
        cluster_format::require_supported(&cx.client).await?;
    }

    match verb {
        Verb::Ls(args) => list::list(cx, &args).await,
        Verb::Inspect { name } => list::inspect(cx, &name).await,
        Verb::Move(args) => moves::run(cx, args).await,
        Verb::Use { name, node, wait } => use_copy(cx, &name, node, &wait).await,
        Verb::Release {
            service,
            path,
            node,
            source,
        } => {
            let request = ReleaseFiles {
                service,
                path,
                node,
                source,
            };
            release_files(cx, &request).await
        }
        Verb::Rm { names, node, forget } => remove(cx, &names, &RemoveVolume { node, forget }).await,
    }
}

async fn remove(cx: &Context, names: &[String], request: &RemoveVolume) -> CommandResult {
    // In `volume rm data n2`, the user has forgotten the flag. That must not delete another node's copy.
    if names.len() > 1 && request.node.is_none() {
        let message = "several volumes are removed only from a node that --node names";
        return Err(model::ApiError::new(
            model::Code::Ambiguous,
            message,
            "netctl volume rm NAME --node NODE",
        ));
    }

    let client = cx.client.clone().with_timeout(REMOVAL_TIMEOUT);
    batch::remove_each(names, async |name| {
        let mut progress = Progress::new(cx.out);
        progress.set_status(&format!("deleting {name}"));
        let answer: ChangeAnswer = client.post(&format!("/v1/volumes/{name}/remove"), request).await?;
        drop(progress);
        cx.out.print_result(&answer.message, name, &answer)
    })
    .await
}

/// Sends a volume's tasks to the copy on `node`, and waits until they are ready there.
async fn use_copy(cx: &Context, name: &str, node: String, args: &WaitArgs) -> CommandResult {
    let answer: ChangeAnswer = cx
        .client
        .post(&format!("/v1/volumes/{name}/use"), &UseVolume { node })
        .await?;

    if !args.detach {
        let mut progress = Progress::new(cx.out);
        wait::until_applied(cx, args, answer.revision, &mut progress).await?;
        let register: Vec<RecordedCopy> = cx.client.get("/v1/volumes/register").await?;
        for service in register
            .iter()
            .filter(|copy| copy.name == name)
            .flat_map(|copy| &copy.services)
        {
            wait::service_ready(cx, args, service, wait::Required::All, &mut progress).await?;
        }
    }
    cx.out.print_result(&answer.message, name, &answer)
}

async fn release_files(cx: &Context, request: &ReleaseFiles) -> CommandResult {
    let answer: ChangeAnswer = cx.client.post("/v1/volumes/release", request).await?;
    cx.out.print_result(&answer.message, request.service.as_str(), &answer)
}
