//! Learns from a cgroup's socket hooks that a namespace's listeners may have changed (Linux 5.15).
//!
//! Events are one-shot: the agent *arms* a namespace, reads its sockets, and gets at most one event for
//! each protocol until it arms it again.
//!
//! Nothing is pinned, so the programs end with this process.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsFd as _, AsRawFd, RawFd},
        unix::net::UnixDatagram,
    },
    path::Path,
    sync::Mutex,
};

use aya::{
    EbpfLoader,
    maps::{Map, MapData, RingBuf},
    programs::{CgroupAttachMode, Program, ProgramError},
};
use ebpf_abi::sockets::{KIND_BITS, SCTP, TCP, UDP};
use model::{Proto, error::chain};
use netd_util::IgnorePoison;

use super::{BpfError, object, sys};

static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../ebpf/sockets.bpf.o");
/// Of asm-generic/socket.h (Linux 5.14).
const SO_NETNS_COOKIE: i32 = 71;

/// Identifies a network namespace. Unlike an inode, it is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetnsCookie(u64);

impl NetnsCookie {
    fn current() -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        let mut cookie = 0u64;
        let mut size = size_of::<u64>() as libc::socklen_t;
        let value = (&raw mut cookie).cast();
        // SAFETY: `value` is writable for `size` bytes.
        let result =
            unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_NETNS_COOKIE, value, &mut size) };
        nix::Error::result(result)?;
        Ok(NetnsCookie(cookie))
    }
}

/// The attached socket hooks and their queue of events. The descriptor is readable while events wait.
pub struct SocketEvents {
    armed: MapData,
    ring: Mutex<RingBuf<MapData>>,
    _programs: aya::Ebpf,
}

impl SocketEvents {
    /// Attaches the programs to the topmost mounted cgroup of version 2 above this process. `None` if there is none.
    pub fn open() -> Result<Option<Self>, BpfError> {
        let [mounts, cgroups] = ["/proc/self/mountinfo", "/proc/self/cgroup"]
            .map(|file| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned());
        topmost_cgroup(&mounts, &cgroups).map(Self::open_at).transpose()
    }

    fn open_at(path: &Path) -> Result<Self, BpfError> {
        let cgroup = File::open(path).map_err(|e| object::syscall_error("open the cgroup", e, path))?;
        let mut loaded = load(path)?;
        for (name, program) in loaded.programs_mut() {
            attach(program, &cgroup).map_err(|e| program_error(name, &e))?;
        }
        let (Some(Map::HashMap(armed)), Some(ring)) = (loaded.take_map("armed"), loaded.take_map("events")) else {
            return Err(BpfError::Object("it lacks the maps of socket events".into()));
        };
        Ok(SocketEvents {
            armed,
            ring: Mutex::new(RingBuf::try_from(ring).map_err(object::object_error)?),
            _programs: loaded,
        })
    }

    /// Asks for the next event of each protocol in the calling thread's namespace. Call it before each reading.
    pub fn arm(&self) -> io::Result<NetnsCookie> {
        let cookie = NetnsCookie::current()?;
        sys::update(self.armed.fd().as_fd(), &cookie.0, &(TCP | UDP | SCTP))?;
        Ok(cookie)
    }

    /// Stops the events of a namespace.
    pub fn forget(&self, cookie: NetnsCookie) {
        // A leftover entry costs three events at most.
        let _ = sys::delete(self.armed.fd().as_fd(), &cookie.0);
    }

    /// Returns the waiting events. The event of a close comes just before the socket is gone. SCTP reports only
    /// new sockets.
    pub fn take(&self) -> Vec<(NetnsCookie, Proto)> {
        let mut ring = self.ring.lock().ignore_poison();
        let mut events = Vec::new();
        while let Some(item) = ring.next() {
            events.extend(item.first_chunk().map(|bytes| decode(u64::from_ne_bytes(*bytes))));
        }
        events
    }
}

impl AsRawFd for SocketEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.ring.lock().ignore_poison().as_raw_fd()
    }
}

fn decode(event: u64) -> (NetnsCookie, Proto) {
    let proto = match event as u32 & (TCP | UDP | SCTP) {
        TCP => Proto::Tcp,
        UDP => Proto::Udp,
        _ => Proto::Sctp,
    };
    (NetnsCookie(event >> KIND_BITS), proto)
}

/// Loads the programs without attaching them. `cgroup` appears only in errors.
fn load(cgroup: &Path) -> Result<aya::Ebpf, BpfError> {
    let _burst = super::heap_burst::HeapBurst::begin();
    let mut loaded = object::create_maps(EbpfLoader::new(), OBJECT, cgroup)?;
    for (name, program) in loaded.programs_mut() {
        let verified = object::retry_interrupted_load(|| match program {
            Program::SockOps(program) => program.load(),
            Program::CgroupSock(program) => program.load(),
            _ => Err(ProgramError::UnexpectedProgramType),
        });
        verified.map_err(|e| program_error(name, &e))?;
    }
    Ok(loaded)
}

fn program_error(program: &str, error: &ProgramError) -> BpfError {
    BpfError::Object(format!("{program}: {}", object::log_tail(&chain(error))))
}

fn attach(program: &mut Program, cgroup: &File) -> Result<(), ProgramError> {
    // A link takes no flags, and always runs beside the programs of others.
    let mode = CgroupAttachMode::Single;
    match program {
        Program::SockOps(program) => program.attach(cgroup, mode).map(drop),
        Program::CgroupSock(program) => program.attach(cgroup, mode).map(drop),
        _ => Err(ProgramError::UnexpectedProgramType),
    }
}

/// Returns the mount point of the highest cgroup v2 that contains this process. The arguments are the
/// contents of `mountinfo` and `cgroup` in proc(5).
fn topmost_cgroup<'a>(mounts: &'a str, cgroups: &str) -> Option<&'a Path> {
    let own = Path::new(cgroups.lines().find_map(|line| line.strip_prefix("0::"))?);
    let mounts = mounts.lines().filter(|line| line.contains(" - cgroup2 "));
    let above = mounts.filter_map(|line| {
        let mut words = line.split(' ').skip(3);
        let root = words.next()?;
        let point = words.next()?;
        own.starts_with(root).then_some((root.len(), Path::new(point)))
    });
    above.min_by_key(|(depth, _)| *depth).map(|(_, point)| point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verifier_takes_the_programs() {
        assert_eq!(load(Path::new("")).unwrap().programs().count(), 5);
    }

    #[test]
    fn the_programs_go_to_the_topmost_cgroup_above_this_process() {
        let v1 = "31 30 0:27 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n";
        let root = "40 30 0:36 / /sys/fs/cgroup/unified rw shared:9 - cgroup2 cgroup2 rw\n";
        let part = "50 30 0:36 /lab/n1 /run/cgroup rw - cgroup2 cgroup2 rw\n";
        for (mounts, own, expected) in [
            (vec![v1], "1:cpu:/\n0::/", None),
            (vec![v1, part, root], "0::/lab/n1/main", Some("/sys/fs/cgroup/unified")),
            (vec![part], "1:cpu:/\n0::/lab/n1/main", Some("/run/cgroup")),
            (vec![part], "0::/lab/n10", None),
        ] {
            assert_eq!(topmost_cgroup(&mounts.concat(), own), expected.map(Path::new), "{own}");
        }
    }
}
