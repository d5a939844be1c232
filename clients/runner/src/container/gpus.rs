//! Discovers the host's GPUs, and translates requests for them into names that every Docker release accepts.
//!
//! There are two sources: NVIDIA's driver, and the files of the Container Device Interface (CDI), which name
//! devices as in `nvidia.com/gpu=0`.

use std::{collections::BTreeSet, fs};

use model::{
    api::{EngineDescription, GenericResource},
    spec::GpuRequest,
};

use super::host_devices::list_directory;

/// Has a folder for each GPU, named after its PCI address. `/dev/nvidia0` may appear only at the first use.
const NVIDIA_DRIVER: &str = "/proc/driver/nvidia/gpus";
const NVIDIA_CDI: &str = "nvidia.com/gpu=";
const AMD_CDI: &str = "amd.com/gpu=";
/// The CDI device that stands for all GPUs of its vendor.
const ALL: &str = "all";

pub(super) struct HostGpus {
    /// The UUID of each GPU of NVIDIA's driver; `None` until that GPU is initialised.
    driver_uuids: Vec<Option<String>>,
    cdi_devices: BTreeSet<String>,
}

impl HostGpus {
    /// Reads the GPUs of NVIDIA's driver, and adds the given CDI devices.
    pub(super) fn read(cdi_devices: impl Iterator<Item = String>) -> HostGpus {
        let driver_uuids = list_directory(NVIDIA_DRIVER)
            .map(|gpu| fs::read_to_string(gpu.path().join("information")).unwrap_or_default())
            .filter(|text| read_field(text, "GPU Excluded:").as_deref() != Some("Yes"))
            // Until a GPU is initialised, the driver prints question marks in place of its UUID.
            .map(|text| read_field(&text, "GPU UUID:").filter(|uuid| !uuid.contains('?')));
        HostGpus {
            driver_uuids: driver_uuids.collect(),
            cdi_devices: cdi_devices.collect(),
        }
    }

    fn cdi_names(&self, cdi_prefix: &'static str) -> impl Iterator<Item = &str> {
        self.cdi_devices
            .iter()
            .filter_map(move |name| name.strip_prefix(cdi_prefix))
    }

    /// Returns the CDI prefix of the host's GPU vendor. As in Docker, NVIDIA wins on a host with both.
    fn cdi_prefix(&self) -> &'static str {
        let has_nvidia = !self.driver_uuids.is_empty() || self.cdi_names(NVIDIA_CDI).next().is_some();
        if has_nvidia { NVIDIA_CDI } else { AMD_CDI }
    }

    /// One name for each GPU.
    fn names(&self) -> Vec<String> {
        if !self.driver_uuids.is_empty() {
            return (0..self.driver_uuids.len()).map(|index| index.to_string()).collect();
        }

        // A CDI file lists a GPU under several names, so take only the first form that occurs: index, UUID or
        // `all`. The file of WSL has only `all`.
        let forms: [fn(&&str) -> bool; 3] = [
            |name| name.parse::<u32>().is_ok(),
            |name| name.starts_with("GPU-"),
            |name| *name == ALL,
        ];
        let lists = forms.map(|form| Vec::from_iter(self.cdi_names(self.cdi_prefix()).filter(form).map(str::to_owned)));
        lists.into_iter().find(|names| !names.is_empty()).unwrap_or_default()
    }

    /// Adds the GPUs to `engine` as a generic resource, unless daemon.json defines that resource itself.
    pub(super) fn add_to_description(self, engine: &mut EngineDescription) {
        let names = self.names();
        if names.is_empty() {
            return;
        }
        // The UUIDs are reported only if all are known.
        engine.gpu_uuids = self.driver_uuids.into_iter().collect::<Option<_>>().unwrap_or_default();
        engine.gpu_uuids.sort();

        let kind = engine.gpu_kind().to_owned();
        let count = names.len() as u64;
        engine.resources.entry(kind).or_insert(GenericResource { count, names });
    }

    /// Expands an unambiguous prefix of a UUID, and returns any other `id` unchanged.
    ///
    /// NVIDIA's hook does that too, but engine 29.2 prefers CDI, which does not.
    pub(super) fn expand_id<'a>(&'a self, id: &'a str) -> &'a str {
        // A UUID starts as in `GPU-`. An id without a hyphen is an index, and `1` must not become `10`.
        if !id.contains('-') {
            return id;
        }

        let known = self
            .driver_uuids
            .iter()
            .flatten()
            .map(String::as_str)
            .chain(self.cdi_names(NVIDIA_CDI));
        let matching: BTreeSet<&str> = known.filter(|uuid| uuid.starts_with(id)).collect();
        match matching.first() {
            Some(uuid) if matching.len() == 1 => uuid,
            _ => id,
        }
    }

    /// The CDI devices for a request of AMD's GPUs, if all exist. Only from 29.3 on does Docker look for them itself.
    pub(super) fn amd_devices(&self, request: &GpuRequest) -> Option<Vec<String>> {
        let is_for_amd = request.driver == "amd" || (request.driver.is_empty() && self.cdi_prefix() == AMD_CDI);
        let ids = request
            .ids
            .iter()
            .map(String::as_str)
            .chain(wants_all(request).then_some(ALL));
        let devices: Vec<_> = ids.map(|id| format!("{AMD_CDI}{id}")).collect();
        (is_for_amd && devices.iter().all(|name| self.cdi_devices.contains(name))).then_some(devices)
    }
}

/// Returns the value after `key` in a GPU's `information` file.
fn read_field(text: &str, key: &str) -> Option<String> {
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    Some(value.trim().to_owned())
}

/// Whether the request is `--gpus all`.
pub(super) fn wants_all(request: &GpuRequest) -> bool {
    request.count.is_none() && request.ids.is_empty()
}
