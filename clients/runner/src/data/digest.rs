//! A checksum of a folder's tree, which shows that a copy is whole. It does not depend on the order of entries, or on
//! where a file system puts holes.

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

/// Also the longest value of an extended attribute, and the longest list of their names: xattr(7).
const BLOCK: usize = 64 << 10;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// Covers names, contents, owners, modes, extended attributes, and the times of files. It leaves out sockets, as tar does.
pub(super) async fn of(folder: &Path) -> anyhow::Result<String> {
    let (folder, wanted) = (folder.to_owned(), Arc::new(()));
    let mut walk = Walk {
        buffer: vec![0; BLOCK],
        wanted: Arc::downgrade(&wanted),
    };
    tokio::task::spawn_blocking(move || walk.tree(&folder)).await?
}

struct Walk {
    buffer: Vec<u8>,
    /// Ends the thread when its result is no longer awaited.
    wanted: std::sync::Weak<()>,
}

impl Walk {
    fn tree(&mut self, root: &Path) -> anyhow::Result<String> {
        let root = root.canonicalize()?;
        let (mut entries, mut sum) = (0u64, u64::from(self.entry(&root, b"", &root.metadata()?)?));
        let mut folders: Vec<PathBuf> = vec![root.clone()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).with_context(|| format!("cannot list {}", folder.display()))? {
                let entry = entry?;
                let (path, metadata) = (entry.path(), entry.metadata()?);
                if metadata.file_type().is_socket() {
                    continue;
                }
                let name = &path.as_os_str().as_bytes()[root.as_os_str().len()..];
                let own = self
                    .entry(&path, name, &metadata)
                    .with_context(|| format!("cannot read {}", path.display()))?;
                sum = sum.wrapping_add(own.into());
                entries += 1;
                if metadata.is_dir() {
                    folders.push(path);
                }
            }
        }
        Ok(format!("{entries} entries with the checksum {sum:x}"))
    }

    fn entry(&mut self, path: &Path, name: &[u8], metadata: &Metadata) -> io::Result<u32> {
        let mut numbers = vec![
            metadata.mode().into(),
            metadata.uid().into(),
            metadata.gid().into(),
            metadata.rdev(),
            self.attributes(path)?,
        ];
        if metadata.is_file() {
            numbers.extend([
                metadata.len(),
                metadata.mtime().cast_unsigned(),
                self.content(path, metadata.len())?,
            ]);
        } else if metadata.is_symlink() {
            numbers.push(crc32c(fs::read_link(path)?.as_os_str().as_bytes()).into());
        }
        Ok(numbers
            .iter()
            .fold(crc32c(name), |sum, number| crc32c_append(sum, &number.to_be_bytes())))
    }

    fn attributes(&mut self, path: &Path) -> io::Result<u64> {
        let length = match llistxattr(path, &mut self.buffer[..]) {
            Err(Errno::NOTSUP) => 0,
            length => length?,
        };
        let names = self.buffer[..length].to_vec();
        let mut sum = 0;
        for name in names
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty() && !HOST_ATTRIBUTES.iter().any(|own| own.as_bytes() == *name))
        {
            let length = lgetxattr(path, name, &mut self.buffer[..])?;
            sum += u64::from(crc32c_append(crc32c(name), &self.buffer[..length]));
        }
        Ok(sum)
    }

    fn content(&mut self, path: &Path, length: u64) -> io::Result<u64> {
        let file = File::from(open(
            path,
            OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        let (mut at, mut sum) = (0, 0);
        while at < length {
            self.wanted.upgrade().ok_or(io::ErrorKind::Interrupted)?;
            let block = &mut self.buffer[..(length - at).min(BLOCK as u64) as usize];
            file.read_exact_at(block, at)?;
            at += BLOCK as u64;
            if *block != ZEROS[..block.len()] {
                sum = crc32c_append(crc32c_append(sum, &at.to_be_bytes()), block);
                continue;
            }
            match seek(&file, SeekFrom::Data(at)) {
                Err(Errno::NXIO) => break,
                data => at = data? / BLOCK as u64 * BLOCK as u64,
            }
        }
        Ok(sum.into())
    }
}
