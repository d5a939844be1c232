//! The host's GPUs, and the names under which every engine finds them.

use std::{collections::BTreeSet, fs};

use model::{
    api::{EngineDescription, GenericResource},
    spec::GpuRequest,
};

use super::host_devices::entries;

/// Has a folder for each GPU, named after its PCI address. `/dev/nvidia0` may appear only at the first use.
const NVIDIA_DRIVER: &str = "/proc/driver/nvidia/gpus";
const NVIDIA_CDI: &str = "nvidia.com/gpu=";
const AMD_CDI: &str = "amd.com/gpu=";
/// The CDI device that stands for all GPUs of its vendor.
const ALL: &str = "all";

pub(super) struct HostGpus {
    /// The UUID of each GPU of NVIDIA's driver; `None` until that GPU is initialised.
    of_driver: Vec<Option<String>>,
    cdi_devices: BTreeSet<String>,
}

impl HostGpus {
    pub(super) fn read(cdi_devices: impl Iterator<Item = String>) -> HostGpus {
        let field =
            |text: &str, key: &str| Some(text.lines().find_map(|line| line.strip_prefix(key))?.trim().to_owned());
        let of_driver = entries(NVIDIA_DRIVER)
            .map(|gpu| fs::read_to_string(gpu.path().join("information")).unwrap_or_default())
            .filter(|text| field(text, "GPU Excluded:").as_deref() != Some("Yes"))
            .map(|text| field(&text, "GPU UUID:").filter(|uuid| !uuid.contains('?')));
        HostGpus {
            of_driver: of_driver.collect(),
            cdi_devices: cdi_devices.collect(),
        }
    }

    fn in_cdi(&self, vendor: &'static str) -> impl Iterator<Item = &str> {
        self.cdi_devices
            .iter()
            .filter_map(move |name| name.strip_prefix(vendor))
    }

    /// As in Docker, NVIDIA wins on a host with both.
    fn vendor(&self) -> &'static str {
        match self.of_driver.is_empty() && self.in_cdi(NVIDIA_CDI).next().is_none() {
            true => AMD_CDI,
            false => NVIDIA_CDI,
        }
    }

    /// One name for each GPU.
    fn names(&self) -> Vec<String> {
        if !self.of_driver.is_empty() {
            return (0..self.of_driver.len()).map(|index| index.to_string()).collect();
        }
        // A CDI file lists a GPU under several names. That of WSL has only `all`.
        let forms: [fn(&&str) -> bool; 3] = [
            |name| name.parse::<u32>().is_ok(),
            |name| name.starts_with("GPU-"),
            |name| *name == ALL,
        ];
        let lists = forms.map(|form| Vec::from_iter(self.in_cdi(self.vendor()).filter(form).map(str::to_owned)));
        lists.into_iter().find(|names| !names.is_empty()).unwrap_or_default()
    }

    /// GPUs that daemon.json lists take the place of these.
    pub(super) fn offer(self, engine: &mut EngineDescription) {
        let names = self.names();
        if names.is_empty() {
            return;
        }
        engine.gpu_uuids = self.of_driver.into_iter().collect::<Option<_>>().unwrap_or_default();
        engine.gpu_uuids.sort();
        let (kind, count) = (engine.gpu_kind().to_owned(), names.len() as u64);
        engine.resources.entry(kind).or_insert(GenericResource { count, names });
    }

    /// Completes the start of a UUID. NVIDIA's hook does that too, but engine 29.2 prefers CDI, which does not.
    pub(super) fn whole_id<'a>(&'a self, id: &'a str) -> &'a str {
        let known = self
            .of_driver
            .iter()
            .flatten()
            .map(String::as_str)
            .chain(self.in_cdi(NVIDIA_CDI));
        let matching: BTreeSet<&str> = known.filter(|uuid| id.contains('-') && uuid.starts_with(id)).collect();
        matching.first().copied().filter(|_| matching.len() == 1).unwrap_or(id)
    }

    /// The CDI devices for a request of AMD's GPUs, if all exist. Only from 29.3 on does Docker look for them itself.
    pub(super) fn amd_devices(&self, request: &GpuRequest) -> Option<Vec<String>> {
        let is_for_amd = request.driver == "amd" || (request.driver.is_empty() && self.vendor() == AMD_CDI);
        let ids = request
            .ids
            .iter()
            .map(String::as_str)
            .chain(wants_all(request).then_some(ALL));
        let devices: Vec<_> = ids.map(|id| format!("{AMD_CDI}{id}")).collect();
        (is_for_amd && devices.iter().all(|name| self.cdi_devices.contains(name))).then_some(devices)
    }
}

pub(super) fn wants_all(request: &GpuRequest) -> bool {
    request.count.is_none() && request.ids.is_empty()
}
