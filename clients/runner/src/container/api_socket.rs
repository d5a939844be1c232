//! Gives a container that binds Docker's socket the one of netd-docker-api, which also knows the cluster.

use std::{convert::Infallible, fs, future::pending, os::unix::fs::MetadataExt, path::Path};

use kernel::{isolation::rebind, netns::Process};
use model::spec::{Mount, MountKind, RunSpec};
use tokio::{task::spawn_blocking, time::sleep};

use super::engine::{Engine, RETRY};

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// The binds of Docker's socket. One below a shared mount is left out, since it would cover the host's own file.
pub(crate) fn api_mounts(run: &RunSpec) -> Vec<Mount> {
    let shared = |m: &&Mount| m.propagation.as_ref().is_some_and(|p| p.ends_with("shared"));
    let resolved = |m: &Mount| m.target.replacen("/var/run", "/run", 1);
    let reaches_host = |m: &Mount| {
        let mut parents = run.mounts.iter().filter(shared);
        parents.any(|parent| Path::new(&resolved(m)).starts_with(resolved(parent)))
    };
    let is_socket = |m: &Mount| m.kind == MountKind::Bind && DOCKER_SOCKETS.contains(&m.source.as_str());
    run.mounts
        .iter()
        .filter(|m| is_socket(m) && !reaches_host(m))
        .cloned()
        .collect()
}

impl Engine {
    pub(crate) fn redirect_api_mounts(&self, run: &mut RunSpec) {
        let (socket, mounts) = (&self.shared.api_socket, api_mounts(run));
        for mount in run.mounts.iter_mut().filter(|m| mounts.contains(m) && socket.exists()) {
            mount.source = socket.display().to_string();
        }
    }

    /// Binds the socket again whenever it appears or is replaced. `leader` is the container's pid and start time.
    pub(crate) async fn renew_api_mounts(
        &self,
        name: &str,
        leader: Option<(u32, u64)>,
        mounts: Vec<Mount>,
    ) -> Infallible {
        let Some(leader) = leader.filter(|_| !mounts.is_empty()) else {
            return pending().await;
        };
        let (socket, mut bound) = (&self.shared.api_socket, None);
        loop {
            // The mount holds the old inode, so a new file cannot have its number.
            let file = fs::metadata(socket).ok().map(|file| (file.dev(), file.ino()));
            if file.is_some() && file != bound {
                let (source, mounts) = (socket.clone(), mounts.clone());
                let done = spawn_blocking(move || rebind_all(leader, &source, &mounts)).await;
                let error = done.unwrap_or_else(|e| Err(e.into())).err();
                bound = file.filter(|_| error.is_none());
                let explain = |e| {
                    format!(
                        "cannot mount {} in {name}: {e}; try: docker stop {name}",
                        socket.display()
                    )
                };
                self.set_problem(name, error.map(explain));
            }
            sleep(RETRY).await;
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
