//! Flags about an image's registry: passing on the user's credentials, and skipping the look-up.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Args;
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{ChangeAnswer, ServiceInfo},
    spec::image,
};
use netd_util::shell::Word;
use serde_json::{Value, json};

use crate::{context::Context, docker_credentials, local_image, output::stderr};

#[derive(Debug, Args)]
#[command(next_help_heading = "Registry")]
pub(super) struct RegistryFlags {
    /// Store the credentials of `docker login` for the image's registry as a secret, with which the nodes pull.
    #[arg(long)]
    with_registry_auth: bool,
    /// Do not check the image, and do not pin its tag to a digest.
    #[arg(long)]
    no_resolve_image: bool,
}

impl RegistryFlags {
    /// Returns the query string for the request that stores the service.
    pub(super) fn query(&self) -> &'static str {
        if self.no_resolve_image {
            "?resolve_image=false"
        } else {
            ""
        }
    }

    /// Prints a note if this host has another image under the tag than the one that the tasks will run.
    ///
    /// Call it once the service is stored. `sent` is the spec of that request.
    pub(super) async fn compare_image(&self, cx: &Context, name: &Name, sent: &ServiceSpec) {
        let is_tag = sent.run().image.as_ref().is_some_and(|image| !image.contains('@'));
        if is_tag
            && !self.no_resolve_image
            && let Ok(stored) = cx.client.get::<ServiceInfo>(&format!("/v1/services/{name}")).await
        {
            local_image::note_difference(&stored.service.spec).await;
        }
    }

    /// With `--with-registry-auth`, stores the user's login as a secret, and names that secret in `spec`.
    pub(super) async fn store_credentials(&self, cx: &Context, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        if !self.with_registry_auth {
            return Ok(());
        }
        let Some(image) = spec.run().image.as_deref() else {
            return Ok(());
        };

        let registry = image::registry(image).to_owned();
        let unreadable = |why| ApiError::new(Code::Invalid, why, format!("docker login {}", Word(&registry)));
        match docker_credentials::find(&registry).map_err(unreadable)? {
            Some(auth) => spec.run_mut().registry_secret = Some(store_secret(cx, &registry, &auth).await?),
            None => stderr(&format!(
                "note: Docker has no credentials for {registry}; try: docker login {registry}\n",
                registry = Word(&registry)
            )),
        }
        Ok(())
    }
}

/// Stores `auth` as the secret `registry-HOST-N`, and returns that name.
///
/// The names are numbered, since a hash would help to guess the password.
async fn store_secret(cx: &Context, registry: &str, auth: &Value) -> Result<String, ApiError> {
    let host = registry.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    let prefix = format!("registry-{host:.40}-");
    let secrets: Vec<Value> = cx.client.get("/v1/secrets").await?;
    let number = |secret: &Value| secret["name"].as_str()?.strip_prefix(&prefix)?.parse::<u32>().ok();
    let newest = u64::from(secrets.iter().filter_map(number).max().unwrap_or(1));

    let body = json!({"data": STANDARD.encode(auth.to_string())});
    let put = async |number: u64| {
        let name = format!("{prefix}{number}");
        let stored = cx
            .client
            .put::<ChangeAnswer>(&format!("/v1/secrets/{name}"), &body)
            .await;
        stored.map(|_| name)
    };

    // Secrets are immutable. Writing the newest one again succeeds only if its content is equal.
    match put(newest).await {
        Err(e) if e.reason == "exists" => put(newest + 1).await,
        stored => stored,
    }
}
