//! Loads a project for `stack deploy --spec compose`.
//!
//! netctl does not parse such files itself. It runs `docker compose config`, which merges them, substitutes
//! variables and prints JSON. That output may also be piped in from another host.

use std::{
    env,
    io::{self, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use clap::Args;
use model::{ApiError, Code};
use netd_compose::{Conversion, Dialect, Project, Variables};
use netd_util::shell::quote_words;
use serde_json::{Value, json};

use super::files::{environment_variables, invalid_file_error};
use crate::output::stderr;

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

    fn to_arguments(&self, files: &[PathBuf]) -> Vec<String> {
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
    directory: PathBuf,
    variables: Variables,
}

impl Loaded {
    /// Resolves `files` with Compose, unless standard input holds JSON that Compose has resolved already.
    pub(super) fn load(files: &[PathBuf], args: &ComposeArgs, stack: Option<&str>) -> Result<Loaded, ApiError> {
        let directory = project_directory(files).map_err(invalid_file_error)?;
        let input = read_input(files)?;
        if files.len() == 1 && input.trim_start().starts_with('{') {
            if args.are_given() {
                let message = "--profile and --env-file cannot change a project that Compose has resolved";
                return Err(invalid(message, "give them to `docker compose` instead"));
            }
            return Ok(Loaded {
                project: Project::parse(&input).map_err(invalid_file_error)?,
                command: "docker compose".into(),
                directory,
                variables: environment_variables(),
            });
        }

        let plugin = Plugin::find()?;
        let mut arguments = args.to_arguments(files);
        arguments.extend(stack.map(|stack| format!("--project-name={}", stack.to_lowercase())));
        let (json, warnings) = plugin.run_config(&arguments, &input)?;
        stderr(&warnings);

        let mut project = Project::parse(&json).map_err(invalid_file_error)?;
        project.learn_dialect(&plugin.probe_dialect(args, &directory)?);
        Ok(Loaded {
            command: format!("{} {}", plugin.0.join(" "), quote_words(&arguments))
                .trim_end()
                .into(),
            variables: plugin.resolve_variables(&project, args, &directory)?,
            project,
            directory,
        })
    }

    pub(super) fn convert(&self, stack: &str) -> Result<Conversion, ApiError> {
        self.project
            .convert(stack, &self.directory, &self.variables)
            .map_err(invalid_file_error)
    }
}

/// Runs `docker compose build` for the services with these `keys`.
pub(super) fn build(files: &[PathBuf], args: &ComposeArgs, project: &str, keys: &[&str]) -> Result<(), ApiError> {
    let mut command = Plugin::find()?.command();
    crate::push::build::run(
        command
            .args(args.to_arguments(files))
            .args([&format!("--project-name={project}"), "build"])
            .args(keys),
    )
}

fn invalid(message: impl Into<String>, hint: &str) -> ApiError {
    ApiError::new(Code::Invalid, message.into(), hint)
}

/// Returns the hint for what Compose has said about a file, or an empty one.
fn hint_for_refusal(diagnostics: &str) -> &'static str {
    // Versions of Compose quote the key differently.
    let refuses_pre_start = ["pre_start' not allowed", "pre_start is not allowed"]
        .iter()
        .any(|words| diagnostics.contains(words));
    if refuses_pre_start {
        "install Compose 5.5 or later, which knows pre_start"
    } else {
        ""
    }
}

/// Reads standard input if one of the files is `-`. Otherwise returns an empty string.
fn read_input(files: &[PathBuf]) -> Result<String, ApiError> {
    if !files.iter().any(|file| file == Path::new("-")) {
        return Ok(String::new());
    }
    let input = Project::read_stdin().map_err(invalid_file_error)?;
    match input.trim() {
        "" => Err(invalid(
            "standard input is empty",
            "pipe in the output of `docker compose config --format json`",
        )),
        _ => Ok(input),
    }
}

/// Returns the directory of the first file, spelled as Compose does. Without a file, searches upwards like
/// Compose.
fn project_directory(files: &[PathBuf]) -> Result<PathBuf, netd_compose::Error> {
    let listed = env::var_os("COMPOSE_FILE").and_then(|list| env::split_paths(&list).next());
    if let Some(first) = files.first().or(listed.as_ref()) {
        return netd_compose::folder_of(first, &environment_variables());
    }

    let current = netd_compose::folder_of(Path::new(DEFAULT_FILES[0]), &environment_variables())?;
    let has_file = |directory: &&Path| DEFAULT_FILES.iter().any(|name| directory.join(name).exists());
    Ok(current.ancestors().find(has_file).unwrap_or(&current).to_owned())
}

/// An installation of Compose: the program and arguments that start it.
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

    /// Runs `compose config` with `input` on its standard input. Returns the JSON, and Compose's warnings.
    fn run_config(&self, arguments: &[String], input: &str) -> Result<(String, String), ApiError> {
        let failed = |why: &str| {
            invalid(
                format!("{} config: {}", self.0.join(" "), why.trim()),
                hint_for_refusal(why),
            )
        };
        let mut command = self.command();
        command.args(arguments).args(["config", "--format", "json"]);
        let output = run_with_input(&mut command, input).map_err(|e| failed(&e.to_string()))?;

        let [json, diagnostics] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        match output.status.success() {
            true => Ok((json, diagnostics)),
            false if diagnostics.is_empty() => Err(failed(&output.status.to_string())),
            false => Err(failed(&diagnostics)),
        }
    }

    /// Resolves a fixed file, whose output shows what this version of Compose means by an omitted key.
    fn probe_dialect(&self, args: &ComposeArgs, directory: &Path) -> Result<Project, ApiError> {
        self.resolve("probe", &Dialect::probe(), args, directory)
    }

    /// Resolves the generated text `file` with the project's directory, profiles and env files.
    fn resolve(&self, name: &str, file: &str, args: &ComposeArgs, directory: &Path) -> Result<Project, ApiError> {
        let mut arguments = args.to_arguments(&["-".into()]);
        arguments.extend([
            format!("--project-name={name}"),
            format!("--project-directory={}", directory.display()),
        ]);
        Project::parse(&self.run_config(&arguments, file)?.0).map_err(invalid_file_error)
    }

    /// Returns the values of the variables that the project needs, including those from `.env`.
    ///
    /// Compose substitutes them into a generated file, because the output of `config --environment` is
    /// ambiguous for a value of several lines, such as a key.
    fn resolve_variables(
        &self,
        project: &Project,
        args: &ComposeArgs,
        directory: &Path,
    ) -> Result<Variables, ApiError> {
        let names = project.needed_variables();
        if names.is_empty() {
            return Ok(Variables::new());
        }

        let references = Value::from_iter(names.iter().map(|name| (*name, format!("${{{name}-}}"))));
        let probe = json!({"services": {"probe": {"image": "none", "environment": references}}});
        Ok(self
            .resolve(project.name(), &probe.to_string(), args, directory)?
            .environment("probe"))
    }
}

fn run_with_input(command: &mut Command, input: &str) -> io::Result<std::process::Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let stdin = child.stdin.take();
    std::thread::scope(|scope| {
        // A failed write is ignored, since Compose may fail without reading.
        scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
        child.wait_with_output()
    })
}
