//! nf_tables over netlink, for table `inet netd` of both data paths and for rules in other programs' chains.
//!
//! netd encodes the messages itself: netlink-bindings needs 21,000 generated lines for them and brings its own socket.
//!
//! [`Nft`] reads the table (`read`), encodes its difference from the wanted one (`encode`, `expression`),
//! and commits that (`batch`). The *generation* is the kernel's counter of commits in a namespace.

pub(super) mod batch;
pub(super) mod clause;
pub(super) mod encode;
pub(super) mod expression;
pub(super) mod message;
pub(super) mod probe;
pub(super) mod read;
#[cfg(test)]
pub(super) mod testing;
pub(super) mod uapi;

use mesh::rules::nft::{Change, NftTable, ObservedNftTable, change};

use self::{
    batch::{BatchError, transact},
    message::TABLE,
    read::Unmarked,
};
use super::FirewallError;
use crate::netlink::Socket;

/// The table of one namespace.
pub(super) struct Nft {
    name: &'static str,
    socket: Socket,
    cached: Option<CachedTable>,
    unmarked: Unmarked,
}

/// The table as it was last written, or found to be right.
struct CachedTable {
    table: NftTable,
    /// A generation at which the kernel certainly held `table`. Saves a read while the generation is unchanged.
    generation: Option<u32>,
}

impl Nft {
    /// Opens a socket in the calling thread's namespace.
    pub(super) fn open(unmarked: Unmarked) -> Result<Self, FirewallError> {
        Nft::open_named(TABLE, unmarked)
    }

    /// Like [`Nft::open`], for another table than `inet netd`.
    pub(super) fn open_named(name: &'static str, unmarked: Unmarked) -> Result<Self, FirewallError> {
        Ok(Nft {
            name,
            socket: batch::open()?,
            cached: None,
            unmarked,
        })
    }

    /// Makes the kernel hold `table`, in one transaction. Returns `false` if it already did.
    pub(super) fn apply(&mut self, table: NftTable) -> Result<bool, FirewallError> {
        if table.chains.is_empty() {
            return self.remove();
        }

        let mut compared_at = 0;
        let wrote = transact::<FirewallError>(&mut self.socket, |socket, generation| {
            compared_at = generation;
            let observed = match &self.cached {
                Some(cached) if cached.generation == Some(generation) => Some(cached.table.to_observed()),
                _ => {
                    batch::wait_for_commit(socket, generation);
                    read::table(socket, self.name, self.unmarked)?
                }
            };
            Ok(match change(observed.as_ref(), &table) {
                Change::None => Vec::new(),
                Change::Elements(sets) => encode::elements(self.name, &sets, &table),
                Change::Rebuild => encode::rebuild(self.name, &table),
            })
        })?;

        let generation = if wrote {
            // The table is certain only if this was the sole change since the read.
            let generation = self.generation()?;
            (generation == compared_at.wrapping_add(1)).then_some(generation)
        } else {
            Some(compared_at)
        };
        self.cached = Some(CachedTable { table, generation });
        Ok(wrote)
    }

    /// Writes the change of [`NftTable::replace_elements`] in one transaction, without reading the table. Only the next
    /// [`Nft::apply`] finds what another program has done to the other elements.
    ///
    /// Returns whether that needed a write, or `None` if the caller must apply the whole table.
    pub(super) fn replace_elements(&mut self, before: &NftTable, after: &NftTable) -> Option<bool> {
        let cached = self.cached.as_mut()?;
        let changes = cached.table.replace_elements(before, after)?;
        if changes.is_empty() {
            return Some(false);
        }

        cached.generation = None;
        let result = transact::<FirewallError>(&mut self.socket, |_, _| {
            Ok(encode::elements(self.name, &changes, &cached.table))
        });
        if let Err(error) = &result {
            // Another program may have changed the table. `apply` repairs that, or reports the failure.
            tracing::debug!(table = self.name, %error, "cannot change single elements");
            self.cached = None;
        }
        result.ok()
    }

    /// Reads the table. Returns `None` if it does not exist.
    pub(super) fn observe(&mut self) -> Result<Option<ObservedNftTable>, FirewallError> {
        // On a kernel without nf_tables, this request yields the error that names the missing option.
        self.generation()?;
        read::table(&mut self.socket, self.name, self.unmarked)
    }

    /// Removes the table. Returns `false` if there was none.
    pub(super) fn remove(&mut self) -> Result<bool, FirewallError> {
        self.cached = None;
        transact(&mut self.socket, |socket, _| {
            let table = read::table(socket, self.name, self.unmarked)?;
            Ok(table.map(|_| encode::delete_table(self.name)).into_iter().collect())
        })
    }

    fn generation(&mut self) -> Result<u32, BatchError> {
        batch::generation(&mut self.socket).map_err(BatchError::Generation)
    }
}
