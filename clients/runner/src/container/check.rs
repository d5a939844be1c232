//! Checks an image before its service is stored: that it exists, and has the command and the user.
//!
//! A mistake then fails the user's command at once, instead of every task later. The check also *pins* the
//! image, by adding the registry's current digest to its tag.

use std::{
    collections::{BTreeMap, BTreeSet},
    env::consts::{ARCH, OS},
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use model::spec::{RunSpec, image::runs_on};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::timeout;

use super::{
    engine::{Claim, Engine, OWNER_LABEL},
    image::{Image, ImageConfig, Refresh},
    launch::NO_DOCKER,
};
use crate::docker::{DockerError, Method, escape, with_timeout};

/// Time for each half of a check: finding the image, and looking into it.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for asking a registry only about platforms. It ends before the step does, so the check can go on without them.
const PLATFORMS_TIMEOUT: Duration = Duration::from_secs(STEP_TIMEOUT.as_secs() / 2);
/// Docker's search path for an image that sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Most passed checks to remember.
const MAX_CACHED_CHECKS: usize = 256;

/// The verdict of [`Engine::check`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ImageCheck {
    /// `pinned` is the reference with its digest, if a registry has the image.
    Fits {
        pinned: Option<String>,
        platforms: BTreeSet<String>,
    },
    Refused(String),
    /// Docker or the registry is away or slow.
    Unknown,
}

/// The files and accounts that an image must hold.
#[derive(Debug, PartialEq, Eq)]
struct ImageRequirements {
    program: String,
    /// The program must be at one of these paths. Empty if a mount may supply it.
    paths: Vec<PathBuf>,
    accounts: Vec<Account>,
}

/// A user or group that the task names, and that the image must therefore define.
#[derive(Debug, PartialEq, Eq)]
struct Account {
    /// "user" or "group".
    kind: &'static str,
    /// The file that must list it.
    file: &'static str,
    name: String,
}

impl Account {
    fn user(name: &str) -> Account {
        Account {
            kind: "user",
            file: "/etc/passwd",
            name: name.to_owned(),
        }
    }

    fn group(name: &str) -> Account {
        Account {
            kind: "group",
            file: "/etc/group",
            name: name.to_owned(),
        }
    }
}

impl ImageRequirements {
    /// Combines the service's settings with the image's. Returns `None` if neither has a command.
    fn of(
        image: &ImageConfig,
        run: &RunSpec,
        command: &[String],
        env: &BTreeMap<String, String>,
    ) -> Option<ImageRequirements> {
        let program = resolve_program(image, run, command)?;
        Some(ImageRequirements {
            paths: program_paths(&program, image, run, env),
            accounts: required_accounts(image, run),
            program,
        })
    }
}

/// Returns the first word of the container's command line.
fn resolve_program(image: &ImageConfig, run: &RunSpec, command: &[String]) -> Option<String> {
    let entrypoint = run.entrypoint.as_ref().or(image.entrypoint.as_ref());
    // Overriding the entry point also drops the image's default command.
    let default = if run.entrypoint.is_none() {
        image.cmd.as_ref()
    } else {
        None
    };
    let mut words = entrypoint
        .into_iter()
        .flatten()
        .chain(command)
        .chain(default.into_iter().flatten());
    words.find(|word| !word.is_empty()).cloned()
}

/// Returns the paths at which the container would look for `program`. Returns none if a template or a mount
/// keeps the image from telling.
fn program_paths(program: &str, image: &ImageConfig, run: &RunSpec, env: &BTreeMap<String, String>) -> Vec<PathBuf> {
    let image_search_path = image
        .env
        .iter()
        .flatten()
        .find_map(|variable| variable.strip_prefix("PATH="));
    let search = env
        .get("PATH")
        .map(String::as_str)
        .or(image_search_path)
        .unwrap_or(DEFAULT_PATH);
    // A program with a slash is not searched for. The one empty entry stands for the working directory.
    let search = if program.contains('/') { "" } else { search };
    let workdir = Path::new("/").join(run.workdir.as_ref().unwrap_or(&image.working_dir));

    // Backwards, because most programs are in the last folders.
    let mut paths: Vec<_> = search
        .rsplit(':')
        .map(|directory| workdir.join(directory).join(program))
        .collect();
    let is_template = search.contains("{{");
    if is_template || paths.iter().any(|path| is_mounted(run, path)) {
        paths.clear();
    }
    paths
}

/// Returns the user and the groups that Docker would look up by name in the image's own files.
fn required_accounts(image: &ImageConfig, run: &RunSpec) -> Vec<Account> {
    let user = run.user.as_ref().unwrap_or(&image.user);
    let (user, group) = user.split_once(':').unwrap_or((user, ""));
    let groups = run.groups.iter().map(String::as_str).chain([group]);
    let mut accounts = vec![Account::user(user)];
    accounts.extend(groups.map(Account::group));
    accounts.retain(|account| {
        // This also drops the empty name of an unset user or group.
        let is_numeric = account.name.bytes().all(|byte| byte.is_ascii_digit());
        !is_numeric && !is_mounted(run, Path::new(account.file))
    });
    accounts
}

