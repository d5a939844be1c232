//! Unpacks the tools of the stories into the lab's cache, and installs none.
//!
//! The lane `docker` leaves out a test whose tool it cannot fetch, and prints `NOT RUN` with the reason. Other runs
//! fetch only the tools of their own stories, and fail without one. Several tools come from conda-forge, and so need
//! micromamba.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use lab::Tool;

use crate::engines;
use crate::packages::{self, Apt};
use crate::process::output;
use crate::suite::Suite;

/// Fetches the tools that the cache lacks. Returns a line for each that cannot be had.
pub(crate) fn fetch_missing() -> Vec<String> {
    let failure = |tool: Tool| {
        let why = ensure(tool).err()?;
        Some(format!(
            "NOT RUN: the tests {}_*: cannot fetch the tool: {why:#}",
            tool.tests()
        ))
    };
    Tool::ALL.into_iter().filter_map(failure).collect()
}

/// Whether the test of this name needs a tool that the cache lacks.
pub(crate) fn is_missing_for(test: &str) -> bool {
    let missing = |tool: Tool| test.contains(&tool.tests()) && !tool.path().exists();
    Tool::ALL.into_iter().any(missing)
}

/// Fetches the tools that `stories` run, also outside the lane `docker`.
pub(crate) fn ensure_for(stories: &[Suite]) -> anyhow::Result<()> {
    for tool in Tool::ALL {
        if stories.iter().any(|story| is_needed_by(tool, story)) {
            ensure(tool).with_context(|| format!("fetching {}", tool.name()))?;
        }
    }
    Ok(())
}

fn is_needed_by(tool: Tool, story: &Suite) -> bool {
    // Most tests name their tools. These stories run one in all of theirs.
    let stories: &[&str] = match tool {
        Tool::Sshd => &[
            "docker_first_cluster",
            "docker_import",
            "docker_node_add",
            "docker_setup",
            "forward",
        ],
        Tool::SystemdResolved => &["behaviours", "docker_behaviours"],
        _ => &[],
    };
    let mut tests = story.tests.iter().filter(|test| story.include_ignored || !test.ignored);
    stories.contains(&story.name.as_str()) || tests.any(|test| test.name.contains(&tool.tests()))
}

pub(crate) fn ensure(tool: Tool) -> anyhow::Result<()> {
    let path = tool.path();
    let folder = path.parent().context("the cache is no folder")?;
    fs::create_dir_all(folder).with_context(|| format!("making {}", folder.display()))?;
    // Another checkout may be fetching the same tool.
    let lock = File::open(folder)?;
    lock.lock()?;
    if path.exists() {
        return Ok(());
    }
    eprintln!("unpacking {}", path.display());
    let scratch = folder.join("scratch");
    let _ = fs::remove_dir_all(&scratch);
    fs::create_dir(&scratch)?;
    fs::rename(unpack(tool, &scratch)?, &path)?;
    Ok(fs::remove_dir_all(scratch)?)
}

fn unpack(tool: Tool, scratch: &Path) -> anyhow::Result<PathBuf> {
    let root = scratch.join("root");
    match tool {
        Tool::DockerPy => {
            let install = ["-m", "pip", "install", "docker==7.1.0", "--target"];
            output(Command::new("python3").args(install).arg(&root)).context("it comes from PyPI, by pip")?;
            Ok(root)
        }
        Tool::Prometheus | Tool::Promtool => {
            Apt::default().unpack(&["prometheus"], &root)?;
            Ok(root.join("usr/bin").join(tool.name()))
        }
        Tool::Buildx => {
            Apt::of("sid", scratch)?.unpack(&["docker-buildx/sid"], &root)?;
            Ok(root.join("usr/libexec/docker/cli-plugins/docker-buildx"))
        }
        Tool::Caddy => from_conda_forge("caddy", "2.11", &root),
        Tool::Pebble => go_program_from_sid("pebble", scratch),
        Tool::Lego => go_program_from_sid("lego", scratch),
        Tool::Grpcurl => from_conda_forge("grpcurl", "1", &root),
        Tool::Haproxy => with_debian_libraries(tool, "haproxy", &root),
        Tool::Knot => with_debian_libraries(tool, "knot", &root),
        Tool::Node => {
            let packages = empty_packages_directory(tool)?;
            from_conda_forge("nodejs", "22", &packages)?;
            link_with_libraries(&packages.join("bin/node"), &packages.join("lib"), &root)
        }
        Tool::Compose => from_conda_forge("docker-compose", "5", &root),
        Tool::Nomad => from_conda_forge("nomad", "1", &root),
        Tool::Podman => {
            // Its programs have the paths of their libraries built in, so only a link to them can move.
            let folder = tool.path().with_extension("packages");
            engines::ensure_newest_podman(&folder)?;
            std::os::unix::fs::symlink(folder.join("bin"), &root)?;
            Ok(root)
        }
        Tool::Sshd => {
            packages::ensure(&[packages::SSH])?;
            let mut names = Apt::default().missing_for(&["openssh-server"])?;
            names.push("openssh-server".into());
            Apt::default().unpack(&Vec::from_iter(names.iter().map(String::as_str)), &root)?;
            Ok(root)
        }
        Tool::SystemdResolved => unpack_systemd_resolved(&root),
        Tool::Traefik => from_conda_forge("traefik", "3", &root),
    }
}

