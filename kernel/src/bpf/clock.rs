//! The clock of the programs. They get the precise one on a kernel without the coarse one (before Linux 5.11).
//!
//! The lane `kernel510` needs this. It stands in for Linux 5.15, which no release of Debian has.

use std::borrow::Cow;

use aya::{
    programs::ProgramType,
    sys::{BpfHelper, is_helper_supported},
};
use object::{Object as _, ObjectSection as _, SectionKind};

const COARSE: BpfHelper = BpfHelper::BPF_FUNC_ktime_get_coarse_ns;
const PRECISE: BpfHelper = BpfHelper::BPF_FUNC_ktime_get_ns;

/// The programs' time, in ticks of 2^30 ns.
pub(super) fn now() -> u32 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is writable. The call cannot fail with this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut time) };
    ((time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64) >> 30) as u32
}

pub(super) fn adapt(elf: &[u8]) -> Result<Cow<'_, [u8]>, object::Error> {
    // If the probe itself fails, so does the load, with a better message.
    if is_helper_supported(ProgramType::SchedClassifier, COARSE).unwrap_or(true) {
        return Ok(elf.into());
    }
    let mut adapted = elf.to_vec();
    let file = object::File::parse(elf)?;
    let code = file.sections().filter(|section| section.kind() == SectionKind::Text);
    for (start, size) in code.filter_map(|section| section.file_range()) {
        let bytes = adapted.get_mut(start as usize..(start + size) as usize);
        for instruction in bytes.unwrap_or_default().as_chunks_mut().0 {
            if *instruction == call(COARSE) {
                *instruction = call(PRECISE);
            }
        }
    }
    Ok(adapted.into())
}

/// The instruction `BPF_JMP | BPF_CALL`.
fn call(helper: BpfHelper) -> [u8; 8] {
    ((helper as u64) << 32 | 0x85).to_le_bytes()
}
