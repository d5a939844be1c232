//! Inspects and pulls images, and asks registries for their digests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use model::spec::{
    Health, Probe,
    image::{platform, registry, server, without_digest},
};
use serde::Deserialize;
use serde_json::Value;
use tokio::{sync::Mutex, time::timeout};

use super::engine::Engine;
use crate::docker::{DockerError, Method, Stream, escape};

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Image {
    pub(super) id: String,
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
    shell: Option<Vec<String>>,
    healthcheck: Option<Healthcheck>,
}

/// Times are in nanoseconds. 0 stands for Docker's default.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Healthcheck {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    retries: u32,
}

impl ImageConfig {
    /// The image's `HEALTHCHECK`.
    pub(super) fn health(&self) -> Option<Health> {
        let check = self.healthcheck.as_ref()?;
        let (kind, words) = check.test.split_first()?;
        let mut command = match kind.as_str() {
            "CMD" => Vec::new(),
            "CMD-SHELL" => self
                .shell
                .clone()
                .unwrap_or_else(|| vec!["/bin/sh".into(), "-c".into()]),
            _ => return None,
        };
        command.extend_from_slice(words);
        let ms = |ns: u64| if ns == 0 { 30_000 } else { (ns / 1_000_000).max(100) };
        Some(Health {
            probe: Probe::Command(command),
            interval_ms: ms(check.interval),
            timeout_ms: ms(check.timeout),
            retries: if check.retries == 0 { 3 } else { check.retries },
            start_period_ms: check.start_period / 1_000_000,
        })
    }
}

/// Splits a reference into its repository and its digest or tag. Without either, Docker would pull all tags.
fn split(reference: &str) -> (&str, &str) {
    if let Some((tagged, digest)) = reference.split_once('@') {
        return (split(tagged).0, digest);
    }
    let tagged = reference.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.unwrap_or((reference, "latest"))
}

/// Withholds credentials that name another registry. A service keeps its secret when its image changes.
fn credentials<'a>(reference: &str, auth: Option<&'a [u8]>) -> Option<&'a [u8]> {
    let fields: Value = serde_json::from_slice(auth?).ok()?;
    let address = fields["serveraddress"].as_str().unwrap_or_default();
    auth.filter(|_| address.is_empty() || server(address) == registry(reference))
}

fn failed(message: String) -> DockerError {
    DockerError::Refused { status: 500, message }
}

impl Engine {
    pub(super) async fn local_image(&self, reference: &str) -> Result<Option<Image>, DockerError> {
        match self.docker.get(&format!("/images/{}/json", escape(reference))).await {
            Err(e) if e.is(404) => Ok(None),
            image => image,
        }
    }

    /// Returns the image, pulled if this node lacks it. Calls `progress` with messages for the user.
    pub(super) async fn image(
        &self,
        reference: &str,
        auth: Option<&[u8]>,
        progress: impl Fn(String),
    ) -> Result<Image, DockerError> {
        if let Some(image) = self.local_image(reference).await? {
            return Ok(image);
        }
        let name = without_digest(reference);
        progress(format!("pulling {name}"));
        // Registries count pulls, so the tasks of a node share one.
        let lock = self.pull_lock(reference);
        let _turn = lock.lock().await;
        if let Some(image) = self.local_image(reference).await? {
            return Ok(image);
        }
        let pulled = self.pull(reference, auth, |bytes| progress(format!("pulling {name}: {bytes}")));
        pulled.await.map_err(|e| match e {
            DockerError::Refused { message, .. } => failed(format!("cannot pull {name}: {message}")),
            away => away,
        })?;
        let image = self.local_image(reference).await?;
        image.ok_or_else(|| failed(format!("the image {name} is missing after its pull")))
    }

    /// Appends the digest that the registry has for a tag. Returns the image's platforms too.
    pub(super) async fn pin(
        &self,
        reference: &str,
        auth: Option<&[u8]>,
    ) -> Result<(String, BTreeSet<String>), DockerError> {
        let path = format!("/distribution/{}/json", escape(reference));
        let answer: Value = self
            .ask_registry(Method::GET, &path, credentials(reference, auth))
            .await?
            .json()
            .await?;
        let digest = answer["Descriptor"]["digest"].as_str();
        let digest = digest.ok_or_else(|| failed("the registry names no digest".into()))?;
        let (repository, tag) = split(reference);
        let listed = answer["Platforms"].as_array().into_iter().flatten();
        let platforms = listed.filter_map(|entry| platform(entry["os"].as_str()?, entry["architecture"].as_str()?));
        Ok((format!("{repository}:{tag}@{digest}"), platforms.collect()))
    }

