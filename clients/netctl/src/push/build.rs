//! Runs the builds of `--build`, so that their results arrive in this host's Docker.
//!
//! Only Docker's built-in builder stores its result as an image by itself. Another one, which `BUILDX_BUILDER` or
//! `docker buildx use` may select, keeps it in its cache and succeeds. The tag would then still name the old image.

use std::{
    io,
    path::Path,
    process::{Command, Stdio},
};

use model::{ApiError, Code};

use super::docker_spawn_error;

/// Builds `directory` with `docker build`, as the local image `tag`.
pub(crate) fn build_directory(directory: &Path, tag: &str) -> Result<(), ApiError> {
    let mut command = Command::new("docker");
    command.args(["build", &format!("--tag={tag}")]);

    // The builder from before BuildKit refuses this flag, and needs none.
    if ask_docker(&["build", "--help"]).contains("--load") {
        command.arg("--load");
    }
    run(command.arg("--").arg(directory))
}

/// Refuses to build `services` with Compose if their images would stay in the builder's cache.
///
/// Compose loads what it builds into Docker, except for a service with several `build.platforms`. Pass only those.
pub(crate) fn check_compose_loads(services: &[&str]) -> Result<(), ApiError> {
    if services.is_empty() {
        return Ok(());
    }

    let description = ask_docker(&["buildx", "inspect"]);
    let Some(driver) = separate_driver(&description) else {
        return Ok(());
    };
    Err(ApiError::new(
        Code::Invalid,
        format!(
            "the {driver} builder would keep the image of {} in its cache, because it is built for several platforms",
            services.join(", ")
        ),
        "list only the nodes' platform under build.platforms\nor set BUILDX_BUILDER=default",
    ))
}

/// Reads the driver from the output of `docker buildx inspect`. Returns `None` for Docker's built-in builder.
fn separate_driver(description: &str) -> Option<&str> {
    let driver = description.lines().find_map(|line| line.strip_prefix("Driver:"))?;
    Some(driver.trim()).filter(|driver| *driver != "docker")
}

/// Returns the output of a `docker` command. It is empty after a failure, which the build itself will report.
fn ask_docker(arguments: &[&str]) -> String {
    let output = Command::new("docker").args(arguments).stdin(Stdio::null()).output();
    output.map_or_else(
        |_| String::new(),
        |output| String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

/// Runs a build, whose output goes to standard error.
pub(crate) fn run(command: &mut Command) -> Result<(), ApiError> {
    let status = command
        .stdin(Stdio::null())
        .stdout(io::stderr())
        .status()
        .map_err(docker_spawn_error)?;
    if status.success() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Invalid,
        format!("the build failed ({status}), so nothing was changed"),
        "see Docker's output above",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_built_in_builder_shares_dockers_images() {
        let description = |driver| format!("Name:   ci\nDriver: {driver}\n\nNodes:\nDriver Options: network=host\n");
        assert_eq!(separate_driver(&description("docker")), None);
        assert_eq!(
            separate_driver(&description("docker-container")),
            Some("docker-container")
        );
        assert_eq!(separate_driver(""), None);
    }
}
