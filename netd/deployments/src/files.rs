//! Compares the files to which services write.

use model::{ServiceSpec, data_sharing};

pub(crate) fn written_sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.run().mounts.iter().filter(|mount| !mount.read_only);
    let sources = mounts.map(|mount| mount.source.as_str());
    sources.filter(|source| !source.is_empty() && !model::task_data::is_system_path(source))
}

/// Whether two specifications write to the same volumes and directories.
pub fn has_same_files(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    data_sharing::written_sources(first.run()) == data_sharing::written_sources(second.run())
}
