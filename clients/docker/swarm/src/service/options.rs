//! Converts the options of bind mounts and network attachments, and the attachment to the network `bridge`.
//!
//! A stored service may lack these fields, and setting them replaces a service's tasks. They are therefore
//! converted apart from the rest, so that `request` can decide when to store them.

use std::collections::BTreeMap;

use model::{
    Name,
    spec::{BindOptions, DriverOptions, ServiceSpec, Submounts},
};

use super::wire::{self, Attachment, Spec, non_default};
use crate::network::{BRIDGE_ID, HOST_ID};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    /// By the mount's target.
    binds: BTreeMap<String, BindOptions>,
    networks: BTreeMap<Name, DriverOptions>,
    /// `Some` if the service is attached to Docker's default bridge.
    bridge: Option<DriverOptions>,
}

impl Options {
    /// Extracts the options that differ from their defaults.
    pub(super) fn of(swarm: &Spec) -> Options {
        let mut options = Options::default();
        for mount in &swarm.task_template.container_spec.mounts {
            if let Some(bind) = bind_options(mount) {
                options.binds.insert(mount.target.clone(), bind);
            }
        }

        for attachment in &swarm.task_template.networks {
            let driver_options = DriverOptions(attachment.driver_opts.clone());
            match attachment.target.as_str() {
                HOST_ID => {}
                BRIDGE_ID => options.bridge = Some(driver_options),
                name => {
                    if let Ok(name) = name.parse()
                        && !driver_options.0.is_empty()
                    {
                        options.networks.insert(name, driver_options);
                    }
                }
            }
        }
        options
    }

    /// Whether `fields` hold exactly these options.
    pub(super) fn are_in(&self, spec: &ServiceSpec) -> bool {
        self.binds == spec.bind_options && self.networks == spec.network_options && self.bridge == spec.default_bridge
    }

    pub(super) fn store(self, spec: &mut ServiceSpec) {
        spec.bind_options = self.binds;
        spec.network_options = self.networks;
        spec.default_bridge = self.bridge;
    }
}

/// Returns `None` if the mount is no bind, or has only default options.
fn bind_options(mount: &wire::Mount) -> Option<BindOptions> {
    if mount.kind != "bind" {
        return None;
    }

    let bind = mount.bind_options.as_ref()?;
    let submounts = if bind.read_only_force_recursive {
        Some(Submounts::ReadOnly)
    } else if bind.read_only_non_recursive && mount.read_only {
        Some(Submounts::Writable)
    } else {
        None
    };
    non_default(BindOptions {
        create_source: bind.create_mountpoint,
        submounts,
    })
}

/// Adds the stored options to a converted specification.
pub(super) fn add_to_swarm(spec: &ServiceSpec, swarm: &mut Spec) {
    let task = &mut swarm.task_template;
    for mount in &mut task.container_spec.mounts {
        if let Some(options) = spec.bind_options.get(&mount.target) {
            let bind = mount.bind_options.get_or_insert_default();
            bind.create_mountpoint = options.create_source;
            bind.read_only_non_recursive = options.submounts == Some(Submounts::Writable);
            bind.read_only_force_recursive = options.submounts == Some(Submounts::ReadOnly);
        }
    }

    for attachment in &mut task.networks {
        let name = attachment.target.parse::<Name>().ok();
        if let Some(options) = name.and_then(|name| spec.network_options.get(&name)) {
            attachment.driver_opts.clone_from(&options.0);
        }
    }

    if let Some(options) = spec.default_bridge.clone() {
        task.networks.push(Attachment {
            target: BRIDGE_ID.into(),
            driver_opts: options.0,
            ..Attachment::default()
        });
    }
}
