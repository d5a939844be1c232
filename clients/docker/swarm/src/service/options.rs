//! Options of binds and networks, and the network `bridge`.

use std::collections::BTreeMap;

use model::{
    Name,
    spec::{BindOptions, DriverOptions, ServiceFields, Submounts},
};

use super::wire::{self, Attachment, Spec, given};
use crate::network::{BRIDGE_ID, HOST_ID};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    binds: BTreeMap<String, BindOptions>,
    networks: BTreeMap<Name, DriverOptions>,
    bridge: Option<DriverOptions>,
}

impl Options {
    pub(super) fn of(swarm: &Spec) -> Options {
        let mounts = swarm.task_template.container_spec.mounts.iter();
        let mut all = Options {
            binds: mounts.filter_map(|m| Some((m.target.clone(), of_bind(m)?))).collect(),
            ..Options::default()
        };
        for attachment in &swarm.task_template.networks {
            let options = DriverOptions(attachment.driver_opts.clone());
            match attachment.target.as_str() {
                HOST_ID => {}
                BRIDGE_ID => all.bridge = Some(options),
                name => all.networks.extend(name.parse::<Name>().ok().zip(given(options))),
            }
        }
        all
    }

    pub(super) fn are_in(&self, fields: &ServiceFields) -> bool {
        self.binds == fields.bind_options
            && self.networks == fields.network_options
            && self.bridge == fields.default_bridge
    }

    pub(super) fn store(self, fields: &mut ServiceFields) {
        fields.bind_options = self.binds;
        fields.network_options = self.networks;
        fields.default_bridge = self.bridge;
    }
}

fn of_bind(mount: &wire::Mount) -> Option<BindOptions> {
    let bind = mount.bind_options.as_ref().filter(|_| mount.kind == "bind")?;
    let forced = bind.read_only_force_recursive.then_some(Submounts::ReadOnly);
    let writable = (bind.read_only_non_recursive && mount.read_only).then_some(Submounts::Writable);
    given(BindOptions {
        create_source: bind.create_mountpoint,
        submounts: forced.or(writable),
    })
}

/// Adds the stored options to a converted specification.
pub(super) fn show(fields: &ServiceFields, swarm: &mut Spec) {
    let task = &mut swarm.task_template;
    for mount in &mut task.container_spec.mounts {
        if let Some(options) = fields.bind_options.get(&mount.target) {
            let bind = mount.bind_options.get_or_insert_default();
            bind.create_mountpoint = options.create_source;
            bind.read_only_non_recursive = options.submounts == Some(Submounts::Writable);
            bind.read_only_force_recursive = options.submounts == Some(Submounts::ReadOnly);
        }
    }
    for attachment in &mut task.networks {
        let name = attachment.target.parse::<Name>().ok();
        if let Some(options) = name.and_then(|name| fields.network_options.get(&name)) {
            attachment.driver_opts.clone_from(&options.0);
        }
    }
    task.networks
        .extend(fields.default_bridge.clone().map(|options| Attachment {
            target: BRIDGE_ID.into(),
            driver_opts: options.0,
            ..Attachment::default()
        }));
}
