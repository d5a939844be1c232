//! Computes a checksum of a directory tree, by which the receiver of a moved volume verifies its copy.
//!
//! The checksums of entries are added, so their order does not matter. Neither does where a file system puts
//! holes. Two nodes compare the result as text, so it must be the same in every release.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context;
use crc32c::{crc32c, crc32c_append};
use rustix::{
    fs::{Mode, OFlags, SeekFrom, lgetxattr, llistxattr, open, seek},
    io::Errno,
};

/// Extended attributes that belong to the host or to its file system, not to the data. A move neither copies nor compares
/// them.
pub(super) const HOST_ATTRIBUTES: [&str; 5] = [
    // Each host labels files by its own policy, and signs them with its own key.
    "security.selinux",
    "security.evm",
    // XFS lists each access control list a second time, in its own format. `system.posix_acl_*` has the same entries.
    "trusted.SGI_ACL_FILE",
    "trusted.SGI_ACL_DEFAULT",
    // Other file systems refuse this property.
    "btrfs.compression",
];

/// The unit in which files are read. It also fits any extended attribute, and any list of their names: xattr(7).
const BLOCK: usize = 64 << 10;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// Returns the digest of `folder`.
///
/// It covers names, contents, owners, modes, extended attributes, and the modification times of files. It leaves
/// out sockets, as tar does.
pub(super) async fn compute(folder: &Path) -> anyhow::Result<String> {
    let folder = folder.to_owned();
    let caller_alive = Arc::new(());
    let mut hasher = TreeHasher {
        buffer: vec![0; BLOCK],
        caller_alive: Arc::downgrade(&caller_alive),
    };
    netd_support::sync::spawn_blocking(move || hasher.hash_tree(&folder)).await?
}

struct TreeHasher {
    buffer: Vec<u8>,
    /// Ends the thread when its result is no longer awaited.
    caller_alive: std::sync::Weak<()>,
}

impl TreeHasher {
    fn hash_tree(&mut self, root: &Path) -> anyhow::Result<String> {
        let root = root.canonicalize()?;
        let mut entries = 0u64;
        let mut sum = u64::from(self.hash_entry(&root, b"", &root.metadata()?)?);

        let mut folders: Vec<PathBuf> = vec![root.clone()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).with_context(|| format!("cannot list {}", folder.display()))? {
                let entry = entry?;
                let path = entry.path();
                let metadata = entry.metadata()?;
                if metadata.file_type().is_socket() {
                    continue;
                }

                let name = &path.as_os_str().as_bytes()[root.as_os_str().len()..];
                let entry_sum = self
                    .hash_entry(&path, name, &metadata)
                    .with_context(|| format!("cannot read {}", path.display()))?;
                sum = sum.wrapping_add(entry_sum.into());
                entries += 1;
                if metadata.is_dir() {
                    folders.push(path);
                }
            }
        }
        Ok(format!("{entries} entries with the checksum {sum:x}"))
    }

    fn hash_entry(&mut self, path: &Path, name: &[u8], metadata: &Metadata) -> io::Result<u32> {
        let mut numbers = vec![
            metadata.mode().into(),
            metadata.uid().into(),
            metadata.gid().into(),
            metadata.rdev(),
            self.hash_attributes(path)?,
        ];
        if metadata.is_file() {
            numbers.extend([
                metadata.len(),
                metadata.mtime().cast_unsigned(),
                self.hash_content(path, metadata.len())?,
            ]);
        } else if metadata.is_symlink() {
            numbers.push(crc32c(fs::read_link(path)?.as_os_str().as_bytes()).into());
        }

        Ok(numbers
            .iter()
            .fold(crc32c(name), |sum, number| crc32c_append(sum, &number.to_be_bytes())))
    }

    fn hash_attributes(&mut self, path: &Path) -> io::Result<u64> {
        let length = match llistxattr(path, &mut self.buffer[..]) {
            Err(Errno::NOTSUP) => 0,
            length => length?,
        };
        let names = self.buffer[..length].to_vec();

        let mut sum = 0;
        for name in names
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty() && !HOST_ATTRIBUTES.iter().any(|excluded| excluded.as_bytes() == *name))
        {
            let length = lgetxattr(path, name, &mut self.buffer[..])?;
            sum += u64::from(crc32c_append(crc32c(name), &self.buffer[..length]));
        }
        Ok(sum)
    }

    /// Hashes each block that is not all zeros, with its position. A hole and written zeros thus count the same.
    fn hash_content(&mut self, path: &Path, length: u64) -> io::Result<u64> {
        let file = File::from(open(
            path,
            OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?);

        let mut offset = 0;
        let mut sum = 0;
        while offset < length {
            self.caller_alive.upgrade().ok_or(io::ErrorKind::Interrupted)?;
            let block = &mut self.buffer[..(length - offset).min(BLOCK as u64) as usize];
            file.read_exact_at(block, offset)?;
            offset += BLOCK as u64;
            if *block != ZEROS[..block.len()] {
                sum = crc32c_append(crc32c_append(sum, &offset.to_be_bytes()), block);
                continue;
            }

            // The zeros may begin a hole. Skip to the block with the next data; NXIO means that there is none.
            match seek(&file, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => break,
                data => offset = data? / BLOCK as u64 * BLOCK as u64,
            }
        }
        Ok(sum.into())
    }
}
