//! The lookup table: Maglev rows, written through memory that the programs read.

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
    /// The row that was compared last.
    repaired: u32,
}

impl Lut {
    pub(super) fn new(fd: OwnedFd, cells: u32) -> Lut {
        Lut {
            fd,
            cells,
            known: KnownRows::default(),
            repaired: 0,
        }
    }

    /// The rows that [`Lut::set`] has written.
    pub fn known(&self) -> &KnownRows {
        &self.known
    }

    /// Like [`Lut::write_row`], and remembers the row.
    pub fn set(&mut self, off: u32, row: &RowContent) -> Result<usize, BpfError> {
        let changed = self.write_row(off, &row.cells())?;
        self.known.insert(off, row.clone());
        Ok(changed)
    }

    /// Undoes other programs' changes to the next known rows. Returns how many cells changed.
    pub fn repair(&mut self) -> Result<usize, BpfError> {
        let (mut compared, mut changed) = (0, 0);
        for (off, row) in self.known.clone().after(self.repaired) {
            changed += self.write_row(*off, &row.cells())?;
            self.repaired = *off;
            compared += row.length();
            if compared >= REPAIR_CELLS {
                break;
            }
        }
        Ok(changed)
    }

    /// Fills an empty table, as far as both reach. Through bpf(2), each cell would take a third of a microsecond.
    pub(super) fn copy_to(&self, to: &mut Lut) -> Result<(), BpfError> {
        let end = self.cells.min(to.cells);
        for off in (0..end).step_by(COPY_CELLS as usize) {
            to.write_row(off, &self.read_row(off, COPY_CELLS.min(end - off))?)?;
        }
        Ok(())
    }

    /// Cells of the whole table.
    pub fn cells(&self) -> u32 {
        self.cells
    }

    /// Maps a row into memory. Returns `None` for an empty row.
    fn row(&self, off: u32, len: usize) -> Result<Option<Words>, BpfError> {
        let end = u64::from(off) + len as u64;
        if end > u64::from(self.cells) {
            return Err(BpfError::Row {
                off,
                end,
                cells: self.cells,
            });
        }
        if len == 0 {
            return Ok(None);
        }
        Words::map(&self.fd, off as usize, len)
            .map(Some)
            .map_err(|source| BpfError::Map {
                map: "lut",
                what: "map the cells",
                source,
            })
    }

    /// Writes a row starting at cell `off` and returns how many cells changed. Fails if the row is out of bounds.
    ///
    /// Only single cells are atomic. That suffices, because the programs check the state of the backend that a stale
    /// cell points at.
    pub fn write_row(&mut self, off: u32, row: &[u32]) -> Result<usize, BpfError> {
        let Some(words) = self.row(off, row.len())? else {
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

    /// Fails if the row is out of bounds or cannot be mapped.
    pub fn read_row(&self, off: u32, len: u32) -> Result<Vec<u32>, BpfError> {
        let words = self.row(off, len as usize)?;
        let cells = words.iter().flat_map(Words::cells);
        Ok(cells.map(|c| c.load(Ordering::Relaxed)).collect())
    }
}
