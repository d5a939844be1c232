//! Removes the containers that no task claims and no history keeps, and watches whether the engine answers.
//!
//! A task *claims* its container's name for as long as it uses it, and dropping the claim triggers a sweep. The
//! *history* consists of the few ended containers that stay for `docker logs` and the like.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use anyhow::Context;
use model::problem::Problem;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::{
    engine::{Engine, OWNER_LABEL},
    etc_files::EtcFiles,
    history::Candidate,
    own_files,
};
use crate::{
    docker::{DockerError, Method, escape, with_timeout},
    docker_volume::DockerVolume,
};

const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay of a second sweep, which finds a container whose creation Docker finished after we had given up.
const RESWEEP_DELAY: Duration = Duration::from_secs(30);
/// Interval at which netd is asked about the services that have only ended containers here.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// An entry in the response to `GET /containers/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedContainer {
    state: String,
    mounts: Option<Vec<ListedMount>>,
    names: Option<Vec<String>>,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedMount {
    /// The name, if it is a volume.
    name: Option<String>,
}

impl ListedContainer {
    /// Returns the container's name if it is a task's, which is so if Swarm's label has that same name.
    pub(super) fn task_name(&self) -> Option<String> {
        let name = self.labels.as_ref()?.get("com.docker.swarm.task.name")?;
        (!name.contains('/') && self.has_name(name)).then(|| name.clone())
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.names.as_ref().is_some_and(|all| all.contains(&format!("/{name}")))
    }

    fn has_volume(&self, volume: &str) -> bool {
        let mut mounts = self.mounts.iter().flatten();
        mounts.any(|mount| mount.name.as_deref() == Some(volume))
    }

    /// Returns `None` unless this is a task's container that counts towards a history.
    fn history_candidate(&self, claimed: &BTreeSet<String>) -> Option<Candidate> {
        let name = self.task_name()?;
        let is_claimed = claimed.contains(&name);
        if !is_claimed && self.state != "exited" {
            return None;
        }
        Candidate::new(name, self.labels.as_ref()?, is_claimed)
    }
}

impl Engine {
    /// Pings Docker and sweeps, for ever. Call it only once the adopted containers are claimed.
    ///
    /// Without containers it leaves Docker alone after the first sweep.
    pub(crate) async fn run_maintenance(self) {
        let mut needs_sweep = true;
        let mut resweep_at = None;
        let mut orphans_checked_at = Instant::now();
        loop {
            if !needs_sweep && orphans_checked_at.elapsed() >= ORPHAN_CHECK_INTERVAL {
                needs_sweep = self.has_orphans().await;
                orphans_checked_at = Instant::now();
            }
            needs_sweep |= resweep_at.take_if(|at| *at <= Instant::now()).is_some();

            let in_use = !self.state().claimed.is_empty();
            let mut problem = None;
            if needs_sweep || in_use {
                match self.refresh_reachability().await {
                    Ok(()) if needs_sweep => match self.sweep().await {
                        Ok(()) => needs_sweep = false,
                        Err(e) => problem = Some(Problem::from(format!("{e:#}"))),
                    },
                    Err(e) if in_use && !self.is_absent() => {
                        problem = Some(Problem::new(
                            format!("{e}, so no container starts"),
                            "systemctl status docker",
                        ));
                    }
                    // A silent engine is no problem if no task needs it, or the host has none. A due sweep stays due.
                    Ok(()) | Err(_) => {}
                }
            }
            self.shared.maintenance_failure.set(problem);

            if timeout(PING_INTERVAL, self.shared.released.notified()).await.is_ok() {
                needs_sweep = true;
                resweep_at = Some(Instant::now() + RESWEEP_DELAY);
            }
        }
    }

    /// Pings Docker, and records in the engine's state whether it has answered.
    async fn refresh_reachability(&self) -> Result<(), DockerError> {
        let answer = with_timeout(PING_TIMEOUT, self.docker.stream(Method::GET, "/_ping", &[])).await;
        let mut state = self.state();
        if answer.is_ok() {
            state.has_answered = true;
            state.unreachable_since = None;
        } else {
            // It may come back as another release.
            state.info = None;
            state.unreachable_since.get_or_insert_with(Instant::now);
        }
        answer.map(drop)
    }

    /// Removes all unclaimed containers of this netd-run but those of the history, after copying their last output.
    ///
    /// If Docker refuses a removal, the others are still tried, and the last refusal is returned.
    /// Protects the marked volumes too.
    pub(crate) async fn sweep(&self) -> anyhow::Result<()> {
        let _only_sweep = self.exclude_sweeps().await;
        let removed = self.remove_unclaimed().await;
        let held = self.hold_marked_volumes().await;
        removed.context("cannot remove an old container")?;
        held.context("cannot protect the volumes of tasks from a prune")
    }

