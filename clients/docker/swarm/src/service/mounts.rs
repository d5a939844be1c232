//! Converts a container's mounts, and its references to secrets and configs, between Swarm's form and netd's.

use model::spec::{FileReference, Mount};

use super::wire::{
    self, BindOptions, Driver, FileTarget, TmpfsOptions, VolumeOptions, from_word, non_default, to_word,
};
use crate::{Error, Result};

const DEFAULT_FILE_MODE: u32 = 0o444;
const PERMISSION_BITS: u32 = 0o777;

/// Converts a mount. Refuses tmpfs options other than `exec` and `noexec`, of which the last one wins.
pub(super) fn to_netd(mount: wire::Mount) -> Result<Mount> {
    let bind = mount.bind_options.unwrap_or_default();
    let volume = mount.volume_options.unwrap_or_default();
    let tmpfs = mount.tmpfs_options.unwrap_or_default();
    let driver = volume.driver_config.unwrap_or_default();

    let options = tmpfs.options.concat();
    let unknown = options
        .iter()
        .map(String::as_str)
        .find(|option| !matches!(*option, "exec" | "noexec"));
    if let Some(option) = unknown {
        let text = format!(
            "netd does not support the option {option} of the mount at {}",
            mount.target
        );
        return Err(Error::invalid_argument(text));
    }

    Ok(Mount {
        kind: from_word(&mount.kind, "invalid MountType (netd has bind, volume and tmpfs)")?,
        source: mount.source,
        target: mount.target,
        read_only: mount.read_only,
        propagation: non_default(bind.propagation),
        non_recursive: bind.non_recursive,
        size: tmpfs.size_bytes,
        mode: non_default(tmpfs.mode),
        exec: options.last().is_some_and(|option| option == "exec"),
        no_copy: volume.no_copy,
        subpath: non_default(volume.subpath),
        driver: non_default(driver.name),
        driver_options: driver.options,
        labels: volume.labels,
    })
}

pub(super) fn to_swarm(mount: Mount) -> wire::Mount {
    wire::Mount {
        kind: to_word(mount.kind),
        source: mount.source,
        target: mount.target,
        read_only: mount.read_only,
        consistency: String::new(),
        bind_options: non_default(BindOptions {
            propagation: mount.propagation.unwrap_or_default(),
            non_recursive: mount.non_recursive,
            ..BindOptions::default()
        }),
        volume_options: non_default(VolumeOptions {
            no_copy: mount.no_copy,
            labels: mount.labels,
            subpath: mount.subpath.unwrap_or_default(),
            driver_config: non_default(Driver {
                name: mount.driver.unwrap_or_default(),
                options: mount.driver_options,
            }),
        }),
        tmpfs_options: non_default(TmpfsOptions {
            size_bytes: mount.size,
            mode: mount.mode.unwrap_or_default(),
            options: if mount.exec {
                vec![vec!["exec".into()]]
            } else {
                Vec::new()
            },
        }),
    }
}

/// Converts a reference to the secret or config `source`. A default mode or target is stored as `None`.
pub(super) fn file_to_netd(kind: &str, source: String, file: Option<FileTarget>) -> Result<FileReference> {
    let malformed = |why: &str| Error::invalid_argument(format!("malformed {kind} reference {source:?}: {why}"));
    let file = file.filter(|file| !file.name.is_empty() && !source.is_empty());
    let file = file.ok_or_else(|| malformed("it needs a name and a target file"))?;
    let parse_id = |text: &str| match text {
        "" => Ok(0),
        _ => text
            .parse()
            .map_err(|_| malformed(&format!("the uid or gid {text:?} is not a number"))),
    };

    Ok(FileReference {
        uid: parse_id(&file.uid)?,
        gid: parse_id(&file.gid)?,
        // Go's file modes keep setuid, setgid and sticky in other bits, so Swarm drops them too.
        mode: Some(file.mode & PERMISSION_BITS).filter(|mode| *mode != DEFAULT_FILE_MODE),
        target: Some(file.name).filter(|target| *target != source),
        source,
    })
}

pub(super) fn file_to_swarm(reference: &FileReference) -> FileTarget {
    FileTarget {
        name: reference.target.as_ref().unwrap_or(&reference.source).clone(),
        uid: reference.uid.to_string(),
        gid: reference.gid.to_string(),
        mode: reference.mode.unwrap_or(DEFAULT_FILE_MODE),
    }
}
