//! Builds the mount namespace of a process.
//!
//! The process sees the host's files, with its bind mounts, volumes and tmpfs mounts on top. All sources
//! are captured first, so that no new mount can cover the source of another.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::{mount_points::MountPoints, mount_tree::MountTree};

/// These stay writable below a read-only root.
const WRITABLE: [&str; 2] = ["/dev", "/proc"];

/// How a process's view of the files differs from the host's.
#[derive(Debug, Clone, Default)]
pub struct Mounts {
    /// Parents are mounted first. Of two mounts with one target, the later one is visible.
    pub list: Vec<Mount>,
    /// Forbids writes to the host's file systems, except through `list`.
    pub read_only: bool,
    /// A folder that appears empty, also in a bind mount of a parent. Sources may lie below it.
    pub hidden: Option<PathBuf>,
}

#[derive(Debug, Clone)]
pub struct Mount {
    pub source: MountSource,
    /// It need not exist.
    pub target: PathBuf,
    pub read_only: bool,
}

#[derive(Debug, Clone)]
pub enum MountSource {
    /// A file or folder of the host. A slave also gets the host's later mounts.
    Bind { path: PathBuf, slave: bool },
    /// A folder in which mount points may be created.
    Volume(PathBuf),
    /// A size of 0 means half the memory.
    Tmpfs { size: u64, mode: u32 },
}

impl Mounts {
    /// Moves the calling thread to a new mount namespace with these mounts.
    pub(super) fn unshare(&self) -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        // Nothing propagates to the host. Slave, not private: what the host unmounts later is unmounted here too.
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;

        let mut sources = self.copy_sources_and_hide()?;
        if self.read_only {
            make_root_read_only()?;
        }

        sources.sort_by_key(|(mount, _)| mount.target.components().count());
        let mut points = MountPoints::default();
        for (mount, tree) in sources {
            mount.attach(tree, &mut points).map_err(|e| mount.add_context(&e))?;
        }
        points.seal()
    }

    /// Copies the source of each mount (a tmpfs has none), and covers the hidden directory. Sources inside that
    /// are copied before it is covered, and all others after, so that their copies include the cover.
    fn copy_sources_and_hide(&self) -> io::Result<Vec<(&Mount, Option<MountTree>)>> {
        let mut sources: Vec<_> = self.list.iter().map(|mount| (mount, None)).collect();
        let mut copy_below = |dir: &Path| {
            for (mount, tree) in sources.iter_mut().filter(|(_, tree)| tree.is_none()) {
                if let Some(path) = mount.path().filter(|path| path.starts_with(dir)) {
                    *tree = Some(MountTree::copy(path).map_err(|e| mount.add_context(&e))?);
                }
            }
            io::Result::Ok(())
        };

        if let Some(hidden) = &self.hidden {
            copy_below(hidden)?;
            MountTree::tmpfs(hidden, MsFlags::MS_RDONLY, "mode=700")?;
        }
        // Every path starts with the empty one.
        copy_below(Path::new(""))?;
        Ok(sources)
    }
}

fn make_root_read_only() -> io::Result<()> {
    let kept = WRITABLE.map(Path::new).map(|path| (path, MountTree::copy(path)));
    let root = MountTree(File::open("/")?);
    // The host's later mounts would arrive writable.
    root.make_private()?;
    root.forbid_writes()?;
    kept.into_iter().try_for_each(|(path, tree)| tree?.attach(path))
}

impl Mount {
    fn path(&self) -> Option<&Path> {
        match &self.source {
            MountSource::Bind { path, .. } | MountSource::Volume(path) => Some(path),
            MountSource::Tmpfs { .. } => None,
        }
    }

    /// Mounts `tree`, the copy of the source, or else a new tmpfs.
    fn attach(&self, tree: Option<MountTree>, points: &mut MountPoints) -> io::Result<()> {
        let is_dir = tree.as_ref().is_none_or(|tree| tree.path().is_dir());
        let target = points.ensure(&self.target, is_dir)?;

        if let MountSource::Tmpfs { size, mode } = self.source {
            let size = if size == 0 { "50%".to_owned() } else { size.to_string() };
            let tmpfs = MountTree::tmpfs(&target, MsFlags::MS_NOEXEC, &format!("mode={mode:o},size={size}"))?;
            points.add_tmpfs(tmpfs, self.read_only)?;
        }

        if let Some(tree) = tree {
            tree.attach(&target)?;
            if self.read_only {
                tree.forbid_writes()?;
            }
            if !matches!(self.source, MountSource::Bind { slave: true, .. }) {
                tree.make_private()?;
            }
            let is_volume = matches!(self.source, MountSource::Volume(_));
            points.binds.push((target, is_volume && !self.read_only));
        }
        Ok(())
    }

    fn add_context(&self, e: &io::Error) -> io::Error {
        let source = self.path().unwrap_or(Path::new("a tmpfs")).display();
        io::Error::new(
            e.kind(),
            format!("cannot mount {source} at {}: {e}", self.target.display()),
        )
    }
}
