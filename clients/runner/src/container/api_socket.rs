//! Replaces Docker's socket in a container by that of netd-docker-api, which also knows the cluster.
//!
//! The supervisor redirects such binds before the start. A bind keeps pointing at the old socket when
//! netd-docker-api creates a new one, so the supervisor also renews the binds while the container runs.

use std::{convert::Infallible, fs, future::pending, os::unix::fs::MetadataExt, path::Path};

use kernel::{isolation::rebind, netns::Process};
use model::{
    problem::Problem,
    spec::{Mount, MountKind, RunSpec},
};
use netd_util::shell::Word;
use tokio::{task::spawn_blocking, time::sleep};

use super::engine::{Engine, RETRY_DELAY};

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Returns the binds of Docker's socket.
///
/// A bind below a shared mount is left out: a mount there would propagate, and cover the host's own socket.
pub(crate) fn api_mounts(run: &RunSpec) -> Vec<Mount> {
    run.mounts
        .iter()
        .filter(|mount| binds_docker_socket(mount) && !is_below_shared_mount(mount, run))
        .cloned()
        .collect()
}

fn binds_docker_socket(mount: &Mount) -> bool {
    mount.kind == MountKind::Bind && DOCKER_SOCKETS.contains(&mount.source.as_str())
}

fn is_below_shared_mount(mount: &Mount, run: &RunSpec) -> bool {
    run.mounts.iter().any(|parent| {
        let is_shared = parent.propagation.as_ref().is_some_and(|mode| mode.ends_with("shared"));
        is_shared && Path::new(&resolve_target(mount)).starts_with(resolve_target(parent))
    })
}

/// Returns the mount's target, assuming the usual link from `/var/run` to `/run`.
fn resolve_target(mount: &Mount) -> String {
    mount.target.replacen("/var/run", "/run", 1)
}

impl Engine {
    /// Points the binds of Docker's socket at netd-docker-api's, if that exists.
    pub(crate) fn redirect_api_mounts(&self, run: &mut RunSpec) {
        let socket = &self.shared.api_socket;
        let socket_mounts = api_mounts(run);
        for mount in &mut run.mounts {
            if socket_mounts.contains(mount) && socket.exists() {
                mount.source = socket.display().to_string();
            }
        }
    }

    /// Binds the socket again whenever it appears or is replaced. `leader` is the container's pid and start time.
    pub(crate) async fn renew_api_mounts(
        &self,
        name: &str,
        leader: Option<(u32, u64)>,
        mounts: Vec<Mount>,
    ) -> Infallible {
        let leader = match leader {
            Some(leader) if !mounts.is_empty() => leader,
            _ => return pending().await,
        };

        let socket = &self.shared.api_socket;
        let mut bound_inode = None;
        loop {
            // The mount holds the old inode, so a new file cannot have its number.
            let inode = fs::metadata(socket).ok().map(|file| (file.dev(), file.ino()));
            if inode.is_some() && inode != bound_inode {
                let source = socket.clone();
                let mounts = mounts.clone();
                let result = spawn_blocking(move || rebind_all(leader, &source, &mounts)).await;
                match result.unwrap_or_else(|e| Err(e.into())) {
                    Ok(()) => {
                        bound_inode = inode;
                        self.set_problem(name, None);
                    }
                    Err(e) => {
                        bound_inode = None;
                        let problem = Problem::new(
                            format!("cannot mount {} in {name}: {e}", socket.display()),
                            format!("docker stop {}", Word(name)),
                        );
                        self.set_problem(name, Some(problem));
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn rebind_all((pid, start): (u32, u64), source: &Path, mounts: &[Mount]) -> anyhow::Result<()> {
    if let Some(process) = Process::find(pid, start)? {
        for mount in mounts {
            rebind(&process, source, Path::new(&mount.target), mount.read_only)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bind_that_would_propagate_to_the_host_is_not_redirected() {
        for (propagation, redirected) in [("rslave", 1), ("rshared", 0)] {
            let run = json!({"mounts": [
                {"type": "bind", "source": "/run", "target": "/run", "propagation": propagation},
                {"type": "bind", "source": "/var/run/docker.sock", "target": "/var/run/docker.sock"},
            ]});
            assert_eq!(api_mounts(&serde_json::from_value(run).unwrap()).len(), redirected);
        }
    }
}
