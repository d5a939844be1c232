//! The storage interface of the Raft log, which keeps file I/O out of this package.

use std::io;

/// The log's view of one directory: real files in netd, simulated ones that crash at any byte in tests. Names are plain
/// file names.
pub trait Disk {
    /// Lists the names of all files.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Reads a whole file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Creates a file of `len` bytes, atomically and durably: `head`, then zeros. The zeros are really written, since
    /// each unallocated block would later cost a journal write. Leaves nothing behind on
    /// [`io::ErrorKind::StorageFull`].
    fn create(&mut self, name: &str, head: &[u8], len: u64) -> io::Result<()>;

    /// Writes within an existing file. Durable only after [`Disk::sync`].
    fn write(&mut self, name: &str, at: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes a file's writes durable. After an error its content is unknown.
    fn sync(&mut self, name: &str) -> io::Result<()>;

    /// Deletes a file.
    fn remove(&mut self, name: &str) -> io::Result<()>;
}