/// Unpacks a program from Debian unstable. Programs in Go need only a C library, and this machine's is new enough.
fn go_program_from_sid(program: &str, scratch: &Path) -> anyhow::Result<PathBuf> {
    let root = scratch.join("root");
    Apt::of("sid", scratch)?.unpack(&[&format!("{program}/sid")], &root)?;
    Ok(root.join("usr/bin").join(program))
}

/// Unpacks a server's package with the libraries that this machine lacks. Installing it would start the server.
fn with_debian_libraries(tool: Tool, package: &str, link: &Path) -> anyhow::Result<PathBuf> {
    let packages = empty_packages_directory(tool)?;
    let mut names = Apt::default().missing_for(&[package])?;
    names.push(package.into());
    Apt::default().unpack(&Vec::from_iter(names.iter().map(String::as_str)), &packages)?;

    let libraries = packages.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    link_with_libraries(&packages.join("usr/sbin").join(tool.name()), &libraries, link)
}

/// Unpacks systemd-resolved with systemd's private library, which must have the very same version.
fn unpack_systemd_resolved(link: &Path) -> anyhow::Result<PathBuf> {
    let packages = empty_packages_directory(Tool::SystemdResolved)?;
    let mut names = Apt::default().missing_for(&["libsystemd-shared"])?;
    names.extend(["libsystemd-shared".into(), "systemd-resolved".into()]);
    Apt::default().unpack(&Vec::from_iter(names.iter().map(String::as_str)), &packages)?;

    let triple = format!("{}-linux-gnu", std::env::consts::ARCH);
    let directories = [
        format!("usr/lib/{triple}/systemd"),
        format!("usr/lib/{triple}"),
        format!("lib/{triple}"),
    ];
    let libraries = std::env::join_paths(directories.map(|directory| packages.join(directory)))?;
    // Debian 13 has moved the program below /usr.
    let program = ["lib", "usr/lib"]
        .map(|directory| packages.join(directory).join("systemd/systemd-resolved"))
        .into_iter()
        .find(|program| program.exists())
        .context("the package systemd-resolved lacks its program")?;
    link_with_libraries(&program, Path::new(&libraries), link)
}

/// Returns the permanent place for the packages of a tool, without the remains of an interrupted attempt.
fn empty_packages_directory(tool: Tool) -> anyhow::Result<PathBuf> {
    let directory = tool.path().with_extension("packages");
    if directory.exists() {
        fs::remove_dir_all(&directory).with_context(|| format!("removing {}", directory.display()))?;
    }
    Ok(directory)
}

/// Makes `program` search the absolute path `libraries`, so that a copy in an image works too, and links to it.
fn link_with_libraries(program: &Path, libraries: &Path, link: &Path) -> anyhow::Result<PathBuf> {
    packages::ensure(packages::PATCHELF)?;
    let set_path = ["--force-rpath", "--set-rpath"];
    output(Command::new("patchelf").args(set_path).arg(libraries).arg(program))?;
    std::os::unix::fs::symlink(program, link)?;
    Ok(link.to_owned())
}

pub(crate) fn from_conda_forge(program: &str, release: &str, root: &Path) -> anyhow::Result<PathBuf> {
    let create = [
        "create",
        "-y",
        "-c",
        "conda-forge",
        &format!("{program}={release}"),
        "-p",
    ];
    output(Command::new("micromamba").args(create).arg(root)).context("it comes from conda-forge, by micromamba")?;
    Ok(root.join("bin").join(program))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::tests::stories_of;

    #[test]
    fn a_run_fetches_the_tools_of_the_tests_that_it_does_not_ignore() {
        let needed = |story: &Suite| {
            let tools = Tool::ALL.into_iter().filter(|tool| is_needed_by(*tool, story));
            Vec::from_iter(tools.map(Tool::name))
        };
        let mut story = stories_of(&["docker_https::the_real_caddy_serves"]).remove(0);
        assert_eq!(needed(&story), ["caddy", "pebble-ari"]);

        story.tests[0].ignored = true;
        assert!(needed(&story).is_empty());
        assert_eq!(needed(&stories_of(&["forward::main"])[0]), ["sshd"]);
    }
}
