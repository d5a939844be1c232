//! Identifies the files behind a mount, so that the data guard can tell whether two tasks write to the same ones.
//!
//! A [`Source`] is what a service specifies. A [`Location`] is what that stands for on this node: different
//! sources may lead to the same files. This module does no I/O.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
};

use model::{
    api::Assignment,
    data_sharing::device_of,
    rivalry::Overlap,
    spec::{Mount, MountKind},
};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Bind(PathBuf),
    /// A volume of tasks without an image. It has nothing to do with Docker's volume of the same name.
    ProcessVolume(String),
    DockerVolume(DockerVolume),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DockerVolume {
    pub(super) name: String,
    pub(super) subpath: PathBuf,
    /// The driver's options. Those of the service count only until Docker has created the volume.
    pub(super) options: BTreeMap<String, String>,
}

impl Source {
    pub(super) fn of(task: &Assignment, mount: &Mount) -> Source {
        match mount.kind {
            MountKind::Bind => Source::Bind(PathBuf::from(&mount.source)),
            _ if task.run.image.is_none() => Source::ProcessVolume(mount.source.clone()),
            _ => Source::DockerVolume(DockerVolume {
                name: mount.source.clone(),
                subpath: mount.subpath.clone().unwrap_or_default().into(),
                options: mount.driver_options.clone(),
            }),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Bind(path) => write!(f, "{}", path.display()),
            Source::ProcessVolume(name) | Source::DockerVolume(DockerVolume { name, .. }) => {
                write!(f, "the volume {name}")
            }
        }
    }
}

/// All known names of some files. Two locations are the same if they agree in one name, so the default equals none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Location {
    /// The kind of volume, its name, and the subpath.
    pub(super) volume: Option<PathBuf>,
    /// The server and its export, or the block device, and the subpath.
    pub(super) device: Option<PathBuf>,
    /// The path on this host.
    pub(super) path: Option<PathBuf>,
    /// The numbers of the file system and the inode. They reveal a directory that the host has mounted twice.
    pub(super) inode: Option<(u64, u64)>,
    /// It is known to be a single file, such as a program's configuration.
    pub(super) is_file: bool,
}

impl Location {
    /// What the spelling of `source` says, without a look at the host.
    pub(super) fn as_spelled(source: &Source) -> Location {
        let mut location = Location::default();
        match source {
            Source::Bind(path) => location.path = Some(path.clone()),
            Source::ProcessVolume(name) => location.volume = Some(Path::new("process").join(name)),
            Source::DockerVolume(volume) => {
                location.volume = Some(Path::new("docker").join(&volume.name).join(&volume.subpath));
                location.add_device(volume);
            }
        }
        location
    }

    /// Adds the directory, export or device that the volume's options name.
    fn add_device(&mut self, volume: &DockerVolume) {
        let files = device_of(&volume.options).map(|device| Path::new(&device).join(&volume.subpath));
        let flags = volume.options.get("o").map_or("", String::as_str);
        if flags.split(',').any(|flag| matches!(flag, "bind" | "rbind")) {
            self.path = files;
        } else {
            self.device = files;
        }
    }

    pub(super) fn is_same(&self, other: &Location) -> bool {
        let is_same_inode = self.inode.is_some() && self.inode == other.inode;
        is_same_inode || self.paired_names(other).any(|(ours, theirs)| ours == theirs)
    }

    /// Returns `None` if they have no files in common.
    pub(super) fn overlap(&self, other: &Location) -> Option<Overlap> {
        if self.is_same(other) {
            return Some(Overlap::Same);
        }
        let mut names = self.paired_names(other);
        names
            .any(|(ours, theirs)| ours.starts_with(theirs) || theirs.starts_with(ours))
            .then_some(Overlap::Nested)
    }

    fn paired_names<'a>(&'a self, other: &'a Location) -> impl Iterator<Item = (&'a Path, &'a Path)> {
        let pairs = [
            (&self.volume, &other.volume),
            (&self.device, &other.device),
            (&self.path, &other.path),
        ];
        pairs
            .into_iter()
            .filter_map(|(ours, theirs)| ours.as_deref().zip(theirs.as_deref()))
    }
}
