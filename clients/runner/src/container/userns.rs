//! Tasks on an engine with `userns-remap`.
//!
//! A container has rights only in a network namespace that its user namespace owns. So netd-run creates both
//! namespaces. netd then attaches the network namespace, and netd-runc, the runtime's wrapper, joins both.

use std::{
    fs, io,
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use kernel::netns::{self, Netns, NetnsError};
use model::{EndpointId, problem::Explain};
use nix::unistd::{Uid, User};
use serde_json::Value;

use super::{Engine, engine_dns::flag_values, id_map::IdMap};
use crate::netd::{EndpointLock, Netd};

/// netd-runc finds the user namespace beside the network namespace, by this extension.
const USERNS_EXTENSION: &str = "userns";
/// The extension of the file that records the id maps of a task's user namespace.
const MAPS_EXTENSION: &str = "idmaps";

/// The mapping of a container's users and groups to the host's.
#[derive(Debug)]
pub(super) struct Remap {
    users: IdMap,
    groups: IdMap,
}

impl Remap {
    /// Reads the ranges for dockerd's `setting`: `default`, `USER` or `USER:GROUP`. The ranges of groups are
    /// looked up by the user too.
    fn read(setting: &str) -> anyhow::Result<Remap> {
        let name = match setting.split(':').next() {
            Some("default") | None => "dockremap",
            Some(name) => name,
        };
        let user = name
            .parse()
            .map_or_else(|_| User::from_name(name), |uid| User::from_uid(Uid::from_raw(uid)))?;
        let user = user.with_context(|| format!("there is no user {name}"))?;

        let read_map = |file: &str| {
            let text = fs::read_to_string(file).with_context(|| format!("cannot read {file}"))?;
            IdMap::parse(&text, &user.name, user.uid.as_raw())
                .with_context(|| format!("{file} has no range for {name}"))
        };
        Ok(Remap {
            users: read_map("/etc/subuid")?,
            groups: read_map("/etc/subgid")?,
        })
    }

    /// Gives a file to a user and a group of the container.
    pub(super) fn chown(&self, path: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
        let ids = self.users.to_host_id(uid).zip(self.groups.to_host_id(gid));
        let outside = || io::Error::other(format!("the owner {uid}:{gid} is outside the ranges of userns-remap"));
        let (uid, gid) = ids.ok_or_else(outside)?;
        chown(path, Some(uid), Some(gid))
    }
}

impl Engine {
    /// Returns dockerd's mapping, or `None` if it does not remap users.
    ///
    /// This reads dockerd's settings, because its API does not show the ranges, and because tasks are attached
    /// while dockerd is down too.
    pub(super) async fn read_remap(&self) -> anyhow::Result<Option<Remap>> {
        let (line, daemon_json) = self.dockerd_settings().await;
        let file: Value = serde_json::from_str(&daemon_json).unwrap_or_default();
        let from_flag = flag_values(&Vec::from_iter(line.split('\0')), "--userns-remap").pop();
        let setting = from_flag.as_deref().or(file["userns-remap"].as_str());

        // dockerd does not remap to root.
        let setting = setting.filter(|text| !matches!(text.split(':').next(), Some("" | "0" | "root")));
        setting
            .map(Remap::read)
            .transpose()
            .context("cannot follow Docker's userns-remap")
    }

    fn netns_path(&self, id: &EndpointId) -> PathBuf {
        Path::new(&self.shared.owner).join(format!("{id}.netns"))
    }

    /// The task's namespace, if netd-run has created it.
    pub(crate) fn own_netns(&self, id: &EndpointId) -> Option<String> {
        let path = self.netns_path(id);
        Netns::open(&path).is_ok().then(|| path.display().to_string())
    }

    /// Creates the namespaces if the engine needs them. Call it only while the task has no container.
    pub(crate) async fn prepare_namespaces(
        &self,
        netd: &Netd,
        endpoint_lock: EndpointLock,
        id: &EndpointId,
    ) -> anyhow::Result<()> {
        let Some(remap) = self.read_remap().await? else {
            return Ok(());
        };

        let path = self.netns_path(id);
        let [users, groups] = [remap.users, remap.groups].map(|map| map.to_kernel());
        let maps = format!("{users}\n{groups}");
        if self.own_netns(id).is_some()
            && fs::read_to_string(path.with_extension(MAPS_EXTENSION)).is_ok_and(|stored| stored == maps)
        {
            return Ok(());
        }

        // The task may have an endpoint from before the engine got this setting.
        netd.detach(endpoint_lock, id).await?;
        self.remove_namespaces(id)?;

        let create = move || {
            fs::write(path.with_extension(MAPS_EXTENSION), maps)?;
            netns::create_user_owned(&path, &path.with_extension(USERNS_EXTENSION), &users, &groups)
        };
        let created = netd_support::sync::spawn_blocking(create).await?;
        created.context("cannot create a user namespace for Docker's userns-remap")
    }

    /// Removes the namespaces that netd-run has created for a task, if any.
    pub(crate) fn remove_namespaces(&self, id: &EndpointId) -> Result<(), NetnsError> {
        let path = self.netns_path(id);
        // The file of maps is created first and removed last, so it exists whenever a namespace does.
        if path.with_extension(MAPS_EXTENSION).exists() {
            netns::remove(&path)?;
            netns::remove(&path.with_extension(USERNS_EXTENSION))?;
            let _ = fs::remove_file(path.with_extension(MAPS_EXTENSION));
        }
        Ok(())
    }

    /// Removes the namespaces that a killed netd-run has created for tasks without a record.
    pub(crate) fn sweep_namespaces(&self, is_known: impl Fn(&EndpointId) -> bool) {
        let entries = fs::read_dir(&self.shared.owner).into_iter().flatten().flatten();
        let paths = entries
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|e| e == MAPS_EXTENSION));
        for id in paths.filter_map(|path| path.file_stem()?.to_str()?.parse::<EndpointId>().ok()) {
            if !is_known(&id)
                && let Err(e) = self.remove_namespaces(&id)
            {
                tracing::warn!("{id}: {}", e.explain());
            }
        }
    }
}
