//! Pushes a local image into the cluster without a registry, for `image push`, `--push` and `--build`.
//!
//! netctl exports the image from the Docker that the `docker` command uses, and uploads it to one node. It
//! then waits until the leader has had it copied to a second one.

pub(crate) mod build;
mod save;

use std::{
    env::consts::ARCH,
    io,
    process::Command,
    time::{Duration, Instant},
};

use model::{
    ApiError, Code,
    api::{IMAGE_PROTOCOL, ImageCopies, ImagePush, NodeView},
    pushed_image,
};
use netd_images::{Archive, transfer};
use serde::Serialize;
use serde_json::json;
use tokio::{io::BufReader, time::sleep};

use crate::{context::Context, local_image::LocalImage, output::stderr, progress::Progress};

/// How long a failure of the second copy may last. The leader tries again meanwhile.
const COPY_FAILURE_TIMEOUT: Duration = Duration::from_secs(15);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The result of a push, as `-o json` prints it.
#[derive(Serialize)]
pub(crate) struct Pushed {
    #[serde(flatten)]
    pub(crate) image: ImagePush,
    /// Bytes of the layers that the first node lacked.
    sent: u64,
    /// The nodes that have the image.
    nodes: Vec<String>,
}

impl Pushed {
    pub(crate) fn sentence(&self, local: &str) -> String {
        format!(
            "image {local} is on {} ({} uploaded)",
            self.nodes.join(", "),
            format_size(self.sent)
        )
    }
}

pub(crate) fn format_size(bytes: u64) -> String {
    match bytes {
        ..1_000_000 => format!("{} kB", bytes.div_ceil(1000)),
        _ => format!("{:.1} MB", bytes as f64 / 1e6),
    }
}

fn docker_spawn_error(e: io::Error) -> ApiError {
    ApiError::new(
        Code::Unsupported,
        format!("cannot run the command docker: {e}"),
        "push from the host that has the image, with --socket ssh://NODE",
    )
}

/// Describes an image of the Docker that the `docker` command uses; `None` if there is no such image.
pub(crate) fn inspect(image: &str) -> Result<Option<LocalImage>, ApiError> {
    let format = "--format={{.Id}}{{range .RepoDigests}} {{.}}{{end}}";
    let output = Command::new("docker")
        .args(["image", "inspect", format, "--", image])
        .output()
        .map_err(docker_spawn_error)?;
    let [fields, error_text] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).trim().to_owned());

    if output.status.success() {
        let mut words = fields.split_whitespace().map(str::to_owned);
        Ok(Some(LocalImage {
            id: words.next().unwrap_or_default(),
            repo_digests: words.collect(),
        }))
    } else if error_text.to_lowercase().contains("no such image") {
        // The command's exit status does not tell a missing image from other failures. Only Docker's text does.
        Ok(None)
    } else {
        Err(ApiError::new(
            Code::Invalid,
            format!("cannot read the image {image}: {error_text}"),
            "docker image ls",
        ))
    }
}

/// Exports an image to a temporary file, and derives the name that it gets in the cluster.
async fn save_image(cx: &Context, local: &str) -> Result<(ImagePush, Archive), ApiError> {
    let missing = || {
        ApiError::new(
            Code::NotFound,
            format!("this host's Docker has no image {local}"),
            "docker image ls",
        )
    };
    // `docker save` gets the id, since a name without a tag would save all tags.
    let id = inspect(local)?.ok_or_else(missing)?.id;

    let nodes = cx.client.list::<NodeView>("/v1/nodes").await?.items;
    let architectures = nodes.iter().map(|node| node.machine.arch.as_str());
    let archive = save::export(local, &id, &save::preferred_platforms(architectures, ARCH)).await?;

    let config = &archive.config;
    Ok((
        ImagePush {
            name: pushed_image::name(local, &config.digest),
            platform: config.platform.clone(),
        },
        archive,
    ))
}

/// Pushes an image for `--push` or `--build`. A dry run only finds the name that the image would get.
pub(crate) async fn for_service(cx: &Context, local: &str, dry_run: bool) -> Result<ImagePush, ApiError> {
    if dry_run {
        return Ok(save_image(cx, local).await?.0);
    }
    let pushed = push_image(cx, local).await?;
    stderr(&format!("{}\n", pushed.sentence(local)));
    Ok(pushed.image)
}

/// Uploads the image named `local`, and waits for its second copy.
pub(crate) async fn push_image(cx: &Context, local: &str) -> Result<Pushed, ApiError> {
    let mut progress = Progress::new(cx.out);
    progress.set_status(&format!("{local}: reading it from Docker"));
    let (image, mut archive) = save_image(cx, local).await?;

    let mut stream = cx.client.upgrade("/v1/images/upload", IMAGE_PROTOCOL, &image).await?;
    let (reader, writer) = stream.split();
    let mut last_report = Instant::now();
    let report_progress = |sent, total| {
        if sent == total || last_report.elapsed() >= Duration::from_secs(1) {
            progress.set_status(&format!(
                "{local}: {} of {} sent",
                format_size(sent),
                format_size(total)
            ));
            last_report = Instant::now();
        }
    };
    let sent = transfer::send(&mut archive, BufReader::new(reader), writer, report_progress).await;
    let sent = sent.map_err(|e| ApiError {
        message: format!("cannot push {local}: {}", e.message),
        ..e
    })?;
    drop((archive, stream));

    let nodes = wait_for_second_copy(cx, &image.name, &mut progress).await?;
    Ok(Pushed { image, sent, nodes })
}

/// Polls until the image has enough copies, and returns the nodes that have it.
///
/// If copying keeps failing, a single copy is accepted with a warning.
async fn wait_for_second_copy(cx: &Context, name: &str, progress: &mut Progress) -> Result<Vec<String>, ApiError> {
    let started = Instant::now();
    let mut last_good = started;
    let mut must_report_upload = true;

    loop {
        let answer = cx
            .client
            .post::<ImageCopies>(
                "/v1/images/copies",
                &json!({"name": name, "uploaded": must_report_upload}),
            )
            .await;
        if answer.is_ok() {
            must_report_upload = false;
        }

        let is_late = last_good.elapsed() > COPY_FAILURE_TIMEOUT;
        match answer {
            Ok(copies) if copies.complete => return Ok(copies.nodes),
            Ok(ImageCopies {
                problem: Some(why),
                nodes,
                ..
            }) if is_late => {
                if nodes.is_empty() {
                    return Err(ApiError::new(Code::Unavailable, why, "netctl image ls"));
                }
                // The image may be an urgent fix. A node that cannot take its copy must not block the deployment.
                progress.note(&format!("warning: only one node has the image: {why}"));
                return Ok(nodes);
            }
            Ok(ImageCopies { problem: Some(why), .. }) => progress.set_status(&why),
            Ok(copies) => {
                last_good = Instant::now();
                progress.set_status(
                    copies
                        .progress
                        .first()
                        .map_or("waiting for a second copy", String::as_str),
                );
            }
            Err(e) if e.retryable && !is_late => progress.set_status(&e.message),
            Err(e) => return Err(e),
        }

        // Poll less often the longer the copy takes.
        sleep((started.elapsed() / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}
