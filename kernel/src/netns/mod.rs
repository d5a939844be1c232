//! Creates, mounts, opens, identifies and enters network namespaces.
//!
//! [`run_in`] enters a namespace with a dedicated thread, which ends there. [`visit`] enters with the
//! calling thread, and aborts the process if that cannot return. So no thread of the daemon ever stays in
//! the wrong namespace.

mod process;
mod user_owned;

use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
};

use model::problem::Explain;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    sys::{stat::fstat, statfs::fstatfs},
};

pub use process::{Process, ProcessError, Spawn, boot_id, namespaces_in_use, raise_open_file_limit};
pub use user_owned::create_user_owned;

use crate::rtnl::{
    LOOPBACK_IFINDEX, Rtnl, RtnlError,
    request::{LinkChange, LinkRef, change_link},
};

/// `NSFS_MAGIC` of linux/magic.h.
const NSFS_MAGIC: i64 = 0x6e73_6673;

#[derive(Debug, thiserror::Error)]
pub enum NetnsError {
    /// Nothing at that path.
    #[error("there is no network namespace at {path}")]
    Absent { path: PathBuf },
    /// The path is not a network namespace.
    #[error("{path} is not a network namespace (an ordinary file is left where a namespace was unmounted)")]
    Other { path: PathBuf },
    #[error("{path} exists already")]
    Exists { path: PathBuf },
    /// A system call failed.
    #[error("cannot {doing} {path}")]
    System {
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A thread could not enter.
    #[error("cannot enter a network namespace")]
    Enter(#[source] io::Error),
    /// The loopback could not be brought up.
    #[error("cannot bring the loopback of a new namespace up")]
    Loopback(#[source] RtnlError),
    #[error(transparent)]
    Rtnl(RtnlError),
}

impl Explain for NetnsError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Absent { .. } => Some("lsns -t net".to_owned()),
            Self::Other { .. } => Some("lsns -t net".to_owned()),
            Self::Exists { .. } => Some("another name, or remove it".to_owned()),
            Self::System { .. } => Some("run as root with CAP_SYS_ADMIN, on a kernel with CONFIG_NET_NS".to_owned()),
            Self::Enter(_) => Some("run as root with CAP_SYS_ADMIN".to_owned()),
            Self::Loopback(e) => e.remedy(),
            Self::Rtnl(e) => e.remedy(),
        }
    }
}

impl NetnsError {
    /// The namespace is not there (any more).
    pub fn is_absent(&self) -> bool {
        matches!(self, NetnsError::Absent { .. } | NetnsError::Other { .. })
    }
}

fn system_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> NetnsError {
    let path = path.to_owned();
    move |source| NetnsError::System { doing, path, source }
}

/// Identifies a namespace while it exists. The kernel may reuse the inode number afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NetnsId {
    /// Device number of nsfs.
    pub dev: u64,
    /// Inode number; `lsns -t net` shows it.
    pub inode: u64,
}

/// An open network namespace. The handle keeps it alive.
#[derive(Debug)]
pub struct Netns {
    fd: OwnedFd,
    id: NetnsId,
}

impl Netns {
    /// Opens a file that a namespace is mounted on, or `/proc/<pid>/ns/net`.
    pub fn open(path: &Path) -> Result<Self, NetnsError> {
        let file = fs::File::open(path).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => NetnsError::Absent { path: path.to_owned() },
            _ => system_error("open", path)(e),
        })?;
        Self::from_fd(file.into(), path)
    }

    pub fn try_clone(&self) -> Result<Self, NetnsError> {
        let fd = self.fd.try_clone();
        Ok(Netns {
            fd: fd.map_err(system_error("open", Path::new("a network namespace once more")))?,
            id: self.id,
        })
    }

    pub fn of_process(pid: u32) -> Result<Self, NetnsError> {
        Self::open(&PathBuf::from(format!("/proc/{pid}/ns/net")))
    }

    /// The calling thread's namespace.
    pub fn current() -> Result<Self, NetnsError> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// Fails unless `fd` is a network namespace. `path` appears only in errors.
    fn from_fd(fd: OwnedFd, path: &Path) -> Result<Self, NetnsError> {
        let kind = fstatfs(&fd)
            .map_err(|e| system_error("look at", path)(e.into()))?
            .filesystem_type()
            .0;
        #[allow(clippy::unnecessary_cast, reason = "the type differs between C libraries")]
        let is_namespace = kind as i64 == NSFS_MAGIC;
        // SAFETY: NS_GET_NSTYPE takes no argument and writes nothing; `fd` is open.
        let is_netns = is_namespace && unsafe { libc::ioctl(fd.as_raw_fd(), NS_GET_NSTYPE) } == libc::CLONE_NEWNET;
        if !is_netns {
            return Err(NetnsError::Other { path: path.to_owned() });
        }

        let stat = fstat(&fd).map_err(|e| system_error("look at", path)(e.into()))?;
        Ok(Netns {
            fd,
            id: NetnsId {
                dev: stat.st_dev,
                inode: stat.st_ino,
            },
        })
    }

    pub fn id(&self) -> NetnsId {
        self.id
    }

    /// Opens an rtnetlink socket in this namespace. Any thread may use it.
    pub fn rtnl(&self) -> Result<Rtnl, NetnsError> {
        visit(self, Rtnl::open)?.map_err(NetnsError::Rtnl)
    }
}