/// Whether a mount, secret or config covers `path`, so that the image need not have it.
fn is_mounted(run: &RunSpec, path: &Path) -> bool {
    let files = [("/run/secrets", &run.secrets), ("/", &run.configs)];
    let is_file = files.iter().any(|(base, files)| {
        files
            .iter()
            .any(|file| path == Path::new(base).join(file.target.as_ref().unwrap_or(&file.source)))
    });
    is_file || run.mounts.iter().any(|mount| path.starts_with(&mount.target))
}

impl Engine {
    /// Checks `run.image` on this node. Its contents pass unchecked if the pull takes too long, or if it is for
    /// another platform.
    pub(crate) async fn check(
        &self,
        run: &RunSpec,
        command: &[String],
        env: &BTreeMap<String, String>,
        auth: Option<&[u8]>,
        wants_platforms: bool,
    ) -> ImageCheck {
        let reference = run.image.as_deref().unwrap_or_default();
        let found = match with_timeout(STEP_TIMEOUT, self.resolve_image(reference, auth, wants_platforms)).await {
            Ok(found) => found,
            Err(_) if self.is_absent() => ImageCheck::Refused(NO_DOCKER.into()),
            Err(DockerError::Unreachable(_)) => ImageCheck::Unknown,
            Err(e) => ImageCheck::Refused(format!(
                "cannot find the image {reference}: {e}; hint: check the name, or use docker login and --with-registry-auth, or --push for a local image"
            )),
        };

        let ImageCheck::Fits { pinned, platforms } = &found else {
            return found;
        };
        if wants_platforms && !runs_on(platforms, OS, ARCH) {
            return found;
        }

        let flaw = timeout(STEP_TIMEOUT, self.find_flaw(pinned.as_deref(), run, command, env, auth)).await;
        match flaw {
            Ok(Ok(Some(flaw))) => ImageCheck::Refused(flaw),
            // A failing or slow Docker proves nothing against the image.
            Ok(Ok(None) | Err(_)) | Err(_) => found,
        }
    }

    /// Pulls the image if this node lacks it, and returns why the task could not start from it, if it could not.
    async fn find_flaw(
        &self,
        pinned: Option<&str>,
        run: &RunSpec,
        command: &[String],
        env: &BTreeMap<String, String>,
        auth: Option<&[u8]>,
    ) -> Result<Option<String>, DockerError> {
        let reference = run.image.as_deref().unwrap_or_default();
        let ignore_progress = drop;
        let pull = self.ensure_image(pinned.unwrap_or(reference), auth, Refresh::Never, ignore_progress);
        let image = match pull.await {
            Err(DockerError::Refused { message, .. }) => return Ok(Some(message)),
            image => image?,
        };

        let missing = self.find_missing(image, run, command, env).await?;
        Ok(missing.map(|missing| format!("the image {reference} has no {missing}")))
    }

    /// Finds the image on this node or in its registry, and learns its digest and platforms. Pulls nothing.
    async fn resolve_image(
        &self,
        reference: &str,
        auth: Option<&[u8]>,
        wants_platforms: bool,
    ) -> Result<ImageCheck, DockerError> {
        if let Err(why) = self.info().await?.wrapper_runtime() {
            return Ok(ImageCheck::Refused(why.into()));
        }

        if model::pushed_image::digest(reference).is_some() {
            let fits = |image: Image| ImageCheck::Fits {
                pinned: None,
                platforms: [format!("{}/{}", image.os, image.architecture)].into(),
            };
            return Ok(self.local_image(reference).await?.map_or(ImageCheck::Unknown, fits));
        }

        let is_pinned = reference.contains('@');
        // The registry's failure is an error only for a tag that this node lacks.
        let answer = match self.local_image(reference).await? {
            _ if is_pinned && !wants_platforms => None,
            _ if is_pinned => with_timeout(PLATFORMS_TIMEOUT, self.pin_digest(reference, auth))
                .await
                .ok(),
            // It was built or imported here, and never pushed.
            Some(image) if !self.is_from_registry(&image, reference, auth).await => None,
            Some(_) => self.pin_digest(reference, auth).await.ok(),
            None => Some(self.pin_digest(reference, auth).await?),
        };
        let (pinned, platforms) = answer.unzip();
        Ok(ImageCheck::Fits {
            pinned: if is_pinned { None } else { pinned },
            platforms: platforms.unwrap_or_default(),
        })
    }

    /// Names something that the task needs and the image lacks.
    async fn find_missing(
        &self,
        image: Image,
        run: &RunSpec,
        command: &[String],
        env: &BTreeMap<String, String>,
    ) -> Result<Option<String>, DockerError> {
        let Some(needs) = ImageRequirements::of(&image.config.unwrap_or_default(), run, command, env) else {
            return Ok(Some("command; hint: give one after --".into()));
        };
        let key = format!("{} {needs:?}", image.id);
        if self.state().passed_checks.contains(&key) {
            return Ok(None);
        }

        // Docker shows an image's files only through a container.
        let claim = self.create_unstarted(&image.id).await?;
        if !self.has_program(&claim.name, &needs.paths).await? {
            return Ok(Some(format!("command {}", needs.program)));
        }
        for Account { kind, file, name } in &needs.accounts {
            let archive = self.fetch_archive(Method::GET, &claim.name, file).await?;
            if !archive.is_some_and(|tar| may_list(&tar, name)) {
                return Ok(Some(format!(
                    "{kind} {name}; hint: use a number, or a name from its {file}"
                )));
            }
        }

        let checked = &mut self.state().passed_checks;
        if checked.len() == MAX_CACHED_CHECKS {
            checked.clear();
        }
        checked.insert(key);
        Ok(None)
    }

