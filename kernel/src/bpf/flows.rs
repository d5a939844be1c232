//! User space side of the flow program, which the IPVS data path runs at tasks' veths (`ebpf/ipvs`).
//!
//! The names of the pins carry the version, so a new program adopts the flows and no netd opens foreign layouts.

use std::{
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    os::fd::{AsFd as _, FromRawFd as _, OwnedFd},
    path::Path,
};

use aya::{EbpfLoader, programs::SchedClassifier};
use ipvs_abi::{ABI, CRC_FACTORS, TargetKey};
use mesh::ipvs::{Target, rules::Transport};

use super::{
    BpfError, MirroredMap, batch, bpffs, object,
    sys::{self, Plain},
};
use crate::rtnl::tc::FLOW_PROGRAM;

static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../ebpf/ipvs/netd.bpf.o");

const PROGRAM_PIN: &str = concat!("prog_", env!("NETD_IPVS_OBJECT"));
const TARGETS: &str = "targets";
const FACTORS: &str = "crc_factors";
const MAPS: [&str; 7] = [
    TARGETS,
    FACTORS,
    "transient",
    "streams",
    "datagrams",
    "rewritten",
    "fragments",
];

/// Commands of bpf(2), and `BPF_PROG_TYPE_SCHED_CLS`.
const PROG_LOAD: libc::c_int = 5;
const PROG_GET_FD_BY_ID: libc::c_int = 13;
const CLASSIFIER: u32 = 3;

// SAFETY: it has only integers, and `ipvs_abi` checks its size at compile time.
unsafe impl Plain for TargetKey {}

/// The loaded program and its targets. They keep working after this is dropped.
#[derive(Debug)]
pub struct FlowProgram {
    /// Keeps `id` valid, even if somebody removes the pin.
    _program: OwnedFd,
    id: u32,
    targets: MirroredMap<TargetKey, u32>,
}

impl FlowProgram {
    /// Adopts or creates the pins in `dir`.
    pub fn open(dir: &Path) -> Result<FlowProgram, BpfError> {
        bpffs::ensure(dir)?;
        let maps = MAPS.map(map_pin);
        if !dir.join(PROGRAM_PIN).exists() || !maps.iter().all(|pin| dir.join(pin).exists()) {
            // A running program keeps its maps without their pins, until its filters are replaced.
            unpin_except(dir, &maps)?;
            load(dir)?;
        }
        let program = open_pin(dir, PROGRAM_PIN)?;
        Ok(FlowProgram {
            id: sys::program_id(program.as_fd()).map_err(|e| bpffs::path("examine", &dir.join(PROGRAM_PIN), e))?,
            _program: program,
            targets: MirroredMap::open(TARGETS, open_pin(dir, &map_pin(TARGETS))?, false)?,
        })
    }

    /// The kernel's id of the program, by which filters name it.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Rereads the targets, which another program may have changed.
    pub fn refresh(&mut self) -> Result<(), BpfError> {
        self.targets.refresh().map(drop)
    }

    /// Admits exactly these targets, each with its flows' idle timeout in seconds. Returns the number of writes.
    pub fn set_targets(&mut self, targets: &BTreeMap<Target, u32>) -> Result<usize, BpfError> {
        let mut wanted = keys(targets);
        // The marker goes in last.
        let is_first = !self.targets.get_all().contains_key(&TargetKey::COMPLETE);
        let early = if is_first { self.add_targets(targets)? } else { 0 };
        wanted.insert(TargetKey::COMPLETE, 0);
        let count = self.targets.sync(&wanted)?;
        Ok(early + count.added + count.changed + count.removed)
    }

    /// Admits these targets too. Returns the number of writes.
    pub fn add_targets(&mut self, targets: &BTreeMap<Target, u32>) -> Result<usize, BpfError> {
        Ok(self.targets.add(&keys(targets))?.added)
    }
}

