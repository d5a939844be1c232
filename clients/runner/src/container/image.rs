//! Inspects and pulls images, and asks registries for their digests.
//!
//! [`Engine::ensure_image`] provides the image for a start or a check. A *pushed* image is one that netctl has uploaded
//! to the cluster instead of a registry. It is never pulled: the leader has it copied to the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use model::{
    ApiError, Code,
    api::ImageQuestion,
    pushed_image,
    reasons::task_messages::PULLING,
    spec::{
        DockerHealth,
        image::{platform, registry, server, without_digest},
    },
};
use netd_util::shell::Word;
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout, timeout_at},
};

use super::engine::Engine;
use crate::docker::{Docker, DockerError, Method, Stream, escape, with_timeout};

/// How long a registry may be silent before a start takes the node's copy. dockerd gives up on most after 15 s.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a pull for [`declared_volumes`] may make no progress.
const VOLUME_QUERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of hex digits to which Docker abbreviates an id or a digest.
const SHORT_ID_LEN: usize = 12;

/// Whether a start pulls a tag again although the node has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refresh {
    Never,
    /// Only if the local image came from a registry, rather than being built or loaded here.
    IfPulled,
    /// Also if it was built here, as in Swarm. A name without a slash is exempt, since nobody can push it.
    AlsoBuiltHere,
}

