//! Remembers removed services until their tasks have stopped, also over a restart of netd.
//!
//! A removed service leaves the intent at once, while its tasks still run. Without its definition they would lose
//! their policy modes and their rights. So policy is computed from an intent with these services added back. They
//! would also lose their `--egress`, and leave under their node's address.
//!
//! The list is saved in a file. If that is unreadable after a restart, the definitions are lost. The *guards*
//! of the affected tasks, their entries in the kernel's policy program, are then left as they are.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cluster::view;
use model::{
    EndpointId, Intent, Map, Name,
    intent::Service,
    problem::{Cause, Problem},
};
use netd_agent::endpoints::Endpoint;
use netd_config::Config;
use netd_gossip::facts::{self, Facts};
use netd_support::problems::record_result;

pub(crate) struct StoppingServices {
    /// In the run directory, so that it lasts as long as the policy program in the kernel: until a reboot.
    file: PathBuf,
    services: BTreeMap<Name, Service>,
    /// The intent of the last update.
    intent: Arc<Intent>,
    /// Whether the file matches `services`.
    is_saved: bool,
    /// Why the file could not be read, until the tasks that it may have listed have stopped.
    read_error: Option<io::Error>,
}

fn read_services(file: &Path) -> io::Result<BTreeMap<Name, Service>> {
    match fs::read(file) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        json => Ok(serde_json::from_slice(&json?)?),
    }
}

impl StoppingServices {
    pub(crate) fn open(config: &Config) -> StoppingServices {
        let file = config.node.run_dir.join("stopping-services.json");
        let saved = read_services(&file);
        let hint = "netd replaces the file once no task of a removed service runs on this node";
        record_result(Cause::Disk, &format!("read {}", file.display()), hint, &saved);

        let (services, read_error) = match saved {
            Ok(services) => (services, None),
            Err(e) => (BTreeMap::new(), Some(e)),
        };
        StoppingServices {
            file,
            services,
            intent: Arc::default(),
            is_saved: read_error.is_none(),
            read_error,
        }
    }

    /// Whether the unreadable file may have had the modes of `service`. The guards of its tasks must then stay as they
    /// are. `intent` is the result of [`Self::extend_intent`].
    pub(crate) fn may_have_lost(&self, intent: &Intent, service: Option<&Name>) -> bool {
        self.read_error.is_some() && service.is_some_and(|name| !intent.services.contains_key(name))
    }

    /// Follows the intent. A node without guards, as `has_guards` says, remembers only gateways and the services with
    /// `--egress`.
    pub(crate) fn update(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Facts,
        own: &Map<EndpointId, Endpoint>,
        has_guards: bool,
    ) {
        self.add_removed(intent, has_guards);
        self.intent = intent.clone();
        self.forget_stopped(intent, facts, own);

        // The next save replaces an unreadable file once it can concern no endpoint of this node.
        if self.read_error.is_some() {
            let extended = self.extend_intent(intent);
            let mut services = own.values().map(|endpoint| endpoint.service.as_ref());
            if !services.any(|service| self.may_have_lost(&extended, service)) {
                self.read_error = None;
            }
        }
    }

    /// The endpoints among `own` whose service is removed and had `--egress`, or may have had it.
    pub(crate) fn endpoints_with_egress(
        &self,
        intent: &Intent,
        own: &Map<EndpointId, Endpoint>,
    ) -> BTreeSet<EndpointId> {
        if self.services.is_empty() && self.read_error.is_none() {
            return BTreeSet::new();
        }
        let had_egress = |name: &Name| match self.services.get(name) {
            Some(service) => service.spec.egress.is_some(),
            None => self.may_have_lost(intent, Some(name)),
        };
        own.iter()
            .filter(|(_, endpoint)| endpoint.service.as_ref().is_some_and(had_egress))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Those of `orphans` that are on a network of their removed service's egress gateway.
    pub(crate) fn select_beside_gateway(
        &self,
        intent: &Arc<Intent>,
        own: &Map<EndpointId, Endpoint>,
        orphans: &BTreeSet<EndpointId>,
    ) -> Vec<EndpointId> {
        let extended = self.extend_intent(intent);
        let is_beside_gateway = |endpoint: &Endpoint| {
            let service = endpoint.service.as_ref().and_then(|name| self.services.get(name));
            service.is_some_and(|service| view::egress::leads_to_gateway(&extended, service, &endpoint.network))
        };
        orphans
            .iter()
            .filter(|id| own.get(*id).is_some_and(is_beside_gateway))
            .cloned()
            .collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Remembers the services that the last intent had and `now` lacks.
    fn add_removed(&mut self, now: &Intent, has_guards: bool) {
        for (name, old, new) in self.intent.services.diff(&now.services) {
            if let (Some(old), None) = (old, new)
                && (has_guards || old.spec.egress.is_some() || old.spec.gateway)
                && !self.services.contains_key(name)
            {
                let mut stopping = Service::clone(old);
                stopping.vips.clear();
                self.services.insert(name.clone(), stopping);
                self.is_saved = false;
            }
        }
    }

    /// Forgets the services whose tasks have all stopped, and those that exist again.
    fn forget_stopped(&mut self, now: &Intent, facts: &Facts, own: &Map<EndpointId, Endpoint>) {
        let has_tasks = |name: &Name| {
            // The facts may lack this node's own endpoints, for example just after a restart.
            own.values().any(|endpoint| endpoint.service.as_ref() == Some(name))
                || view::endpoints(now, facts).any(|endpoint| {
                    endpoint.row.service.as_ref() == Some(name) && facts::is_forwarding(facts, endpoint.node)
                })
        };

        // A gateway's networks decide where its stopping clients have their default route.
        let mut needed = BTreeSet::new();
        for (name, service) in self.services.iter().filter(|(name, _)| has_tasks(name)) {
            needed.insert(name.clone());
            needed.extend(model::egress::gateway_of(&service.spec).cloned());
        }

        let count = self.services.len();
        self.services
            .retain(|name, _| !now.services.contains_key(name) && needed.contains(name));
        if self.services.len() != count {
            self.is_saved = false;
        }
    }

    /// Returns `now` with the stopping services added back.
    pub(crate) fn extend_intent(&self, now: &Arc<Intent>) -> Arc<Intent> {
        let mut intent = now.clone();
        for (name, service) in &self.services {
            Arc::make_mut(&mut intent)
                .services
                .insert(name.clone(), service.clone());
        }
        intent
    }

    /// Writes the file if the list has changed. After a failure, the next call tries again.
    pub(crate) fn save(&mut self) -> Result<(), Problem> {
        // The unreadable file stays, so that another restart of netd keeps the guards too.
        if let Some(e) = &self.read_error {
            let message = format!(
                "the stopping tasks of removed services keep their modes of policy, but have lost their rules, \
                 because {} cannot be read: {e}",
                self.file.display()
            );
            return Err(Problem::new(message, "this ends when those tasks have stopped").caused_by(Cause::Disk));
        }

        if !self.is_saved {
            let write = || netd_config::write_atomic(&self.file, &serde_json::to_vec(&self.services)?, 0o600);
            write().map_err(|e| {
                let message = format!(
                    "cannot write {}, so a restart of netd would lift policy from the tasks of removed services: \
                     {e}",
                    self.file.display()
                );
                Problem::new(message, "df -h").caused_by(Cause::Disk)
            })?;
            self.is_saved = true;
        }
        Ok(())
    }
}
