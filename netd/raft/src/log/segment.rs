//! The file format of a log segment: a file of fixed length, zero-filled in advance, with consecutive records.
//! The *epoch* numbers the segments, and the *sequence* numbers the records of the whole log.
//!
//! ```text
//! 0   head of the segment, 64 octets: magic, format, epoch, sequence of its first record, owner's Raft id, crc32c
//! 64  records, each at a multiple of 32 (so that a head never straddles two sectors):
//!     0   magic, length of the sealed body, epoch, sequence, crc32c of the body, crc32c of this head   (32 octets)
//!     32  nonce, ciphertext, tag
//!     ..  tail mark, 8 octets, then zeros up to the next multiple of 32
//! ```
//! All numbers are little-endian. A record is written by one write and made durable before the next is written, so at
//! most the last one can be torn (partly written). Any other failed check is reported as damage.

pub(super) const FORMAT: u32 = 1;
pub(super) const HEAD: usize = 64;
const ALIGN: usize = 32;
pub(super) const RECORD_HEAD: usize = 32;
const SEGMENT_MAGIC: [u8; 8] = *b"netd.log";
const RECORD_MAGIC: u32 = 0x6e72_6563;
/// Contains no zero byte, so a missing tail reveals a torn write.
const TAIL: [u8; 8] = [0xa5; 8];
/// The unit that disks write atomically, in bytes.
const SECTOR: usize = 512;

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Name of a segment's file.
pub(super) fn name(epoch: u64) -> String {
    format!("log-{epoch:016x}")
}

/// Epoch in a segment's name.
pub(super) fn epoch_of(name: &str) -> Option<u64> {
    let hex = name.strip_prefix("log-").filter(|h| h.len() == 16)?;
    u64::from_str_radix(hex, 16).ok()
}

/// The header at the start of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) epoch: u64,
    pub(super) first_seq: u64,
    /// The writer's Raft id; 0 if unknown.
    pub(super) owner: u64,
}

pub(super) enum BadHead {
    Newer(u32),
    Damaged,
}

impl Head {
    pub(super) fn encode(&self) -> [u8; HEAD] {
        let mut out = [0; HEAD];
        out[..8].copy_from_slice(&SEGMENT_MAGIC);
        out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        out[16..24].copy_from_slice(&self.epoch.to_le_bytes());
        out[24..32].copy_from_slice(&self.first_seq.to_le_bytes());
        out[32..40].copy_from_slice(&self.owner.to_le_bytes());
        let crc = crc32c::crc32c(&out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Head, BadHead> {
        let head = bytes.get(..HEAD).ok_or(BadHead::Damaged)?;
        let get32 = |at| u32_at(head, at).ok_or(BadHead::Damaged);
        let get64 = |at| u64_at(head, at).ok_or(BadHead::Damaged);
        if head[..8] != SEGMENT_MAGIC || get32(60)? != crc32c::crc32c(&head[..60]) {
            return Err(BadHead::Damaged);
        }
        match get32(8)? {
            FORMAT => Ok(Head {
                epoch: get64(16)?,
                first_seq: get64(24)?,
                owner: get64(32)?,
            }),
            other => Err(BadHead::Newer(other)),
        }
    }
}

/// The associated data that binds a record to its position.
pub(super) fn aad(epoch: u64, seq: u64) -> [u8; 24] {
    let mut out = [0; 24];
    out[..8].copy_from_slice(&SEGMENT_MAGIC);
    out[8..16].copy_from_slice(&epoch.to_le_bytes());
    out[16..].copy_from_slice(&seq.to_le_bytes());
    out
}

/// Frames a sealed body as a record. Returns `None` if it is too long for the format.
pub(super) fn encode(epoch: u64, seq: u64, sealed: &[u8]) -> Option<Vec<u8>> {
    let len = u32::try_from(sealed.len()).ok()?;
    let total = (RECORD_HEAD + sealed.len() + TAIL.len()).next_multiple_of(ALIGN);
    let mut out = Vec::with_capacity(total);

    out.extend_from_slice(&RECORD_MAGIC.to_le_bytes());
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&epoch.to_le_bytes());
    out.extend_from_slice(&seq.to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(sealed).to_le_bytes());
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());

    out.extend_from_slice(sealed);
    out.extend_from_slice(&TAIL);
    out.resize(total, 0);
    Some(out)
}

