//! Exports an image from this host's Docker, for a platform that the nodes have.
//!
//! In containerd's image store, one name can stand for several platforms, of which Docker may have pulled only some.
//! A plain `docker save` then chooses this host's platform, or fails.

use std::{cmp::Reverse, collections::BTreeMap, io, process::Stdio};

use model::{ApiError, Code};
use netd_images::{Archive, spool_file};
use netd_util::shell::Word;
use tokio::process::Command;

/// Why an export has failed.
#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("{0}")]
    TemporaryFile(io::Error),
    #[error("cannot run the command docker: {0}")]
    Command(io::Error),
    /// Docker's own message.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unreadable(io::Error),
}

/// Returns the nodes' platforms, such as `linux/amd64`, in the order in which to try them.
///
/// The arguments are the kernel's names, such as `x86_64`. This host's own architecture comes first if a node has it,
/// and then the most frequent one.
pub(super) fn preferred_platforms<'a>(architectures: impl Iterator<Item = &'a str>, own: &str) -> Vec<String> {
    let mut node_counts = BTreeMap::<&str, usize>::new();
    for architecture in architectures.filter(|name| !name.is_empty()) {
        *node_counts.entry(architecture).or_default() += 1;
    }

    let mut ranked = Vec::from_iter(node_counts);
    ranked.sort_by_key(|(architecture, nodes)| (*architecture != own, Reverse(*nodes)));
    ranked.into_iter().map(|(name, _)| platform_of(name)).collect()
}

fn platform_of(kernel_architecture: &str) -> String {
    let architecture = match kernel_architecture {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!("linux/{architecture}")
}

/// Exports the image `id` for the first of `platforms` that Docker has. `name` is the user's name for it.
pub(super) async fn export(name: &str, id: &str, platforms: &[String]) -> Result<Archive, ApiError> {
    for platform in platforms {
        match run_docker_save(&[&format!("--platform={platform}"), id]).await {
            Ok(archive) => return Ok(archive),
            // The image lacks this platform, or this Docker is older than 28 and lacks the flag.
            Err(SaveError::Refused(_) | SaveError::Unreadable(_)) => {}
            Err(error) => return Err(describe_failure(name, platforms, &error)),
        }
    }

    run_docker_save(&[id])
        .await
        .map_err(|error| describe_failure(name, platforms, &error))
}

async fn run_docker_save(arguments: &[&str]) -> Result<Archive, SaveError> {
    let file = spool_file().map_err(SaveError::TemporaryFile)?;
    let docker = Command::new("docker")
        .arg("save")
        .args(arguments)
        .stdout(file.try_clone().map_err(SaveError::TemporaryFile)?)
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(SaveError::Command)?;

    let output = docker.wait_with_output().await.map_err(SaveError::Command)?;
    if output.status.success() {
        return Archive::open(file).map_err(SaveError::Unreadable);
    }

    // Docker's exit status does not tell a full disk from other failures. One more write to the file does.
    io::Write::write_all(&mut &file, &[0; 1 << 16]).map_err(SaveError::TemporaryFile)?;
    Err(SaveError::Refused(
        String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    ))
}

fn describe_failure(name: &str, platforms: &[String], error: &SaveError) -> ApiError {
    let (for_platform, hint) = match (error, platforms.first()) {
        (SaveError::TemporaryFile(_), _) => (String::new(), "it needs room in /var/tmp, or in $TMPDIR".to_owned()),
        (SaveError::Refused(_) | SaveError::Unreadable(_), Some(platform)) => (
            format!(" for {}", platforms.join(" or ")),
            format!(
                "docker pull --platform {platform} {name}\nor build it with --platform {platform}",
                platform = Word(&platform),
                name = Word(name)
            ),
        ),
        _ => (String::new(), "docker image ls".to_owned()),
    };
    let message = format!("cannot save the image {name}{for_platform}: {error}");
    ApiError::new(Code::Unavailable, message, hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_decide_the_platform() {
        let mixed = ["aarch64", "x86_64", "x86_64", ""];
        for (nodes, own, expected) in [
            (&["x86_64"][..], "aarch64", &["linux/amd64"][..]),
            (&mixed, "riscv64", &["linux/amd64", "linux/arm64"]),
            (&mixed, "aarch64", &["linux/arm64", "linux/amd64"]),
        ] {
            assert_eq!(preferred_platforms(nodes.iter().copied(), own), expected);
        }
    }
}
