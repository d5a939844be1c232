//! The clock with which the BPF programs stamp flows.
//!
//! The programs call `bpf_ktime_get_coarse_ns`, which Linux has from 5.11 on. On an older kernel the loader
//! patches them to call the precise clock. The CI lane `kernel510` needs this: it stands in for Linux 5.15,
//! which no release of Debian has.

use std::borrow::Cow;

use aya::{
    programs::ProgramType,
    sys::{BpfHelper, is_helper_supported},
};
use object::{Object as _, ObjectSection as _, SectionKind};

use super::instruction;

const COARSE: BpfHelper = BpfHelper::BPF_FUNC_ktime_get_coarse_ns;
const PRECISE: BpfHelper = BpfHelper::BPF_FUNC_ktime_get_ns;
/// The programs count time in ticks of 2^30 ns, about a second.
const TICK_SHIFT: u32 = 30;

/// Returns the current time in the programs' ticks.
pub(super) fn now() -> u32 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is writable. The call cannot fail with this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut time) };
    let nanos = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
    (nanos >> TICK_SHIFT) as u32
}

/// Returns the object `elf`, with its calls of the coarse clock replaced if this kernel lacks that clock.
pub(super) fn adapt_to_kernel(elf: &[u8]) -> Result<Cow<'_, [u8]>, object::Error> {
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
            if *instruction == call_instruction(COARSE) {
                *instruction = call_instruction(PRECISE);
            }
        }
    }
    Ok(adapted.into())
}

/// Encodes a call of `helper`.
fn call_instruction(helper: BpfHelper) -> [u8; 8] {
    instruction::encode(instruction::CALL, 0, 0, 0, helper as i32).to_le_bytes()
}