impl Refresh {
    /// Whether to pull `reference` again. An id or a digest always names the same image, so it needs no pull.
    async fn applies(self, engine: &Engine, reference: &str, auth: Option<&[u8]>, local: &Image) -> bool {
        let abbreviates_id = reference.len() >= SHORT_ID_LEN && local.id.contains(reference);
        let is_id = abbreviates_id || reference.starts_with("sha256:");
        let has_digest = reference.contains('@');
        if is_id || has_digest {
            return false;
        }

        match self {
            Refresh::Never => false,
            Refresh::IfPulled => engine.is_from_registry(local, reference, auth).await,
            Refresh::AlsoBuiltHere => reference.contains('/') || engine.is_from_registry(local, reference, auth).await,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Image {
    pub(super) id: String,
    pub(super) os: String,
    pub(super) architecture: String,
    pub(super) repo_digests: Option<Vec<String>>,
    pub(super) config: Option<ImageConfig>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ImageConfig {
    pub(super) entrypoint: Option<Vec<String>>,
    pub(super) cmd: Option<Vec<String>>,
    pub(super) env: Option<Vec<String>>,
    pub(super) user: String,
    pub(super) working_dir: String,
    pub(super) stop_signal: Option<String>,
    healthcheck: Option<Healthcheck>,
    pub(super) volumes: Option<BTreeMap<String, Value>>,
}

/// Times are in nanoseconds. 0 stands for Docker's default.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Healthcheck {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

impl ImageConfig {
    /// The image's `HEALTHCHECK`.
    pub(super) fn health(&self) -> DockerHealth {
        let Some(check) = &self.healthcheck else {
            return DockerHealth::default();
        };
        let command = match check.test.split_first() {
            Some((kind, words)) if kind == "CMD" => words.to_vec(),
            // Docker does not pass the image's `SHELL` on to its containers.
            Some((kind, words)) if kind == "CMD-SHELL" => [&["/bin/sh".to_owned(), "-c".to_owned()], words].concat(),
            _ => Vec::new(),
        };
        let ms = |ns: u64| ns.div_ceil(1_000_000);
        DockerHealth {
            command,
            interval_ms: ms(check.interval),
            timeout_ms: ms(check.timeout),
            start_period_ms: ms(check.start_period),
            start_interval_ms: ms(check.start_interval),
            retries: check.retries,
        }
    }
}

/// Splits a reference into its repository and its digest or tag. Without either, Docker would pull all tags.
pub(super) fn split_reference(reference: &str) -> (&str, &str) {
    if let Some((tagged, digest)) = reference.split_once('@') {
        return (split_reference(tagged).0, digest);
    }
    let tagged = reference.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.unwrap_or((reference, "latest"))
}

/// Returns `auth` unless it names another registry. A service keeps its credentials when its image changes.
pub(super) fn credentials_for<'a>(reference: &str, auth: Option<&'a [u8]>) -> Option<&'a [u8]> {
    let fields: Value = serde_json::from_slice(auth?).ok()?;
    let address = fields["serveraddress"].as_str().unwrap_or_default();
    let is_for_registry = address.is_empty() || server(address) == registry(reference);
    if is_for_registry { auth } else { None }
}

fn pull_error(message: String) -> DockerError {
    DockerError::refused(500, message)
}

fn stall_error(limit: Duration) -> DockerError {
    pull_error(format!("no progress for {} s", limit.as_secs()))
}

/// Drops the context that precedes the cause of a failed pull. A task's message has room for 300 characters.
pub(super) fn shorten_pull_error(message: &str, reference: &str) -> String {
    let (repository, version) = split_reference(reference);
    let mut rest = message;
    while let Some((part, after)) = rest.split_once(": ")
        && is_error_context(part, repository)
    {
        rest = after;
    }
    let short_digest_len = "sha256:".len() + SHORT_ID_LEN;
    rest.replace(version, &format!("{version:.short_digest_len$}"))
}

/// Whether a part of dockerd's error message only names the failed step or the image.
fn is_error_context(part: &str, repository: &str) -> bool {
    const PREFIXES: [&str; 6] = [
        "failed to ",
        "Head \"",
        "Get \"",
        "httpReadSeeker",
        "failed open",
        "unknown",
    ];
    PREFIXES.iter().any(|prefix| part.starts_with(prefix)) || (part.contains(repository) && !part.contains(' '))
}

async fn inspect_image(docker: &Docker, reference: &str) -> Result<Option<Image>, DockerError> {
    match docker.get(&format!("/images/{}/json", escape(reference))).await {
        Err(e) if e.has_status(404) => Ok(None),
        image => image,
    }
}

async fn ask_registry(docker: &Docker, method: Method, path: &str, auth: Option<&[u8]>) -> Result<Stream, DockerError> {
    let auth = URL_SAFE.encode(auth.unwrap_or(b"{}"));
    docker.stream(method, path, &[("x-registry-auth", &auth)]).await
}

async fn begin_pull(docker: &Docker, reference: &str, auth: Option<&[u8]>) -> Result<Stream, DockerError> {
    if reference.starts_with(pushed_image::PREFIX) {
        return Err(pull_error("this node has no copy of it".into()));
    }
    let (repository, version) = split_reference(reference);
    let path = format!(
        "/images/create?fromImage={}&tag={}",
        escape(repository),
        escape(version)
    );
    ask_registry(docker, Method::POST, &path, credentials_for(reference, auth)).await
}

/// The paths of an image's `VOLUME`s. Pulls the image only if this node lacks it.
pub(crate) async fn declared_volumes(docker: &Docker, question: &ImageQuestion) -> Result<BTreeSet<String>, ApiError> {
    let reference = &question.image;
    let name = without_digest(reference);
    let auth = question.registry_auth.as_ref().map(|auth| auth.0.as_slice());
    let image = inspect_or_pull(docker, reference, auth).await.map_err(|e| {
        let why = shorten_pull_error(&e.to_string(), reference);
        let message = format!("cannot read the image {name}: {why}");
        ApiError::new(Code::Unavailable, message, format!("docker pull {}", Word(reference))).about("image", reference)
    })?;
    let volumes = image.config.and_then(|config| config.volumes);
    Ok(volumes.unwrap_or_default().into_keys().collect())
}

/// Returns the node's copy of an image, after pulling it if there is none.
async fn inspect_or_pull(docker: &Docker, reference: &str, auth: Option<&[u8]>) -> Result<Image, DockerError> {
    if let Some(image) = inspect_image(docker, reference).await? {
        return Ok(image);
    }

    let mut lines = with_timeout(VOLUME_QUERY_TIMEOUT, begin_pull(docker, reference, auth)).await?;
    let mut layers = PullProgress::default();
    while with_timeout(VOLUME_QUERY_TIMEOUT, layers.advance(&mut lines)).await? != PullStep::Finished {}

    let image = inspect_image(docker, reference).await?;
    image.ok_or_else(|| pull_error("it is missing after its pull".into()))
}

impl Engine {
    pub(super) async fn local_image(&self, reference: &str) -> Result<Option<Image>, DockerError> {
        inspect_image(&self.docker, reference).await
    }

    /// Returns the image, pulled if this node lacks it or by `refresh`. Calls `progress` with messages for the user.
    pub(super) async fn ensure_image(
        &self,
        reference: &str,
        auth: Option<&[u8]>,
        refresh: Refresh,
        progress: impl Fn(String),
    ) -> Result<Image, DockerError> {
        if pushed_image::digest(reference).is_some() {
            return self.await_copy(reference, progress).await;
        }

        let requested_at = Instant::now();
        let name = without_digest(reference);
        match self.local_image(reference).await? {
            Some(image) if !refresh.applies(self, reference, auth, &image).await => return Ok(image),
            Some(_) => {}
            None => progress(format!("{PULLING} {name}")),
        }

        // Registries count pulls, so the tasks of a node share one. Any pull that began after this request will do.
        let lock = self.pull_lock(reference);
        let mut last_pull = lock.lock().await;
        let was_pulled_meanwhile = last_pull.is_some_and(|began| began >= requested_at);
        let local = match self.local_image(reference).await? {
            Some(image) if was_pulled_meanwhile || !refresh.applies(self, reference, auth, &image).await => {
                return Ok(image);
            }
            local => local,
        };

        let began = Instant::now();
        let pulled = self.pull(reference, auth, local.is_some(), |bytes| {
            progress(format!("{PULLING} {name}: {bytes}"))
        });
        let pulled = pulled.await;
        *last_pull = Some(began);

        match (pulled, local) {
            (Err(DockerError::Refused { message, .. }), Some(local)) => {
                tracing::warn!("cannot pull {name}, so this node's copy runs: {message}");
                return Ok(local);
            }
            (Err(DockerError::Refused { message, .. }), None) => {
                return Err(pull_error(format!(
                    "{} (cannot pull {name})",
                    shorten_pull_error(&message, reference)
                )));
            }
            (pulled, _) => pulled?,
        }

        let image = self.local_image(reference).await?;
        image.ok_or_else(|| pull_error(format!("the image {name} is missing after its pull")))
    }

    /// Waits until the leader has had a pushed image copied to this node, or Docker has it back from its file.
    async fn await_copy(&self, reference: &str, progress: impl Fn(String)) -> Result<Image, DockerError> {
        if let Some(image) = self.local_image(reference).await? {
            return Ok(image);
        }
        progress(format!("waiting for a copy of {}", pushed_image::short_name(reference)));
        self.archives().restore(&self.docker, reference).await;
        loop {
            tokio::time::sleep(super::engine::RETRY_DELAY).await;
            if let Some(image) = self.local_image(reference).await? {
                return Ok(image);
            }
        }
    }

    /// Appends the digest that the registry has for a tag. Returns the image's platforms too.
    pub(super) async fn pin_digest(
        &self,
        reference: &str,
        auth: Option<&[u8]>,
    ) -> Result<(String, BTreeSet<String>), DockerError> {
        let path = format!("/distribution/{}/json", escape(reference));
        let answer: Value = ask_registry(&self.docker, Method::GET, &path, credentials_for(reference, auth))
            .await?
            .json()
            .await?;
        let digest = answer["Descriptor"]["digest"].as_str();
        let digest = digest.ok_or_else(|| pull_error("the registry names no digest".into()))?;

        let (repository, tag) = split_reference(reference);
        let listed = answer["Platforms"].as_array().into_iter().flatten();
        let platforms = listed.filter_map(|entry| platform(entry["os"].as_str()?, entry["architecture"].as_str()?));
        Ok((format!("{repository}:{tag}@{digest}"), platforms.collect()))
    }

    /// Returns the lock that serialises the pulls of `reference`. It holds the start of the last one.
    fn pull_lock(&self, reference: &str) -> Arc<Mutex<Option<Instant>>> {
        let pulls = &mut self.state().pulls;
        pulls.retain(|_, lock| lock.strong_count() > 0);
        let lock = pulls.get(reference).and_then(Weak::upgrade).unwrap_or_default();
        pulls.insert(reference.to_owned(), Arc::downgrade(&lock));
        lock
    }

    /// Pulls an image. With `has_copy` the node can do without, so it gives up sooner on a silent registry.
    async fn pull(
        &self,
        reference: &str,
        auth: Option<&[u8]>,
        has_copy: bool,
        progress: impl Fn(String),
    ) -> Result<(), DockerError> {
        let limit = match has_copy {
            true => self.shared.pull_timeout.min(REFRESH_TIMEOUT),
            false => self.shared.pull_timeout,
        };
        // The response begins with the manifest, which does not queue behind the layers of other pulls.
        let opened = begin_pull(&self.docker, reference, auth);
        let mut lines = timeout(limit, opened).await.map_err(|_| stall_error(limit))??;

        let mut layers = PullProgress::default();
        loop {
            match self.with_stall_timeout(layers.advance(&mut lines)).await? {
                PullStep::Finished => return Ok(()),
                PullStep::DataMoved => self.state().last_transfer = Some(Instant::now()),
                PullStep::StatusChanged => {}
            }

            // A pull that only confirms the node's copy has no progress to show.
            let may_be_up_to_date = has_copy && layers.downloaded.is_empty();
            if !may_be_up_to_date {
                progress(format!("{} MB", layers.downloaded.values().sum::<u64>() / 1_000_000));
            }
        }
    }

    /// Awaits `step`, and fails once no pull of this node has made progress for the pull timeout.
    ///
    /// dockerd downloads three layers at a time, so this pull may merely be waiting for the others.
    async fn with_stall_timeout<T>(
        &self,
        step: impl Future<Output = Result<T, DockerError>>,
    ) -> Result<T, DockerError> {
        let limit = self.shared.pull_timeout;
        let mut since = Instant::now();
        let mut step = std::pin::pin!(step);
        loop {
            if let Ok(result) = timeout_at(since + limit, &mut step).await {
                return result;
            }
            let later = self.state().last_transfer.filter(|at| *at > since);
            since = later.ok_or_else(|| stall_error(limit))?;
        }
    }
}

/// What dockerd has reported next about a pull.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PullStep {
    /// More of a layer has been downloaded or extracted.
    DataMoved,
    /// Anything else, such as a layer that waits or is complete.
    StatusChanged,
    Finished,
}

/// The progress of a pull, by layer.
#[derive(Default)]
struct PullProgress {
    last_line: BTreeMap<String, Value>,
    downloaded: BTreeMap<String, u64>,
}

impl PullProgress {
    /// Reads progress lines until one differs from its layer's last, since some engines repeat their lines.
    async fn advance(&mut self, lines: &mut Stream) -> Result<PullStep, DockerError> {
        while let Some(line) = lines.line().await? {
            let line: Value = serde_json::from_slice(&line).unwrap_or_default();
            if let Some(error) = line["errorDetail"]["message"].as_str() {
                return Err(pull_error(error.to_owned()));
            }

            let layer = line["id"].as_str().unwrap_or_default().to_owned();
            if line["status"] == "Downloading" {
                let bytes = line["progressDetail"]["current"].as_u64();
                self.downloaded.insert(layer.clone(), bytes.unwrap_or_default());
            }
            let step = match line["status"].as_str() {
                Some("Downloading" | "Extracting") => PullStep::DataMoved,
                _ => PullStep::StatusChanged,
            };
            if self.last_line.insert(layer, line.clone()) != Some(line) {
                return Ok(step);
            }
        }
        Ok(PullStep::Finished)
    }
}

#[cfg(test)]
mod tests {
    use model::spec::Probe;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
    };