/// `NS_GET_NSTYPE`, `_IO(0xb7, 3)` of linux/nsfs.h.
const NS_GET_NSTYPE: libc::Ioctl = 0xb703;

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Runs `f` on a thread of its own inside a namespace. A panic of `f` is a panic here.
pub fn run_in<T: Send>(netns: &Netns, f: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    on_thread(|| {
        setns(netns, CloneFlags::CLONE_NEWNET).map_err(|e| NetnsError::Enter(e.into()))?;
        Ok(f())
    })
}

/// Like [`run_in`], but the calling thread enters and returns, which saves two wake-ups. `f` must leave the
/// thread as it is.
pub fn visit<T: Send>(netns: &Netns, f: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    struct RestoreOnDrop(Netns);
    impl Drop for RestoreOnDrop {
        fn drop(&mut self) {
            // A thread that stayed would mistake this namespace for the host's.
            if let Err(e) = setns(&self.0, CloneFlags::CLONE_NEWNET) {
                tracing::error!("cannot return to the host's network namespace: {e}");
                std::process::abort();
            }
        }
    }

    // The main thread must not move, because /proc/self shows its namespace. And in a user namespace, returning
    // may be forbidden, so try that first.
    let original = Netns::current()?;
    let is_main_thread = nix::unistd::gettid() == nix::unistd::getpid();
    if is_main_thread || setns(&original, CloneFlags::CLONE_NEWNET).is_err() {
        return run_in(netns, f);
    }

    setns(netns, CloneFlags::CLONE_NEWNET).map_err(|e| NetnsError::Enter(e.into()))?;
    let _restore = RestoreOnDrop(original);
    Ok(f())
}

/// Runs `f` on its own thread in a new anonymous namespace with the loopback up. The namespace lasts as long as
/// anything that `f` opened in it.
pub fn run_in_new<T: Send>(f: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    on_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|e| NetnsError::Enter(e.into()))?;
        loopback_up().map_err(NetnsError::Loopback)?;
        Ok(f())
    })
}

fn on_thread<T: Send>(f: impl FnOnce() -> Result<T, NetnsError> + Send) -> Result<T, NetnsError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("netns".into()).spawn_scoped(scope, f);
        thread
            .map_err(NetnsError::Enter)?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes a namespace, with its loopback up, and mounts it on a new file at `path` so that it lives until [`remove`].
///
/// Missing folders are made. A file that is left from a namespace which is gone (a reboot, a crash) is used again.
pub fn create(path: &Path) -> Result<Netns, NetnsError> {
    create_prepared(path, loopback_up)
}

/// Like [`create`], but sets the owner mark as the loopback's alias before mounting the namespace.
pub fn create_marked(path: &Path, alias: &str) -> Result<Netns, NetnsError> {
    create_prepared(path, || {
        let change = LinkChange {
            up: Some(true),
            alias: Some(alias),
            ..LinkChange::default()
        };
        let mut rtnl = Rtnl::open()?;
        Ok(rtnl.execute_all(&[change_link(&LinkRef::Index(LOOPBACK_IFINDEX), &change)])?)
    })
}

fn create_prepared(path: &Path, prepare: impl FnOnce() -> Result<(), RtnlError> + Send) -> Result<Netns, NetnsError> {
    match Netns::open(path) {
        Ok(_) => return Err(NetnsError::Exists { path: path.to_owned() }),
        Err(e) if e.is_absent() => {}
        Err(e) => return Err(e),
    }

    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(system_error("make the folder of", path))?;
    }
    fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .map_err(system_error("make", path))?;

    let mounted = on_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|e| system_error("make a network namespace for", path)(e.into()))?;
        prepare().map_err(NetnsError::Loopback)?;
        mount(
            Some("/proc/thread-self/ns/net"),
            path,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )
        .map_err(|e| system_error("mount a network namespace on", path)(e.into()))
    });
    match mounted {
        Ok(()) => Netns::open(path),
        Err(e) => {
            let _ = fs::remove_file(path);
            Err(e)
        }
    }
}

/// Unmounts a namespace, which ends once it is unused. A missing path is no error. A non-empty file is foreign and
/// stays.
pub fn remove(path: &Path) -> Result<(), NetnsError> {
    match umount2(path, MntFlags::MNT_DETACH) {
        Ok(()) | Err(nix::Error::EINVAL) => {}
        Err(nix::Error::ENOENT) => return Ok(()),
        Err(e) => return Err(system_error("unmount", path)(e.into())),
    }

    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() && metadata.len() == 0 => {}
        Ok(_) => return Err(NetnsError::Other { path: path.to_owned() }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(system_error("look at", path)(e)),
    }

    // Unlinking also unmounts the copies that other mount namespaces hold (each process task has one), since
    // Linux 3.18.
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(system_error("remove", path)(e)),
        _ => Ok(()),
    }
}

/// Brings the loopback of the calling thread's namespace up; nothing is written when it is.
pub fn loopback_up() -> Result<(), RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let lo = rtnl
        .link_by_index(LOOPBACK_IFINDEX)?
        .ok_or_else(|| RtnlError::NoLink("lo".into()))?;
    if lo.up {
        return Ok(());
    }

    let up = change_link(
        &LinkRef::Index(LOOPBACK_IFINDEX),
        &LinkChange {
            up: Some(true),
            ..LinkChange::default()
        },
    );
    Ok(rtnl.execute_all(&[up])?)
}

#[cfg(test)]
mod tests;
