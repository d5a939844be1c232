//! Decides what is behind a mount: whether it holds data, and whether other nodes reach that data.
//!
//! Placement, the record of files, the data guard and deployments all ask [`Storage::of`]. Each manager computes placement
//! from its result, so a change needs a new format.

use std::path::Path;

use crate::spec::{Mount, MountKind};

/// Directories in which the kernel, not a program, owns the files.
const KERNEL_TREES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Paths that services mount to watch or manage their host. Directories below them may well hold data.
#[rustfmt::skip]
const HOST_PATHS: [&str; 13] = [
    "/", "/etc", "/etc/localtime", "/etc/timezone", "/lib/modules", "/run", "/tmp", "/usr/bin/docker", "/var/lib/docker",
    "/var/lib/docker/containers", "/var/lib/docker/volumes", "/var/log", "/var/run",
];

/// Further directory trees that each host has for itself.
#[rustfmt::skip]
const SYSTEM_TREES: [&str; 6] = ["/run", "/var/run", "/lib/modules", "/usr/share/zoneinfo", "/var/log", "/etc/ssl/certs"];

/// Further files that each host has for itself.
#[rustfmt::skip]
const SYSTEM_FILES: [&str; 5] = ["/etc/machine-id", "/etc/hosts", "/etc/resolv.conf", "/etc/passwd", "/etc/group"];

/// File systems that several hosts can mount. Other FUSE types, such as mergerfs and ntfs-3g, are on local disks.
#[rustfmt::skip]
const SHARED_FILE_SYSTEMS: [&str; 21] = [
    "nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "beegfs", "gpfs", "gfs2", "ocfs2", "afs",
    "fuse.glusterfs", "fuse.ceph-fuse", "fuse.sshfs", "fuse.rclone", "fuse.s3fs", "fuse.gcsfuse", "fuse.juicefs",
    "fuse.seaweedfs", "fuse.mfs", "fuse.moosefs",
];

/// Where the files of a mount are, as far as its specification says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    /// No other task finds lasting files there: a tmpfs, a volume without a name, or a path by which a service watches
    /// its host.
    None,
    Socket,
    /// A path such as `/var/log/app`. It ties no replica to a node, but two programs can destroy each other's files there.
    System,
    /// Data on the node's disk, unless the node reports that it is shared.
    Node,
    /// Data that other nodes reach too.
    Shared,
}

impl Storage {
    pub fn of(mount: &Mount) -> Storage {
        let file_system = mount.driver_options.get("type").map_or("", String::as_str);
        match mount.kind {
            _ if mount.source.is_empty() => Storage::None,
            MountKind::Tmpfs => Storage::None,
            MountKind::Volume if is_shared_file_system(file_system) => Storage::Shared,
            MountKind::Volume => Storage::Node,
            MountKind::Bind => Storage::of_bind(&mount.source),
        }
    }

    pub fn of_bind(source: &str) -> Storage {
        let path = Path::new(source);
        let is_below = |trees: &[&str]| trees.iter().any(|tree| path.starts_with(tree));
        let is_one_of = |paths: &[&str]| paths.iter().any(|listed| path == Path::new(listed));
        if is_below(&KERNEL_TREES) || is_one_of(&HOST_PATHS) {
            return Storage::None;
        }

        // udisks mounts removable disks below `/run/media`.
        let is_of_system = (is_below(&SYSTEM_TREES) && !path.starts_with("/run/media")) || is_one_of(&SYSTEM_FILES);
        match (is_of_system, source.ends_with(".sock")) {
            (true, true) => Storage::None,
            (true, false) => Storage::System,
            (false, true) => Storage::Socket,
            (false, false) => Storage::Node,
        }
    }

    /// Whether a replica must not lose these files.
    pub fn is_data(self) -> bool {
        matches!(self, Storage::Node | Storage::Shared)
    }
}

/// Whether several hosts can mount a file system of this type, as proc_pid_mountinfo(5) and a volume's option `type` name it.
pub fn is_shared_file_system(file_system: &str) -> bool {
    SHARED_FILE_SYSTEMS.contains(&file_system)
}

/// Whether a task keeps data through `mount`.
pub fn writes_data(mount: &Mount) -> bool {
    !mount.read_only && Storage::of(mount).is_data()
}

/// Whether a task keeps data through `mount`, and that is a bind.
pub fn is_data_bind(mount: &Mount) -> bool {
    mount.kind == MountKind::Bind && writes_data(mount)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bind_is_data_unless_each_host_has_its_own() {
        for (expected, paths) in [
            (Storage::None, "/var/run/docker.sock /etc/localtime / /tmp/ /dev/dri"),
            (Storage::Socket, "/srv/app.sock"),
            (Storage::System, "/var/log/app /run/app /etc/passwd"),
            (
                Storage::Node,
                "/srv/db /etc/letsencrypt /tmp/rows /run/media/disk /running",
            ),
        ] {
            for path in paths.split(' ') {
                assert_eq!(Storage::of_bind(path), expected, "{path}");
            }
        }
    }

    #[test]
    fn only_its_file_system_makes_a_volume_shared() {
        for (mount, expected) in [
            (json!({}), Storage::None),
            (json!({"source": "data"}), Storage::Node),
            (json!({"source": "data", "driver": "lvm"}), Storage::Node),
            (
                json!({"source": "data", "driver_options": {"type": "nfs"}}),
                Storage::Shared,
            ),
        ] {
            let mut json = mount.clone();
            json["target"] = "/data".into();
            assert_eq!(Storage::of(&serde_json::from_value(json).unwrap()), expected, "{mount}");
        }
    }
}