fn keys(targets: &BTreeMap<Target, u32>) -> BTreeMap<TargetKey, u32> {
    let key = |target: &Target| {
        let address = match target.address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        TargetKey {
            address: [96, 64, 32, 0].map(|shift| ((address.to_bits() >> shift) as u32).to_be()),
            port: target.port.to_be(),
            protocol: Transport::from(target.proto).number().into(),
        }
    };
    targets.iter().map(|(target, idle_s)| (key(target), *idle_s)).collect()
}

fn map_pin(map: &str) -> String {
    format!("map_{map}_{ABI}")
}

fn open_pin(dir: &Path, pin: &str) -> Result<OwnedFd, BpfError> {
    let path = dir.join(pin);
    sys::get(&path).map_err(|e| object::syscall("open", e, &path))
}

/// Pins the program last, so that the next start completes an interrupted load.
fn load(dir: &Path) -> Result<(), BpfError> {
    let mut loader = EbpfLoader::new();
    for map in MAPS {
        loader.map_pin_path(map, dir.join(map_pin(map)));
    }
    let mut loaded = loader.load(OBJECT).map_err(|e| object::loading(&e, dir))?;
    let (cells, factors): (Vec<u32>, Vec<u32>) = (0..).zip(ebpf_abi::crc32c::factors()).take(CRC_FACTORS).unzip();
    let (_, written) = batch::update_all(open_pin(dir, &map_pin(FACTORS))?.as_fd(), &cells, &factors);
    written.map_err(|source| BpfError::Map {
        map: FACTORS,
        what: "write",
        source,
    })?;
    let program = loaded.program_mut(FLOW_PROGRAM);
    let program = program.ok_or_else(|| BpfError::Object(format!("it has no program {FLOW_PROGRAM}")))?;
    let program: &mut SchedClassifier = program.try_into().map_err(object::text)?;
    object::undisturbed(|| program.load()).map_err(|e| BpfError::Program {
        program: FLOW_PROGRAM,
        reason: object::tail(&model::error::chain(&e)),
    })?;
    let pin = dir.join(PROGRAM_PIN);
    sys::pin(program.fd().map_err(object::text)?.as_fd(), &pin).map_err(|e| bpffs::path("pin a program at", &pin, e))
}

fn unpin_except(dir: &Path, kept: &[String]) -> Result<(), BpfError> {
    let is_ours = |pin: &&String| pin.starts_with("map_") || pin.starts_with("prog_");
    let pins = bpffs::names(dir)?;
    let mut stale = pins.iter().filter(is_ours).filter(|pin| !kept.contains(pin));
    stale.try_for_each(|pin| bpffs::unpin(&dir.join(pin)))
}

/// Removes the pins and `dir`, if it exists. The program ends with its last filter.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if !dir.exists() {
        return Ok(());
    }
    unpin_except(dir, &[])?;
    fs::remove_dir(dir).map_err(|e| bpffs::path("remove", dir, e))
}

pub(crate) fn program_by_id(id: u32) -> io::Result<OwnedFd> {
    // SAFETY: the attributes hold no address. The command returns a new descriptor.
    unsafe { sys::bpf(PROG_GET_FD_BY_ID, &mut [id, 0, 0]).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

/// A classifier that passes every packet, to probe for the kernel's support.
pub(crate) fn empty_program() -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Load {
        kind: u32,
        count: u32,
        instructions: u64,
        licence: u64,
    }
    // r0 = 0; exit.
    let instructions = [[0xb7u8, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]];
    let mut load = Load {
        kind: CLASSIFIER,
        count: 2,
        instructions: sys::addr(instructions.as_ptr()),
        licence: sys::addr(c"Dual MIT/GPL".as_ptr()),
    };
    // The verifier aborts with EAGAIN whenever its thread has a signal pending.
    let mut attempts = 0..100;
    loop {
        // SAFETY: both addresses are readable during the call. The command returns a new descriptor.
        match unsafe { sys::bpf(PROG_LOAD, &mut load).map(|fd| OwnedFd::from_raw_fd(fd as i32)) } {
            Err(e) if e.raw_os_error() == Some(libc::EAGAIN) && attempts.next().is_some() => {}
            done => return done,
        }
    }
}