    /// Creates a container that is never started. This fails unless the image has all its layers.
    pub(crate) async fn create_unstarted(&self, image: &str) -> Result<Claim, DockerError> {
        let claim = self.claim_new("check");
        let labels = json!({OWNER_LABEL: self.shared.owner});
        let config = json!({"Image": image, "Cmd": ["none"], "Labels": labels, "NetworkDisabled": true});
        let path = format!("/containers/create?name={}", claim.name);
        self.docker.post::<IgnoredAny>(&path, &config).await?;
        Ok(claim)
    }

    /// Whether the container has a file at one of `paths`. No paths mean that the image cannot tell, which passes.
    async fn has_program(&self, name: &str, paths: &[PathBuf]) -> Result<bool, DockerError> {
        for path in paths {
            if self
                .fetch_archive(Method::HEAD, name, &path.to_string_lossy())
                .await?
                .is_some()
            {
                return Ok(true);
            }
        }
        Ok(paths.is_empty())
    }

    /// A container's file as a tar archive; `None` if there is no such file.
    async fn fetch_archive(&self, method: Method, name: &str, file: &str) -> Result<Option<Vec<u8>>, DockerError> {
        let path = format!("/containers/{name}/archive?path={}", escape(file));
        match self.docker.stream(method, &path, &[]).await {
            Err(e) if e.has_status(404) => Ok(None),
            answer => answer?.bytes().await.map(Some),
        }
    }
}

/// Whether the archived passwd(5) or group(5) may list `account`. Anything but a regular file passes.
fn may_list(archive: &[u8], account: &str) -> bool {
    let Some(text) = first_regular_file(archive) else {
        return true;
    };
    String::from_utf8_lossy(&text)
        .lines()
        .any(|line| line.trim().split(':').next() == Some(account))
}

/// The contents of a tar archive's first entry, if that is a regular file.
fn first_regular_file(archive: &[u8]) -> Option<Vec<u8>> {
    let mut archive = tar::Archive::new(archive);
    let mut entry = archive.entries().ok()?.next()?.ok()?;
    let mut contents = Vec::new();
    entry.read_to_end(&mut contents).ok()?;
    entry.header().entry_type().is_file().then_some(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs(run: &str, command: &[String]) -> Option<ImageRequirements> {
        let image = r#"{"Cmd":["serve"],"Env":["PATH=/a:/b"],"WorkingDir":"/app","User":"www"}"#;
        let (image, run) = (serde_json::from_str(image).unwrap(), serde_json::from_str(run).unwrap());
        ImageRequirements::of(&image, &run, command, &BTreeMap::new())
    }

    #[test]
    fn only_a_regular_file_can_lack_an_account() {
        let archive = |kind, contents: &[u8]| {
            let mut header = tar::Header::new_ustar();
            header.set_entry_type(kind);
            header.set_size(contents.len() as u64);
            let mut builder = tar::Builder::new(Vec::new());
            builder.append_data(&mut header, "passwd", contents).unwrap();
            builder.into_inner().unwrap()
        };
        let file = archive(tar::EntryType::Regular, b"root:x:0:0\nwww:x:33:33");
        assert!(may_list(&file, "www") && !may_list(&file, "ww"));
        assert!(may_list(&archive(tar::EntryType::Symlink, b""), "www"));
    }

    #[test]
    fn the_program_is_sought_where_the_runtime_would() {
        assert_eq!(needs("{}", &[]).unwrap().paths, ["/b/serve", "/a/serve"].map(Path::new));
        assert_eq!(needs("{}", &["./x".into()]).unwrap().paths, [Path::new("/app/x")]);
        assert_eq!(
            needs(r#"{"entrypoint":["/e"]}"#, &["x".into()]).unwrap().paths,
            [Path::new("/e")]
        );
        assert_eq!(needs(r#"{"entrypoint":[]}"#, &[]), None);
    }

    #[test]
    fn mounted_files_and_numbers_are_not_sought() {
        let mounted = needs(
            r#"{"mounts":[{"target":"/etc"}],"configs":[{"source":"x"}]}"#,
            &["/x".into()],
        )
        .unwrap();
        assert!(mounted.paths.is_empty() && mounted.accounts.is_empty());
        let accounts = needs(r#"{"user":"7:staff","groups":["8"]}"#, &[]).unwrap().accounts;
        let accounts = Vec::from_iter(accounts.into_iter().map(|a| (a.kind, a.file, a.name)));
        assert_eq!(accounts, [("group", "/etc/group", "staff".to_owned())]);
    }
}