    async fn remove_unclaimed(&self) -> anyhow::Result<()> {
        // A container that ends during the listing may be listed as running. Its release starts another sweep.
        let mut claimed: BTreeSet<String> = self.state().claimed.iter().cloned().collect();
        let listed = self.list_labelled_containers(&claimed).await?;

        let mut names = self.owned_names(&listed);
        // Tasks may have claimed further names during the calls above.
        claimed.extend(self.state().claimed.iter().cloned());
        names.retain(|name| !claimed.contains(name));

        let mut marked = self.list_marked_volumes().await?;
        let last_users = select_idle_volumes(&mut marked, &listed, &claimed);

        let kept = self.retire_into_history(&listed, &claimed, &last_users).await;
        let mut result = Ok(());
        for name in names {
            self.finish_log(&name).await;
            if kept.contains(&name) {
                continue;
            }
            match self.remove(&name).await {
                Ok(()) => {
                    self.write_health(&name, None);
                    // A directory that stays is listed by `owned_names`, so the next sweep tries again.
                    drop(EtcFiles(&self.folder(&name)).remove());
                    drop(fs::remove_dir_all(self.folder(&name)));
                }
                Err(e @ DockerError::Unreachable(_)) => return Err(e.into()),
                Err(e) => result = Err(e),
            }
        }

        self.recreate_volumes(&marked, &last_users).await?;
        Ok(result?)
    }

    /// Lists the containers with this netd-run's label, newest first.
    ///
    /// Docker's list may still show a container as running just after `wait` has returned, so such a container is
    /// inspected unless it is `claimed`. If that fails, the listed state stands.
    async fn list_labelled_containers(&self, claimed: &BTreeSet<String>) -> Result<Vec<ListedContainer>, DockerError> {
        let filter = json!({"label": [format!("{OWNER_LABEL}={}", self.shared.owner)]});
        let path = format!("/containers/json?all=1&filters={}", escape(&filter.to_string()));
        let mut listed: Vec<ListedContainer> = self.docker.get(&path).await?;

        for container in &mut listed {
            if container.state == "running"
                && let Some(name) = container.task_name().filter(|name| !claimed.contains(name))
                && let Ok(state) = self.container_state(&name).await
            {
                container.state = state.status;
            }
        }
        Ok(listed)
    }

    /// Returns the names of this netd-run's containers, including those of which only a directory is left.
    fn owned_names(&self, listed: &[ListedContainer]) -> BTreeSet<String> {
        // The label alone proves nothing: an image from `docker commit` passes it on to other people's containers.
        let names = listed.iter().flat_map(|container| container.names.iter().flatten());
        let mut names: BTreeSet<String> = names.filter_map(|name| own_name(name)).map(str::to_owned).collect();
        names.extend(listed.iter().filter_map(ListedContainer::task_name));

        let folders = fs::read_dir(&self.shared.folder).into_iter().flatten().flatten();
        names.extend(folders.filter_map(|folder| folder.file_name().into_string().ok()));
        names
    }

    /// Selects the ended containers that stay, keeps them from starting again, and returns their names.
    /// `listed` must have the newest first. The `last_users` of marked volumes stay in any case.
    async fn retire_into_history(
        &self,
        listed: &[ListedContainer],
        claimed: &BTreeSet<String>,
        last_users: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let candidates: Vec<Candidate> = listed
            .iter()
            .filter_map(|container| container.history_candidate(claimed))
            .collect();
        let mut kept = &self.select_history(&candidates).await | last_users;

        kept.retain(|name| {
            let retired = own_files::retire(&self.folder(name));
            retired
                .inspect_err(|e| tracing::warn!("{name} is removed, since Docker could start it again: {e}"))
                .is_ok()
        });
        kept
    }
}

/// Narrows the `marked` volumes to those that no task has, and returns their last users: the ended containers that
/// protect them from a prune until [`Engine::recreate_volumes`] has done its work.
fn select_idle_volumes(
    marked: &mut Vec<DockerVolume>,
    listed: &[ListedContainer],
    claimed: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut last_users = BTreeSet::new();
    marked.retain(|volume| {
        let users = listed.iter().filter(|container| container.has_volume(&volume.name));
        let users = Vec::from_iter(users.filter_map(|user| Some((user.task_name()?, user.state == "exited"))));
        let is_idle = users.iter().all(|(name, _)| !claimed.contains(name));
        if is_idle {
            last_users.extend(users.into_iter().filter(|(_, ended)| *ended).map(|(name, _)| name));
        }
        is_idle
    });
    last_users
}

/// The name without Docker's slash, if [`Engine::claim_new`] could have made it.
fn own_name(listed: &str) -> Option<&str> {
    let name = listed.strip_prefix('/').filter(|name| !name.contains('/'))?;
    let (_, random) = name.strip_prefix("netd-")?.rsplit_once('-')?;
    (random.len() == 8 && random.bytes().all(|b| b.is_ascii_hexdigit())).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::own_name;

    #[test]
    fn only_our_names_are_swept() {
        assert_eq!(own_name("/netd-web.1-00c0ffee"), Some("netd-web.1-00c0ffee"));
        for foreign in ["/eager_curie", "/netd-web-copy", "/netd-a/netd-web.1-00c0ffee"] {
            assert_eq!(own_name(foreign), None);
        }
    }
}
