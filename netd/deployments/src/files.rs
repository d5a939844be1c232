//! Compares the files to which services write.

use std::collections::BTreeSet;

use model::{ServiceSpec, data_sharing, spec::Mount, storage::writes_data};

/// The mounts through which a service changes data. Paths of the operating system do not count.
pub fn written_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    data_sharing::written_mounts(spec.run()).filter(|mount| writes_data(mount))
}

/// The volumes and binds to which a service writes, without their subpaths: another service may mount the whole.
pub(crate) fn written_sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    written_mounts(spec).map(|mount| mount.source.as_str())
}

/// The [`written_sources`], each with its subpath.
pub(crate) fn written_directories(spec: &ServiceSpec) -> BTreeSet<String> {
    written_mounts(spec).map(data_sharing::source_of).collect()
}

/// Whether two specifications write to the same volumes and directories.
pub fn has_same_files(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    written_directories(first) == written_directories(second)
}
