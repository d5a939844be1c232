//! Writes `lut`, the lookup table from which the programs pick a backend.
//!
//! The table is one BPF array of *cells*, each of which names a backend. A *row* is the range of cells that
//! a service uses, such as its Maglev table. Rows are large, so they are written through mmap(2).

use std::{os::fd::OwnedFd, sync::atomic::Ordering};

use mesh::ebpf::{KnownRows, RowContent};

use super::{BpfError, sys::Words};

/// Cells that one [`Lut::repair`] compares, in about 25 ms.
const REPAIR_CELLS: u32 = 1 << 20;
/// Cells that a copy maps at a time.
const COPY_CELLS: u32 = 1 << 16;

/// The array `lut`. A row is mapped while it is read or written.
#[derive(Debug)]
pub struct Lut {
    fd: OwnedFd,
    cells: u32,
    pub(super) known: KnownRows,
    /// The offset of the row that [`Lut::repair`] compared last.
    last_repaired: u32,
}

impl Lut {
    pub(super) fn new(fd: OwnedFd, cells: u32) -> Lut {
        Lut {
            fd,
            cells,
            known: KnownRows::default(),
            last_repaired: 0,
        }
    }

    /// The rows that [`Lut::set`] has written.
    pub fn known(&self) -> &KnownRows {
        &self.known
    }

    /// Like [`Lut::write_row`], and remembers the row.
    pub fn set(&mut self, offset: u32, row: &RowContent) -> Result<usize, BpfError> {
        let changed = self.write_row(offset, &row.cells())?;
        self.known.insert(offset, row.clone());
        Ok(changed)
    }

    /// Undoes other programs' changes to the known rows. Each call compares a part of the table, and the next
    /// one continues there. Returns how many cells changed.
    pub fn repair(&mut self) -> Result<usize, BpfError> {
        let mut compared = 0;
        let mut changed = 0;
        for (offset, row) in self.known.clone().after(self.last_repaired) {
            changed += self.write_row(*offset, &row.cells())?;
            self.last_repaired = *offset;
            compared += row.length();
            if compared >= REPAIR_CELLS {
                break;
            }
        }
        Ok(changed)
    }

    /// Copies the cells that both tables have into the empty table `to`. Through bpf(2), each cell would take a
    /// third of a microsecond.
    pub(super) fn copy_to(&self, to: &mut Lut) -> Result<(), BpfError> {
        let end = self.cells.min(to.cells);
        for offset in (0..end).step_by(COPY_CELLS as usize) {
            to.write_row(offset, &self.read_row(offset, COPY_CELLS.min(end - offset))?)?;
        }
        Ok(())
    }

    /// Returns the table's capacity in cells.
    pub fn cells(&self) -> u32 {
        self.cells
    }

    /// Maps a row into memory. Returns `None` for an empty row.
    fn map_row(&self, offset: u32, len: usize) -> Result<Option<Words>, BpfError> {
        let end = u64::from(offset) + len as u64;
        if end > u64::from(self.cells) {
            return Err(BpfError::Row {
                off: offset,
                end,
                cells: self.cells,
            });
        }
        if len == 0 {
            return Ok(None);
        }
        Words::map(&self.fd, offset as usize, len)
            .map(Some)
            .map_err(|source| BpfError::Map {
                map: "lut",
                what: "map the cells",
                source,
            })
    }

    /// Writes a row starting at cell `offset` and returns how many cells changed. Fails if the row is out of bounds.
    ///
    /// Only single cells are atomic. That suffices, because the programs check the state of the backend that a stale
    /// cell points at.
    pub fn write_row(&mut self, offset: u32, row: &[u32]) -> Result<usize, BpfError> {
        let Some(words) = self.map_row(offset, row.len())? else {
            return Ok(0);
        };
        let mut changed = 0;
        for (cell, wanted) in words.cells().zip(row) {
            if cell.load(Ordering::Relaxed) != *wanted {
                cell.store(*wanted, Ordering::Relaxed);
                changed += 1;
            }
        }
        Ok(changed)
    }

    /// Reads `len` cells from `offset`. Fails if the row is out of bounds or cannot be mapped.
    pub fn read_row(&self, offset: u32, len: u32) -> Result<Vec<u32>, BpfError> {
        let words = self.map_row(offset, len as usize)?;
        let cells = words.iter().flat_map(Words::cells);
        Ok(cells.map(|cell| cell.load(Ordering::Relaxed)).collect())
    }
}
