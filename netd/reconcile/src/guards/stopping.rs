//! The tasks of a removed service keep their modes and their rights until they have stopped, also over a restart of netd.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc};

use cluster::{rows::Facts, view};
use model::{Intent, Name, intent::Service};
use netd_config::Config;

pub(super) struct StoppingServices {
    /// It lasts as long as the guards: until a reboot.
    file: PathBuf,
    services: BTreeMap<Name, Service>,
    is_saved: bool,
}

impl StoppingServices {
    pub(super) fn open(config: &Config) -> StoppingServices {
        let file = config.node.run_dir.join("stopping-services.json");
        let saved = fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        StoppingServices {
            file,
            services: saved.unwrap_or_default(),
            is_saved: true,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    pub(super) fn add_removed(&mut self, before: &Intent, now: &Intent) {
        for (name, was, is) in before.services.diff(&now.services) {
            if let (Some(was), None) = (was, is)
                && !self.services.contains_key(name)
            {
                let mut stopping = Service::clone(was);
                stopping.vips.clear();
                self.services.insert(name.clone(), stopping);
                self.is_saved = false;
            }
        }
    }

    /// Forgets the services that have stopped or exist again, and returns `now` with the others.
    pub(super) fn complete(&mut self, now: &Arc<Intent>, facts: &Facts) -> Arc<Intent> {
        let has_tasks = |name: &Name| {
            view::endpoints(now, facts).any(|e| e.row.service.as_ref() == Some(name) && view::forwards(facts, e.node))
        };
        let count = self.services.len();
        self.services
            .retain(|name, _| !now.services.contains_key(name) && has_tasks(name));
        self.is_saved &= self.services.len() == count;
        let mut intent = now.clone();
        for (name, service) in &self.services {
            Arc::make_mut(&mut intent)
                .services
                .insert(name.clone(), service.clone());
        }
        intent
    }

    /// The error is a warning for the operator. The next call tries again.
    pub(super) fn save(&mut self) -> Result<(), String> {
        if !self.is_saved {
            let write = || netd_config::write_atomic(&self.file, &serde_json::to_vec(&self.services)?, 0o600);
            write().map_err(|e| {
                format!("cannot write {}, so a restart of netd would lift policy from the tasks of removed services: {e}; try: df -h", self.file.display())
            })?;
            self.is_saved = true;
        }
        Ok(())
    }
}