    fn pull_lock(&self, reference: &str) -> Arc<Mutex<()>> {
        let pulls = &mut self.state().pulls;
        pulls.retain(|_, lock| lock.strong_count() > 0);
        let lock = pulls.get(reference).and_then(Weak::upgrade).unwrap_or_default();
        pulls.insert(reference.to_owned(), Arc::downgrade(&lock));
        lock
    }

    async fn pull(&self, reference: &str, auth: Option<&[u8]>, progress: impl Fn(String)) -> Result<(), DockerError> {
        let (repository, version) = split(reference);
        let path = format!(
            "/images/create?fromImage={}&tag={}",
            escape(repository),
            escape(version)
        );
        let limit = self.shared.pull_timeout;
        let stalled = |_| failed(format!("no progress for {} s", limit.as_secs()));
        let opened = timeout(
            limit,
            self.ask_registry(Method::POST, &path, credentials(reference, auth)),
        );
        let mut lines = opened.await.map_err(stalled)??;
        let mut layers = Layers::default();
        while timeout(limit, layers.advance(&mut lines)).await.map_err(stalled)?? {
            progress(format!("{} MB", layers.downloaded.values().sum::<u64>() / 1_000_000));
        }
        Ok(())
    }

    async fn ask_registry(&self, method: Method, path: &str, auth: Option<&[u8]>) -> Result<Stream, DockerError> {
        let auth = URL_SAFE.encode(auth.unwrap_or(b"{}"));
        self.docker.stream(method, path, &[("x-registry-auth", &auth)]).await
    }
}

/// The progress of a pull, by layer.
#[derive(Default)]
struct Layers {
    last_line: BTreeMap<String, Value>,
    downloaded: BTreeMap<String, u64>,
}

impl Layers {
    /// Reads up to a line with news, since some engines repeat their lines. Returns `false` at the end.
    async fn advance(&mut self, lines: &mut Stream) -> Result<bool, DockerError> {
        while let Some(line) = lines.line().await? {
            let line: Value = serde_json::from_slice(&line).unwrap_or_default();
            if let Some(error) = line["errorDetail"]["message"].as_str() {
                return Err(failed(error.to_owned()));
            }
            let layer = line["id"].as_str().unwrap_or_default().to_owned();
            if line["status"] == "Downloading" {
                let bytes = line["progressDetail"]["current"].as_u64();
                self.downloaded.insert(layer.clone(), bytes.unwrap_or_default());
            }
            if self.last_line.insert(layer, line.clone()) != Some(line) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_go_only_to_their_registry() {
        let auth = Some(br#"{"password":"p","serveraddress":"a.example"}"#.as_slice());
        assert_eq!(credentials("a.example/web", auth), auth);
        assert_eq!(credentials("b.example/web", auth), None);
    }

    #[test]
    fn a_pull_names_exactly_one_version() {
        assert_eq!(split("nginx"), ("nginx", "latest"));
        assert_eq!(split("host:5000/a"), ("host:5000/a", "latest"));
        assert_eq!(split("host:5000/a:1"), ("host:5000/a", "1"));
        assert_eq!(split("a:1@sha256:ff"), ("a", "sha256:ff"));
    }

    #[test]
    fn an_images_check_has_dockers_defaults() {
        let health = |json| serde_json::from_str::<ImageConfig>(json).unwrap().health();
        assert_eq!(health(r#"{"Healthcheck":{"Test":["NONE"]},"Cmd":null}"#), None);
        let check = health(r#"{"Healthcheck":{"Test":["CMD-SHELL","a b"],"Interval":2000000000}}"#).unwrap();
        assert_eq!(
            check.probe,
            Probe::Command(["/bin/sh", "-c", "a b"].map(String::from).into())
        );
        assert_eq!((check.interval_ms, check.timeout_ms, check.retries), (2000, 30_000, 3));
    }
}
