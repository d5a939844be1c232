//! The parts of bpf(2) that aya lacks: typed entries, map info, links by ifindex, memory-mapped arrays.
//!
//! Each attribute struct is a prefix of the command's member of `union bpf_attr` (include/uapi/linux/bpf.h). The kernel
//! treats omitted fields as zero.
//!
//! The kernel takes the sizes of keys and values from the map, not from the call. So callers of [`update`],
//! [`delete`] and [`lookup`] must use types of exactly the sizes in the map's [`Shape`], and only
//! [`lookup_per_cpu`] may read a per-CPU map.

use std::{
    ffi::CString,
    io,
    os::{
        fd::{AsFd, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
    ptr::NonNull,
    sync::OnceLock,
    sync::atomic::AtomicU32,
    time::Duration,
};

// Commands of `enum bpf_cmd`, without the prefix `BPF_`.
const MAP_CREATE: libc::c_int = 0;
pub(super) const MAP_LOOKUP_ELEM: libc::c_int = 1;
pub(super) const MAP_UPDATE_ELEM: libc::c_int = 2;
const MAP_DELETE_ELEM: libc::c_int = 3;
const PROG_LOAD: libc::c_int = 5;
const OBJ_PIN: libc::c_int = 6;
const OBJ_GET: libc::c_int = 7;
pub(super) const PROG_TEST_RUN: libc::c_int = 10;
const MAP_GET_FD_BY_ID: libc::c_int = 14;
const OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const LINK_CREATE: libc::c_int = 28;
const LINK_UPDATE: libc::c_int = 29;
const LINK_DETACH: libc::c_int = 34;

const BPF_MAP_TYPE_ARRAY_OF_MAPS: u32 = 12;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
/// Ingress of a device, as a link (Linux 6.6).
const BPF_TCX_INGRESS: u32 = 46;
/// Attach ahead of existing programs.
const BPF_F_BEFORE: u32 = 1 << 3;

/// A kernel-internal errno that some map types return for batch operations.
pub(super) const ENOTSUPP: i32 = 524;

/// How often a load is repeated if a pending signal aborts the verifier.
pub(super) const LOAD_RETRIES: usize = 100;

/// Types that may be copied to and from the kernel as bytes.
///
/// # Safety
///
/// The type must be `repr(C)` or a primitive integer, have no padding, and be valid for every bit pattern.
pub unsafe trait Plain: Copy + 'static {}

macro_rules! plain {
    ($($t:ty),* $(,)?) => {
        // SAFETY: each type is an integer, or a C layout of integers from `ebpf_abi`, so any bytes are valid.
        // That crate asserts their sizes at compile time, which guards against implicit padding.
        $(unsafe impl Plain for $t {})*
    };
}

plain!(
    u32,
    u64,
    [u32; 2],
    ebpf_abi::Addr,
    ebpf_abi::Mac,
    ebpf_abi::client_checks::CheckKey,
    ebpf_abi::gateway::GatewayKey,
    ebpf_abi::gateway::Place,
    ebpf_abi::ipvs::ShortcutTask,
    ebpf_abi::ipvs::Flow,
    ebpf_abi::ipvs::FlowKey,
    ebpf_abi::policy::EdgeCounts,
    ebpf_abi::policy::EdgeKey,
    ebpf_abi::policy::Flow,
    ebpf_abi::policy::Guard,
    ebpf_abi::policy::Range,
    ebpf_abi::policy::RangeKey,
    ebpf_abi::policy::RuleKey,
    ebpf_abi::port_tables::PortEntry,
    ebpf_abi::NodeCfg,
    ebpf_abi::SvcKey,
    ebpf_abi::SvcVal,
    ebpf_abi::options::OptionKey,
    ebpf_abi::flow_state::IdleTimeouts,
    ebpf_abi::flow_state::LoadKey,
    ebpf_abi::Backend,
    ebpf_abi::EpMacKey,
    ebpf_abi::EpMacVal,
    ebpf_abi::EpAddrKey,
    ebpf_abi::EpAddrVal,
    ebpf_abi::EpCfg,
    ebpf_abi::EpExtraKey,
    ebpf_abi::RouteKey,
    ebpf_abi::RouteVal,
    ebpf_abi::MemberVal,
    ebpf_abi::PoolKey,
    ebpf_abi::Flow,
    ebpf_abi::AffVal,
    ebpf_abi::RevVal,
    ebpf_abi::FwdKey,
    ebpf_abi::FwdVal,
    ebpf_abi::FragKey,
    ebpf_abi::FragVal,
    ebpf_abi::TargetKey,
    ebpf_abi::TargetVal,
);

/// Calls bpf(2).
///
/// # Safety
/// Every address in `attr` must be valid for what the command does with it.
pub(super) unsafe fn bpf<T>(cmd: libc::c_int, attr: &mut T) -> io::Result<libc::c_long> {
    // The kernel writes a command's results to their places in `union bpf_attr`, also beyond the size that it
    // was given.
    const UNION_SIZE: usize = 256;
    const { assert!(size_of::<T>() <= UNION_SIZE) };
    let mut buffer = std::mem::MaybeUninit::<[u8; UNION_SIZE]>::zeroed();
    let buffer = buffer.as_mut_ptr().cast::<u8>();
    let prefix = std::ptr::from_mut(attr).cast::<u8>();
    // SAFETY: `prefix` points to a `T`, and `buffer` is a separate local that is at least as large, so both copies
    // stay in bounds and do not overlap. The caller guarantees that the addresses inside `attr` are valid.
    let result = unsafe {
        buffer.copy_from_nonoverlapping(prefix, size_of::<T>());
        let result = libc::syscall(libc::SYS_bpf, cmd, buffer, size_of::<T>() as libc::c_uint);
        prefix.copy_from_nonoverlapping(buffer, size_of::<T>());
        result
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Calls bpf(2), and takes ownership of the descriptor that it returns.
///
/// # Safety
/// As for [`bpf`]. In addition, `cmd` must be a command that returns a new descriptor.
unsafe fn bpf_open<T>(cmd: libc::c_int, attr: &mut T) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees that the addresses inside `attr` are valid.
    let fd = unsafe { bpf(cmd, attr) }?;
    // SAFETY: the command has succeeded, so the descriptor is open and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as libc::c_int) })
}

/// Converts a descriptor to its form in `union bpf_attr`.
pub(super) fn raw(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

/// Converts a pointer to its form in `union bpf_attr`.
pub(super) fn addr<T>(p: *const T) -> u64 {
    p as usize as u64
}

/// The attributes of the `MAP_*_ELEM` commands.
#[repr(C)]
#[derive(Default)]
pub(super) struct Element {
    pub(super) map_fd: u32,
    pub(super) pad: u32,
    pub(super) key: u64,
    pub(super) value: u64,
    pub(super) flags: u64,
}

/// Inserts or replaces one entry.
pub(super) fn update<K: Plain, V: Plain>(map: BorrowedFd<'_>, key: &K, value: &V) -> io::Result<()> {
    let mut attr = Element {
        map_fd: raw(map),
        key: addr(key),
        value: addr(value),
        ..Element::default()
    };
    // SAFETY: the kernel reads one key and one value. Both are borrowed for the call, and have the map's sizes.
    retry_allocation(|| unsafe { bpf(MAP_UPDATE_ELEM, &mut attr) }.map(drop))
}

/// Retries ENOMEM for up to 200 ms. Elements come from a small cache, which some kernels refill only at the next timer
/// tick (`bpf_mem_refill`, kernel/bpf/memalloc.c).
pub(super) fn retry_allocation(mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for _ in 0..100 {
        match write() {
            Err(e) if e.kind() == io::ErrorKind::OutOfMemory => std::thread::sleep(Duration::from_millis(2)),
            outcome => return outcome,
        }
    }
    write()
}

/// Deletes one entry. Returns false if it did not exist.
pub(super) fn delete<K: Plain>(map: BorrowedFd<'_>, key: &K) -> io::Result<bool> {
    let mut attr = Element {
        map_fd: raw(map),
        key: addr(key),
        ..Element::default()
    };
    // SAFETY: the kernel reads one key, which is borrowed for the call and has the map's key size.
    match unsafe { bpf(MAP_DELETE_ELEM, &mut attr) } {
        Ok(_) => Ok(true),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        Err(e) => Err(e),
    }
}

/// Reads one entry into `value`. Returns false if it does not exist.
fn lookup_into<K: Plain, V: Plain>(map: BorrowedFd<'_>, key: &K, value: &mut [V]) -> io::Result<bool> {
    let mut attr = Element {
        map_fd: raw(map),
        key: addr(key),
        value: addr(value.as_mut_ptr()),
        ..Element::default()
    };
    // SAFETY: `value` is writable for the map's value size, per possible CPU where the map is per CPU.
    match unsafe { bpf(MAP_LOOKUP_ELEM, &mut attr) } {
        Ok(_) => Ok(true),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        Err(e) => Err(e),
    }
}

pub(super) fn lookup<K: Plain, V: Plain + Default>(map: BorrowedFd<'_>, key: &K) -> io::Result<Option<V>> {
    let mut value = [V::default()];
    let found = lookup_into(map, key, &mut value)?;
    let [value] = value;
    Ok(found.then_some(value))
}

/// Sums a cell of a per-CPU array of `u64`. `cpus` must be [`possible_cpus`], since the kernel writes one value
/// for each. A cell beyond the array counts as 0.
pub(super) fn lookup_per_cpu(map: BorrowedFd<'_>, cell: u32, cpus: usize) -> io::Result<u64> {
    let mut values = vec![0u64; cpus];
    lookup_into(map, &cell, &mut values)?;
    Ok(values.iter().fold(0, |sum: u64, v| sum.wrapping_add(*v)))
}

#[repr(C)]
struct LoadAttr {
    program_type: u32,
    count: u32,
    instructions: u64,
    license: u64,
}

/// Loads a tc classifier that uses no maps.
pub(super) fn load_classifier(instructions: &[u64]) -> io::Result<OwnedFd> {
    let mut attr = LoadAttr {
        program_type: BPF_PROG_TYPE_SCHED_CLS,
        count: instructions.len() as u32,
        instructions: addr(instructions.as_ptr()),
        license: addr(c"Dual MIT/GPL".as_ptr()),
    };
    // SAFETY: `instructions` holds `count` instructions, and the license is a static C string. The command returns
    // a new descriptor.
    unsafe { bpf_open(PROG_LOAD, &mut attr) }
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))
}

#[repr(C)]
#[derive(Default)]
struct PinAttr {
    path: u64,
    fd: u32,
    flags: u32,
}

/// Opens what is pinned at a path.
pub(super) fn open_pin(path: &Path) -> io::Result<OwnedFd> {
    let path = c_path(path)?;
    let mut attr = PinAttr {
        path: addr(path.as_ptr()),
        ..PinAttr::default()
    };
    // SAFETY: `path` ends in NUL and outlives the call. The command returns a new descriptor.
    unsafe { bpf_open(OBJ_GET, &mut attr) }
}

pub(super) fn pin(fd: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let path = c_path(path)?;
    let mut attr = PinAttr {
        path: addr(path.as_ptr()),
        fd: raw(fd),
        flags: 0,
    };
    // SAFETY: the only address is that of `path`, which ends in NUL and outlives the call.
    unsafe { bpf(OBJ_PIN, &mut attr) }.map(drop)
}

#[repr(C)]
struct InfoAttr {
    fd: u32,
    len: u32,
    info: u64,
}

/// Reads the first `N` words of the `bpf_*_info` struct of a map, program or link.
fn read_info<const N: usize>(fd: BorrowedFd<'_>) -> io::Result<[u32; N]> {
    let mut words = [0u32; N];
    let mut attr = InfoAttr {
        fd: raw(fd),
        len: (4 * N) as u32,
        info: addr(words.as_mut_ptr()),
    };
    // SAFETY: the buffer is writable for `len` bytes; the kernel writes no more.
    unsafe { bpf(OBJ_GET_INFO_BY_FD, &mut attr) }?;
    Ok(words)
}

/// A map's type, its key and value sizes in bytes, and its capacity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Shape {
    pub(super) kind: u32,
    pub(super) key: u32,
    pub(super) value: u32,
    pub(super) entries: u32,
}

/// Shape of an open map (`struct bpf_map_info`).
pub(super) fn shape(fd: BorrowedFd<'_>) -> io::Result<Shape> {
    let [kind, _id, key, value, entries, _flags] = read_info::<6>(fd)?;
    Ok(Shape {
        kind,
        key,
        value,
        entries,
    })
}

pub(super) fn create_map(shape: Shape, flags: u32) -> io::Result<OwnedFd> {
    let mut attr = [shape.kind, shape.key, shape.value, shape.entries, flags];
    // SAFETY: the attributes hold no address. The command returns a new descriptor.
    unsafe { bpf_open(MAP_CREATE, &mut attr) }
}

/// Creates an array whose cells take maps with the type, key and value of `template`.
pub(super) fn create_array_of_maps(cells: u32, template: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const WORD: u32 = 4;
    const NO_FLAGS: u32 = 0;
    let mut attr = [BPF_MAP_TYPE_ARRAY_OF_MAPS, WORD, WORD, cells, NO_FLAGS, raw(template)];
    // SAFETY: the attributes hold no address. The command returns a new descriptor.
    unsafe { bpf_open(MAP_CREATE, &mut attr) }
}

pub(super) fn open_map_by_id(id: u32) -> io::Result<OwnedFd> {
    // SAFETY: the attributes hold no address. The command returns a new descriptor.
    unsafe { bpf_open(MAP_GET_FD_BY_ID, &mut [id, 0, 0]) }
}

/// Id of an open program (`struct bpf_prog_info`).
pub(super) fn program_id(fd: BorrowedFd<'_>) -> io::Result<u32> {
    let [_kind, id] = read_info::<2>(fd)?;
    Ok(id)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LinkInfo {
    pub(super) id: u32,
    /// Program that it runs.
    pub(super) program: u32,
    /// The device, or 0 if it is gone.
    pub(super) ifindex: u32,
}

/// Reads `struct bpf_link_info` of a tcx link.
pub(super) fn link_info(fd: BorrowedFd<'_>) -> io::Result<LinkInfo> {
    let [_kind, id, program, _pad, ifindex, _attach] = read_info::<6>(fd)?;
    Ok(LinkInfo { id, program, ifindex })
}

#[repr(C)]
#[derive(Default)]
struct LinkCreate {
    prog_fd: u32,
    target: u32,
    attach_type: u32,
    flags: u32,
    relative: u32,
    pad: u32,
    revision: u64,
}

/// Attaches a program to the ingress of a device, ahead of the programs there.
pub(super) fn attach_tcx(program: BorrowedFd<'_>, ifindex: u32) -> io::Result<OwnedFd> {
    let mut attr = LinkCreate {
        prog_fd: raw(program),
        target: ifindex,
        attach_type: BPF_TCX_INGRESS,
        flags: BPF_F_BEFORE,
        ..LinkCreate::default()
    };
    // SAFETY: the attributes hold no pointers. The command returns a new descriptor.
    unsafe { bpf_open(LINK_CREATE, &mut attr) }
}

#[repr(C)]
#[derive(Default)]
struct LinkUpdate {
    link_fd: u32,
    prog_fd: u32,
    flags: u32,
    old_prog_fd: u32,
}

/// Atomically replaces a link's program.
pub(super) fn replace_link_program(link: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    let mut attr = LinkUpdate {
        link_fd: raw(link),
        prog_fd: raw(program),
        ..LinkUpdate::default()
    };
    // SAFETY: the attributes hold no pointers.
    unsafe { bpf(LINK_UPDATE, &mut attr) }.map(drop)
}

/// Detaches a link's program now. Dropping the last reference only does so later, in a kernel worker
/// (`bpf_link_put_deferred`, kernel/bpf/syscall.c).
pub(super) fn detach_link(link: BorrowedFd<'_>) -> io::Result<()> {
    let mut fd = raw(link);
    // SAFETY: the attributes hold no pointers.
    unsafe { bpf(LINK_DETACH, &mut fd) }.map(drop)
}

/// Array stride in bytes, for values of up to 8 bytes (`array_map_alloc`, kernel/bpf/arraymap.c).
const CELL_SIZE: usize = 8;

/// A memory-mapped range of a BPF array of `u32`.
#[derive(Debug)]
pub(super) struct Words {
    base: NonNull<AtomicU32>,
    /// Size of the mapping.
    mapped_bytes: usize,
    /// Index of the first requested cell within the mapping.
    first: usize,
    len: usize,
}

impl Words {
    /// Maps `len` cells from `offset` of a `BPF_F_MMAPABLE` array of `u32` (Linux 5.5). The range must be in bounds and
    /// not empty. Only its pages are mapped, because each mapped page counts as the process's memory.
    pub(super) fn map(fd: impl AsFd, offset: usize, len: usize) -> io::Result<Words> {
        let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)?
            .and_then(|p| usize::try_from(p).ok())
            .unwrap_or(4096);
        // mmap(2) needs an offset at a page boundary.
        let begin = offset * CELL_SIZE / page * page;
        let mapped_bytes = (offset + len) * CELL_SIZE - begin;
        let position = libc::off_t::try_from(begin).map_err(io::Error::other)?;

        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let fd = fd.as_fd().as_raw_fd();
        let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
        // SAFETY: without `MAP_FIXED` the kernel picks unused addresses, so no existing memory is affected.
        let base = unsafe { libc::mmap(std::ptr::null_mut(), mapped_bytes, protection, flags, fd, position) };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mapped at address 0"))?;
        Ok(Words {
            base,
            mapped_bytes,
            first: offset - begin / CELL_SIZE,
            len,
        })
    }

    pub(super) fn cells(&self) -> impl Iterator<Item = &AtomicU32> {
        // SAFETY: the mapping is page-aligned, has two words per cell, and lives until drop.
        let words = unsafe { std::slice::from_raw_parts(self.base.as_ptr(), (self.first + self.len) * 2) };
        let (cells, _) = words.as_chunks::<2>();
        cells.split_at(self.first).1.iter().map(|[cell, _padding]| cell)
    }
}

impl Drop for Words {
    fn drop(&mut self) {
        // SAFETY: this is the range that `map` has mapped. References from `cells` borrow `self`, so none is left.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.mapped_bytes) };
    }
}

/// The number of values in each entry of a per-CPU map.
pub(super) fn possible_cpus() -> io::Result<usize> {
    static COUNT: OnceLock<usize> = OnceLock::new();
    if let Some(count) = COUNT.get() {
        return Ok(*count);
    }

    let text = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last = text
        .trim()
        .rsplit([',', '-'])
        .next()
        .and_then(|n| n.parse::<usize>().ok());
    last.map(|n| *COUNT.get_or_init(|| n + 1))
        .ok_or_else(|| io::Error::other(format!("/sys/devices/system/cpu/possible says {text:?}")))
}