    use super::*;

    #[test]
    fn the_cause_of_a_failed_pull_comes_first() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let resolve = format!("failed to resolve reference \"r:5000/a@{digest}\"");
        let url = format!("https://r:5000/v2/a/manifests/{digest}");
        for (message, expected) in [
            (format!("{resolve}: r:5000/a@{digest}: not found"), "not found"),
            (
                format!("{resolve}: failed to do request: Head \"{url}\": dial tcp r:5000: connection refused"),
                "dial tcp r:5000: connection refused",
            ),
            (
                format!("unknown: {resolve}: unexpected status from HEAD request to {url}: 403 Forbidden"),
                "unexpected status from HEAD request to https://r:5000/v2/a/manifests/sha256:000000000000: 403 Forbidden",
            ),
        ] {
            assert_eq!(shorten_pull_error(&message, &format!("r:5000/a:1@{digest}")), expected);
        }
    }

    /// An engine that downloads the image `slow` for 3 s, while any other waits in its queue. `stuck` never leaves it.
    async fn serve_pulls(listener: UnixListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut head = [0; 1024];
                let length = stream.read(&mut head).await.unwrap();
                let head = String::from_utf8_lossy(&head[..length]).into_owned();
                stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
                for bytes in 0..if head.contains("stuck") { 600 } else { 30 } {
                    let status = if head.contains("slow") {
                        "Downloading"
                    } else {
                        "Waiting"
                    };
                    let bytes = head.contains("slow").then_some(bytes);
                    let line = serde_json::json!({"id": "a", "status": status, "progressDetail": {"current": bytes}});
                    let _ = stream.write_all(format!("{line}\n").as_bytes()).await;
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
        }
    }

    #[tokio::test]
    async fn a_queued_pull_waits_while_another_one_advances() {
        let folder = std::env::temp_dir().join(format!("netd-pulls-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let socket = folder.join("engine.sock");
        tokio::spawn(serve_pulls(UnixListener::bind(&socket).unwrap()));
        let limit = Duration::from_secs(2);
        let archives = crate::image_store::Archives::new(folder.join("images"));
        let engine = Engine::new(Docker::new(socket), &folder, limit, &folder.join("netd.sock"), archives).unwrap();
        let pull = |image| engine.pull(image, None, false, drop);
        let ends = tokio::join!(pull("slow"), pull("queued"), pull("stuck"));
        assert_eq!(ends, (Ok(()), Ok(()), Err(stall_error(limit))));
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn credentials_go_only_to_their_registry() {
        let auth = Some(br#"{"password":"p","serveraddress":"a.example"}"#.as_slice());
        assert_eq!(credentials_for("a.example/web", auth), auth);
        assert_eq!(credentials_for("b.example/web", auth), None);
    }

    #[test]
    fn a_pull_names_exactly_one_version() {
        assert_eq!(split_reference("nginx"), ("nginx", "latest"));
        assert_eq!(split_reference("host:5000/a"), ("host:5000/a", "latest"));
        assert_eq!(split_reference("host:5000/a:1"), ("host:5000/a", "1"));
        assert_eq!(split_reference("a:1@sha256:ff"), ("a", "sha256:ff"));
    }

    #[test]
    fn an_images_check_has_dockers_defaults() {
        let health = |json| {
            serde_json::from_str::<ImageConfig>(json)
                .unwrap()
                .health()
                .with_defaults()
        };
        assert_eq!(health(r#"{"Healthcheck":{"Test":["NONE"]},"Cmd":null}"#), None);
        let check =
            health(r#"{"Shell":["bash"],"Healthcheck":{"Test":["CMD-SHELL","a b"],"Interval":2000000000}}"#).unwrap();
        assert_eq!(
            check.probe,
            Probe::Command(["/bin/sh", "-c", "a b"].map(String::from).into())
        );
        assert_eq!((check.interval_ms, check.timeout_ms, check.retries), (2000, 30_000, 3));
    }
}
