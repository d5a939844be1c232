//! `--spec compose`: lets Docker Compose read the files.

use std::{
    env,
    io::{self, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use clap::Args;
use model::{ApiError, Code};
use netd_compose::{Conversion, Dialect, Project, Variables};
use serde_json::{Value, json};

use super::files::{refused, variables};
use crate::{output::stderr, shell_words::quoted};

const DEFAULT_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
];

#[derive(Debug, Args)]
pub(super) struct ComposeArgs {
    /// With --spec compose: also deploy the services of this profile; may be repeated.
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// With --spec compose: read variables from this file instead of .env; may be repeated.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
}

impl ComposeArgs {
    pub(super) fn are_given(&self) -> bool {
        !self.profile.is_empty() || !self.env_file.is_empty()
    }

    fn words(&self, files: &[PathBuf]) -> Vec<String> {
        let files = files.iter().map(|file| format!("--file={}", file.display()));
        let profiles = self.profile.iter().map(|name| format!("--profile={name}"));
        let env_files = self.env_file.iter().map(|file| format!("--env-file={file}"));
        files.chain(profiles).chain(env_files).collect()
    }
}

/// A project, and what its conversion needs from this host.
pub(super) struct Loaded {
    pub(super) project: Project,
    /// How the user calls Compose on this project.
    pub(super) command: String,
    folder: PathBuf,
    variables: Variables,
}

impl Loaded {
    pub(super) fn load(files: &[PathBuf], args: &ComposeArgs, stack: Option<&str>) -> Result<Loaded, ApiError> {
        let folder = project_folder(files).map_err(refused)?;
        let input = read_input(files)?;
        if files.len() == 1 && input.trim_start().starts_with('{') {
            if args.are_given() {
                let message = "--profile and --env-file cannot change a project that Compose has resolved";
                return Err(invalid(message, "give them to `docker compose` instead"));
            }
            return Ok(Loaded {
                project: Project::parse(&input).map_err(refused)?,
                command: "docker compose".into(),
                folder,
                variables: variables(),
            });
        }
        let (plugin, mut words) = (Plugin::find()?, args.words(files));
        words.extend(stack.map(|stack| format!("--project-name={}", stack.to_lowercase())));
        let (json, warnings) = plugin.config(&words, &input)?;
        stderr(&warnings);
        let mut project = Project::parse(&json).map_err(refused)?;
        project.learn_dialect(&plugin.probe(args, &folder)?);
        Ok(Loaded {
            command: format!("{} {}", plugin.0.join(" "), quoted(&words)).trim_end().into(),
            variables: plugin.variables(&project, args, &folder)?,
            project,
            folder,
        })
    }

    pub(super) fn convert(&self, stack: &str) -> Result<Conversion, ApiError> {
        self.project
            .convert(stack, &self.folder, &self.variables)
            .map_err(refused)
    }
}

/// Runs `docker compose build`.
pub(super) fn build(files: &[PathBuf], args: &ComposeArgs, project: &str) -> Result<(), ApiError> {
    let mut command = Plugin::find()?.command();
    crate::push::build(
        command
            .args(args.words(files))
            .args([&format!("--project-name={project}"), "build"]),
    )
}

fn invalid(message: impl Into<String>, hint: &str) -> ApiError {
    ApiError::new(Code::Invalid, message.into(), hint)
}

fn read_input(files: &[PathBuf]) -> Result<String, ApiError> {
    if !files.iter().any(|file| file == Path::new("-")) {
        return Ok(String::new());
    }
    let input = Project::read_stdin().map_err(refused)?;
    match input.trim() {
        "" => Err(invalid(
            "standard input is empty",
            "pipe in the output of `docker compose config --format json`",
        )),
        _ => Ok(input),
    }
}

/// That of the first file, spelled as Compose does. Without a file, Compose searches upwards.
fn project_folder(files: &[PathBuf]) -> Result<PathBuf, netd_compose::Error> {
    let listed = env::var_os("COMPOSE_FILE").and_then(|list| env::split_paths(&list).next());
    if let Some(first) = files.first().or(listed.as_ref()) {
        return netd_compose::folder_of(first, &variables());
    }
    let here = netd_compose::folder_of(Path::new(DEFAULT_FILES[0]), &variables())?;
    let has_file = |folder: &&Path| DEFAULT_FILES.iter().any(|name| folder.join(name).exists());
    Ok(here.ancestors().find(has_file).unwrap_or(&here).to_owned())
}

/// The words that start Compose.
struct Plugin(&'static [&'static str]);

impl Plugin {
    fn find() -> Result<Plugin, ApiError> {
        let works = |plugin: &Plugin| {
            let version = plugin.command().args(["version", "--short"]).output();
            // Compose 1 prints no JSON.
            version.is_ok_and(|output| output.status.success() && !output.stdout.starts_with(b"1."))
        };
        let found = [Plugin(&["docker", "compose"]), Plugin(&["docker-compose"])]
            .into_iter()
            .find(works);
        found.ok_or_else(|| {
            invalid(
                "--spec compose needs Docker's Compose plug-in 2 or later, but `docker compose version` fails on this host",
                "install the package docker-compose-plugin\n\
                 or run `docker compose config --format json` on another host, and pipe its output in with `-c -`",
            )
        })
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.0[0]);
        command.args(&self.0[1..]);
        command
    }

    /// Returns the JSON, and Compose's warnings.
    fn config(&self, words: &[String], input: &str) -> Result<(String, String), ApiError> {
        let failed = |why: &str| invalid(format!("{} config: {}", self.0.join(" "), why.trim()), "");
        let run = || -> io::Result<_> {
            let mut command = self.command();
            command.args(words).args(["config", "--format", "json"]);
            let mut child = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()?;
            let stdin = child.stdin.take();
            std::thread::scope(|scope| {
                // Compose may fail without reading.
                scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
                child.wait_with_output()
            })
        };
        let output = run().map_err(|e| failed(&e.to_string()))?;
        let [json, said] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        match output.status.success() {
            true => Ok((json, said)),
            false if said.is_empty() => Err(failed(&output.status.to_string())),
            false => Err(failed(&said)),
        }
    }

    fn probe(&self, args: &ComposeArgs, folder: &Path) -> Result<Project, ApiError> {
        self.resolve("probe", &Dialect::probe(), args, folder)
    }

    /// Resolves a file of ours in the project's surroundings.
    fn resolve(&self, name: &str, file: &str, args: &ComposeArgs, folder: &Path) -> Result<Project, ApiError> {
        let mut words = args.words(&["-".into()]);
        words.extend([
            format!("--project-name={name}"),
            format!("--project-directory={}", folder.display()),
        ]);
        Project::parse(&self.config(&words, file)?.0).map_err(refused)
    }

    /// Has Compose insert the variables into a file of ours, so that `.env` counts. `config --environment` is
    /// ambiguous for a value of several lines, such as a key.
    fn variables(&self, project: &Project, args: &ComposeArgs, folder: &Path) -> Result<Variables, ApiError> {
        let names = project.needed_variables();
        if names.is_empty() {
            return Ok(Variables::new());
        }
        let references = Value::from_iter(names.iter().map(|name| (*name, format!("${{{name}-}}"))));
        let probe = json!({"services": {"probe": {"image": "none", "environment": references}}});
        Ok(self
            .resolve(project.name(), &probe.to_string(), args, folder)?
            .environment("probe"))
    }
}