struct RecordHead {
    len: usize,
    epoch: u64,
    seq: u64,
    crc: u32,
}

/// Parses the record header at `at`. Returns `None` if its magic or checksum is wrong.
fn record_head(bytes: &[u8], at: usize) -> Option<RecordHead> {
    let head = bytes.get(at..at + RECORD_HEAD)?;
    if u32_at(head, 0)? != RECORD_MAGIC || u32_at(head, 28)? != crc32c::crc32c(&head[..28]) {
        return None;
    }
    Some(RecordHead {
        len: usize::try_from(u32_at(head, 4)?).ok()?,
        epoch: u64_at(head, 8)?,
        seq: u64_at(head, 16)?,
        crc: u32_at(head, 24)?,
    })
}

/// The content at an offset in a segment.
pub(super) enum SegmentEntry<'a> {
    /// A record, and the offset after it.
    Record(&'a [u8], usize),
    /// The end of the log: zeros, or a torn write.
    End,
    Damaged(&'static str),
}

fn all_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|c| *c == ZEROS[..c.len()])
}

/// Reads the record `seq` at `at`.
pub(super) fn read_record(segment: &[u8], epoch: u64, seq: u64, at: usize) -> SegmentEntry<'_> {
    let Some(head_bytes) = segment.get(at..at + RECORD_HEAD) else {
        return SegmentEntry::End;
    };
    let rest = &segment[at + RECORD_HEAD..];
    if all_zero(head_bytes) && all_zero(rest) {
        return SegmentEntry::End;
    }

    let Some(head) = record_head(segment, at) else {
        // Real disks write whole sectors and the simulated one stops at a byte. Either way, nothing follows a torn
        // header.
        if all_zero(head_bytes) || all_zero(rest) {
            return classify_torn_record(segment, epoch, seq, at);
        }
        return SegmentEntry::Damaged("the header of a record does not match its checksum");
    };
    if head.epoch != epoch || head.seq != seq {
        return SegmentEntry::Damaged("a record is out of order");
    }

    let body_len = head.len + TAIL.len();
    let (Some(sealed), Some(with_tail)) = (rest.get(..head.len), rest.get(..body_len)) else {
        return SegmentEntry::Damaged("a record is longer than its segment");
    };
    if crc32c::crc32c(sealed) == head.crc {
        let next = (at + RECORD_HEAD + body_len).next_multiple_of(ALIGN);
        return SegmentEntry::Record(sealed, next);
    }

    // A torn write leaves zeros, at its end or in whole sectors. Corruption does not.
    let first_sector = (at + RECORD_HEAD).next_multiple_of(SECTOR);
    let record_end = at + RECORD_HEAD + body_len;
    let hole = (first_sector..record_end)
        .step_by(SECTOR)
        .filter(|sector| sector + SECTOR <= record_end)
        .any(|sector| all_zero(&segment[sector..sector + SECTOR]));
    if hole || with_tail[head.len..] != TAIL {
        return classify_torn_record(segment, epoch, seq, at);
    }
    SegmentEntry::Damaged("a record does not match its checksum")
}

/// Treats an incomplete record as the end of the log, unless a later record proves that it was once durable.
fn classify_torn_record(segment: &[u8], epoch: u64, seq: u64, at: usize) -> SegmentEntry<'_> {
    if has_later_record(segment, epoch, seq, at + ALIGN) {
        SegmentEntry::Damaged("a record is missing, but later ones exist")
    } else {
        SegmentEntry::End
    }
}

/// Whether a record numbered `seq` or higher starts at or after `from`.
fn has_later_record(segment: &[u8], epoch: u64, seq: u64, from: usize) -> bool {
    (from..segment.len())
        .step_by(ALIGN)
        .filter_map(|at| record_head(segment, at))
        .any(|head| head.epoch == epoch && head.seq >= seq)
}

/// The offset after the last non-zero byte.
pub(super) fn used_len(segment: &[u8]) -> usize {
    let mut end = segment.len();
    while end > 0 {
        let start = end.saturating_sub(4096);
        if !all_zero(&segment[start..end]) {
            let last = segment[start..end].iter().rposition(|b| *b != 0);
            return start + last.map_or(0, |l| l + 1);
        }
        end = start;
    }
    0
}
