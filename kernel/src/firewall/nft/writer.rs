//! Makes one of netd's tables in nf_tables equal to a wanted one.

use mesh::rules::nft::{Change, NftTable, ObservedNftTable, change};

use super::{
    OwnTable,
    batch::{self, BatchError, Part, transact},
    encode,
    read::{self, Unmarked},
};
use crate::{Extent, firewall::FirewallError, netlink::Socket};

/// The writer of one table.
///
/// Keep it for a table that changes often. It remembers the table, which saves reading it, and closing its socket
/// waits for the kernel.
pub struct TableWriter {
    table: OwnTable,
    unmarked: Unmarked,
    /// Opened at the first use, in the namespace of the calling thread.
    socket: Option<Socket>,
    cached: Option<CachedTable>,
}

/// The table as it was last written, or found to be right.
struct CachedTable {
    contents: NftTable,
    /// A generation at which the kernel certainly held `contents`. Saves a read while the generation is unchanged.
    generation: Option<u32>,
}

/// How the kernel's table compares with a wanted one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableState {
    Absent,
    /// Another program has flushed or disabled rules, so the table is no longer one that netd has written.
    Damaged,
    Different,
    Equal,
}

impl TableWriter {
    /// Returns a writer that takes any table of this name for netd's.
    ///
    /// It writes into the network namespace of the thread that first uses it.
    pub fn new(table: OwnTable) -> Self {
        TableWriter {
            table,
            unmarked: Unmarked::Adopt,
            socket: None,
            cached: None,
        }
    }

    /// Opens the main table of the calling thread's namespace. The writer refuses a table that netd has not made.
    pub(in crate::firewall) fn open_exclusive() -> Result<Self, FirewallError> {
        Ok(TableWriter {
            table: OwnTable::Main,
            unmarked: Unmarked::Refuse,
            socket: Some(batch::open()?),
            cached: None,
        })
    }

    /// Like [`Self::apply`], but with [`Extent::Additions`] it writes only a table that is missing or damaged.
    pub fn write(&mut self, wanted: NftTable, extent: Extent) -> Result<bool, FirewallError> {
        if extent == Extent::Additions && (wanted.chains.is_empty() || self.is_intact()?) {
            return Ok(false);
        }
        self.apply(wanted)
    }

    /// Makes the kernel hold `wanted`, in one transaction. A table without chains is removed. Returns `false` if that
    /// needed no write.
    pub fn apply(&mut self, wanted: NftTable) -> Result<bool, FirewallError> {
        if wanted.chains.is_empty() {
            return self.remove();
        }

        let table = self.table;
        let socket = open_once(&mut self.socket)?;
        let mut compared_at = 0;
        let wrote = transact::<FirewallError>(socket, |socket, generation| {
            compared_at = generation;
            let observed = match &self.cached {
                Some(cached) if cached.generation == Some(generation) => Some(cached.contents.to_observed()),
                _ => {
                    batch::wait_for_commit(socket, generation);
                    read::table(socket, table, self.unmarked)?
                }
            };
            let parts = match change(observed.as_ref(), &wanted) {
                Change::None => Vec::new(),
                Change::Elements(sets) => encode::change_elements(table.name(), &sets, &wanted),
                Change::Rebuild => encode::rebuild_table(table.name(), observed.is_some(), &wanted),
            };
            Ok(address_to(table, parts))
        })?;

        let generation = if wrote {
            // The table is certain only if this was the sole change since the read.
            let generation = batch::generation(socket).map_err(BatchError::Generation)?;
            (generation == compared_at.wrapping_add(1)).then_some(generation)
        } else {
            Some(compared_at)
        };
        self.cached = Some(CachedTable {
            contents: wanted,
            generation,
        });
        Ok(wrote)
    }

    /// Writes the change of [`NftTable::replace_elements`] in one transaction, without reading the table. Only the next
    /// [`Self::apply`] finds what another program has done to the other elements.
    ///
    /// Returns whether that needed a write, or `None` if the caller must apply the whole table.
    pub fn replace_elements(&mut self, before: &NftTable, after: &NftTable) -> Option<bool> {
        let socket = self.socket.as_mut()?;
        let cached = self.cached.as_mut()?;
        let changes = cached.contents.replace_elements(before, after)?;
        if changes.is_empty() {
            return Some(false);
        }

        cached.generation = None;
        let table = self.table;
        let result = transact::<FirewallError>(socket, |_, _| {
            Ok(address_to(
                table,
                encode::change_elements(table.name(), &changes, &cached.contents),
            ))
        });
        if let Err(error) = &result {
            // Another program may have changed the table. `apply` repairs that, or reports the failure.
            tracing::debug!(?table, %error, "cannot change single elements");
            self.cached = None;
        }
        result.ok()
    }

    /// Compares the kernel's table with `wanted`, and writes nothing.
    pub fn compare(&mut self, wanted: &NftTable) -> Result<TableState, FirewallError> {
        Ok(match self.observe()? {
            None => TableState::Absent,
            Some(existing) if existing.shape.is_damaged() => TableState::Damaged,
            Some(existing) if change(Some(&existing), wanted) == Change::None => TableState::Equal,
            Some(_) => TableState::Different,
        })
    }

    pub fn exists(&mut self) -> Result<bool, FirewallError> {
        Ok(self.observe()?.is_some())
    }

    /// Whether the table exists, and is not [damaged](TableState::Damaged).
    pub fn is_intact(&mut self) -> Result<bool, FirewallError> {
        Ok(self.observe()?.is_some_and(|existing| !existing.shape.is_damaged()))
    }

    /// Removes the table. Returns `false` if there was none.
    pub fn remove(&mut self) -> Result<bool, FirewallError> {
        self.cached = None;
        let table = self.table;
        transact(open_once(&mut self.socket)?, |socket, _| {
            let existing = read::table(socket, table, self.unmarked)?;
            let deletion = existing.map(|_| encode::delete_table(table.name()));
            Ok(address_to(table, deletion))
        })
    }

    /// Reads the table. Returns `None` if it does not exist.
    fn observe(&mut self) -> Result<Option<ObservedNftTable>, FirewallError> {
        let socket = open_once(&mut self.socket)?;
        // On a kernel without nf_tables, this request yields the error that names the missing option.
        batch::generation(socket).map_err(BatchError::Generation)?;
        read::table(socket, self.table, self.unmarked)
    }
}

fn open_once(socket: &mut Option<Socket>) -> Result<&mut Socket, FirewallError> {
    let opened = match socket.take() {
        Some(opened) => opened,
        None => batch::open()?,
    };
    Ok(socket.insert(opened))
}

/// Gives the messages the family of `table`.
fn address_to(table: OwnTable, parts: impl IntoIterator<Item = Part>) -> Vec<Part> {
    parts.into_iter().map(|part| part.in_family(table.protocol())).collect()
}
