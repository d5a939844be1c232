//! Removes the containers that no task claims, and watches whether the engine answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use serde::Deserialize;
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::engine::{Engine, OWNER_LABEL};
use crate::docker::{DockerError, Method, escape, within};

const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay of a second sweep, which finds a container whose creation Docker finished after we had given up.
const SWEEP_AGAIN: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    names: Option<Vec<String>>,
    labels: Option<BTreeMap<String, String>>,
}

impl Listed {
    /// A task's container has the name that its label gives.
    fn task_name(&self) -> Option<String> {
        let name = self.labels.as_ref()?.get("com.docker.swarm.task.name")?;
        let named = !name.contains('/') && self.names.as_ref()?.contains(&format!("/{name}"));
        named.then(|| name.clone())
    }
}

impl Engine {
    /// Runs for ever, and publishes the current problems. Call it once the adopted containers are claimed.
    ///
    /// Without containers it leaves Docker alone after the first sweep.
    pub(crate) async fn tend(self, problems: watch::Sender<Vec<String>>) {
        let (mut dirty, mut again) = (true, None);
        loop {
            dirty |= again.take_if(|at| *at <= Instant::now()).is_some();
            let in_use = !self.state().claimed.is_empty();
            let mut found = Vec::new();
            if dirty || in_use {
                match self.ping().await {
                    Ok(()) if dirty => {
                        found.extend(
                            self.sweep()
                                .await
                                .err()
                                .map(|e| format!("cannot remove an old container: {e}")),
                        );
                        dirty = !found.is_empty();
                    }
                    Err(e) if in_use && !self.is_absent() => {
                        found.push(format!("{e}, so no container starts; try: systemctl status docker"));
                    }
                    _ => {}
                }
            }
            found.extend(self.state().claimed.values().flatten().next().cloned());
            if *problems.borrow() != found {
                found.iter().for_each(|problem| tracing::warn!("{problem}"));
                problems.send_replace(found);
            }
            if timeout(PING_INTERVAL, self.shared.released.notified()).await.is_ok() {
                (dirty, again) = (true, Some(Instant::now() + SWEEP_AGAIN));
            }
        }
    }

    async fn ping(&self) -> Result<(), DockerError> {
        let answer = within(PING_TIMEOUT, self.docker.stream(Method::GET, "/_ping", &[])).await;
        let mut state = self.state();
        if answer.is_ok() {
            (state.has_answered, state.away_since) = (true, None);
        } else {
            // It may come back as another release.
            state.info = None;
            state.away_since.get_or_insert_with(Instant::now);
        }
        answer.map(drop)
    }

    /// Removes all unclaimed containers of this netd-run, after copying their last output.
    pub(crate) async fn sweep(&self) -> Result<(), DockerError> {
        let filter = json!({"label": [format!("{OWNER_LABEL}={}", self.shared.owner)]});
        let path = format!("/containers/json?all=1&filters={}", escape(&filter.to_string()));
        let listed: Vec<Listed> = self.docker.get(&path).await?;
        // The label alone proves nothing: an image from `docker commit` passes it on to other people's containers.
        let names = listed.iter().flat_map(|c| c.names.iter().flatten());
        let mut names: BTreeSet<String> = names.filter_map(|name| own_name(name)).map(str::to_owned).collect();
        names.extend(listed.iter().filter_map(Listed::task_name));
        let folders = fs::read_dir(&self.shared.folder).into_iter().flatten().flatten();
        names.extend(folders.filter_map(|folder| folder.file_name().into_string().ok()));
        names.retain(|name| !self.state().claimed.contains_key(name));
        let mut result = Ok(());
        for name in names {
            self.finish_log(&name).await;
            match self.remove(&name).await {
                Ok(()) => drop(fs::remove_dir_all(self.folder(&name))),
                Err(e @ DockerError::Away(_)) => return Err(e),
                Err(e) => result = Err(e),
            }
        }
        result
    }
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
