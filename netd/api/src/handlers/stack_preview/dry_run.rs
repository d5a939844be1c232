//! Makes the requests of a deployment on a copy of the leader's state.
//!
//! Each request passes the same admission and the same state machine as a real one, and sees the effects of the earlier
//! ones. The nodes are asked about new subnets, egress addresses and the proxy's ports, but not about images, binds,
//! volumes and published ports: the routes in `deployments` do that.

use std::{collections::BTreeMap, fmt::Display, sync::Arc};

use cluster::state::{Command, State, check_file, check_gateway_removal};
use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    api::{FileKind, FileSpec, NewNetwork, Payload, StackChange, StackStep},
};
use netd_deployments::{guards::released::INHERITED_GUARDS, has_same_files};
use netd_https::proxy;
use netd_leader::{
    network_check,
    task_check::{self, CheckQuery},
    volumes::stay_all,
};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use netd_util::{clock::unix_ms, shell::Word};

use crate::handlers::{
    admission,
    leader_state::{LeaderState, StateCopy},
    policy::changes::command_for_modes,
    released_guards,
};

/// Stands for the content of a secret or config that the client has not sent. The log refuses an empty one.
const PLACEHOLDER: &[u8] = b"-";

/// The leader's warnings for each stored service.
pub(super) type Warnings = BTreeMap<Name, Vec<String>>;

/// A copy of the state, with the requests so far.
pub(super) struct DryRun<'a> {
    member: &'a ClusterMember,
    manager: Arc<Manager>,
    copy: StateCopy,
}

impl<'a> DryRun<'a> {
    pub(super) async fn begin(member: &'a ClusterMember) -> Result<Self, ApiError> {
        let manager = member.manager()?;
        let store = manager.store.clone();
        let copy = netd_support::sync::spawn_blocking(move || store.with(State::clone)).await;
        Ok(DryRun {
            member,
            manager,
            copy: StateCopy::new(copy.map_err(|e| ApiError::internal("a preview", e))?),
        })
    }

    pub(super) fn intent(&self) -> Arc<Intent> {
        self.copy.state.intent()
    }

    /// Makes all requests, up to the first refusal.
    pub(super) async fn run(&mut self, change: StackChange) -> Result<Warnings, ApiError> {
        let before = self.intent();
        for name in &change.earlier_jobs {
            let removed = self.remove_service(name).await;
            removed.map_err(|e| name_refused_object("job", name, e))?;
        }
        for network in &change.networks {
            let created = self.create_network(network).await;
            created.map_err(|e| name_refused_object("network", &network.name, e))?;
        }
        for (kind, name, content) in change.files() {
            let created = self.create_file(kind, name, content).await;
            created.map_err(|e| name_refused_object(kind.noun(), name, e))?;
        }

        let mut warnings = Warnings::new();
        for step in change.steps {
            self.run_step(step, &mut warnings).await?;
        }

        let stored_services = warnings.keys();
        for name in stored_services {
            let rolled_out = self.roll_out_new_mounts(&before, name).await;
            rolled_out.map_err(|e| name_refused_object("service", name, e))?;
        }

        for (name, modes) in &change.modes {
            let command = command_for_modes(&self.intent(), name, modes).map_err(|fail| fail.0)?;
            let changed = self.apply(command).await;
            changed.map_err(|e| name_refused_object("network", name, e))?;
        }
        Ok(warnings)
    }

    async fn run_step(&mut self, step: StackStep, warnings: &mut Warnings) -> Result<(), ApiError> {
        // This parameter marks the requests of a deployment.
        let query = CheckQuery::resolving_image(Some(false));
        match step {
            StackStep::Store {
                name,
                spec,
                take_routes,
            } => {
                let stored = self.store_service(&name, *spec, query.taking_routes(take_routes)).await;
                let of_service = stored.map_err(|e| name_refused_object("service", &name, e))?;
                warnings.insert(name, of_service);
                Ok(())
            }
            StackStep::RunJob { name, spec } => {
                let stored = self.store_service(&name, *spec, query).await;
                stored.map_err(|e| name_refused_object("job", &name, e))?;
                self.remove_service(&name).await
            }
            StackStep::Prune(name) => {
                let removed = self.remove_service(&name).await;
                removed.map_err(|e| name_refused_object("service", &name, e))
            }
        }
    }

    async fn create_network(&mut self, NewNetwork { name, spec }: &NewNetwork) -> Result<(), ApiError> {
        for command in network_check::preview_creation(self.member, &self.intent(), name, spec.clone()).await? {
            self.apply(command).await?;
        }
        Ok(())
    }

    async fn create_file(&mut self, kind: FileKind, name: &str, content: Option<&Payload>) -> Result<(), ApiError> {
        // Another deployment of the same file may have created it meanwhile.
        if self.copy.state.files().of(kind).contains_key(name) {
            return Ok(());
        }

        let spec = FileSpec {
            data: content.cloned().unwrap_or_else(|| Payload(PLACEHOLDER.to_vec())),
            ..FileSpec::default()
        };
        check_file(kind, name, &spec)?;
        let name = name.to_owned();
        self.apply(Command::CreateFile { kind, name, spec }).await
    }

    /// Creates or updates a service, as its handlers do. Returns the warnings.
    async fn store_service(
        &mut self,
        name: &Name,
        mut spec: ServiceSpec,
        query: CheckQuery,
    ) -> Result<Vec<String>, ApiError> {
        let intent = self.intent();
        let stored = intent.services.get(name);
        let current = stored.map(|service| &service.spec);

        stay_all::complete_policy(&mut spec, current);
        let base = current.cloned().unwrap_or_default();
        let warnings = admission::admit(self.leader_state(), name, &mut spec, &base, query).await?;
        task_check::check_new_host_access(&intent, name, &spec)?;
        spec.behaviour = cluster::behaviour::to_store(&spec, current);

        let inherited = spec.annotations.get(INHERITED_GUARDS).filter(|_| stored.is_none());
        let inheritance = inherited.map(|guards| format!("{name} inherits {guards}"));
        let command = match stored {
            Some(stored) => {
                spec.mark(&stored.spec, stored.changed);
                self.record_released_guards(name, Some(&spec)).await?;
                Command::ReplaceService {
                    name: name.clone(),
                    spec,
                    seen: stored.changed,
                }
            }
            None => Command::CreateService {
                name: name.clone(),
                spec,
            },
        };

        match self.apply(command).await {
            Ok(()) => Ok(warnings),
            Err(refusal) => Err(admission::mention_inheritance(
                with_hint_for_stack_file(&intent, refusal),
                inheritance.as_deref(),
            )),
        }
    }

    /// Runs the rollout of a service that writes to other files than it did `before`. A slot moves to the node of its
    /// new volume only when the rollout reaches it.
    async fn roll_out_new_mounts(&mut self, before: &Intent, name: &Name) -> Result<(), ApiError> {
        let after = self.intent();
        match before.services.get(name).zip(after.services.get(name)) {
            Some((old, new)) if !has_same_files(&old.spec, &new.spec) => {
                let command = self.copy.state.command_to_update_all_slots(name)?;
                self.apply(command).await
            }
            _ => Ok(()),
        }
    }

    /// Removes a service if it exists.
    async fn remove_service(&mut self, name: &Name) -> Result<(), ApiError> {
        if !self.intent().services.contains_key(name) {
            return Ok(());
        }
        // The real request accepts users in the same stack, but a deployment must not cut them off.
        let with_stack = false;
        check_gateway_removal(&self.intent(), name, with_stack)?;

        self.record_released_guards(name, None).await?;
        self.apply(Command::RemoveService { name: name.clone() }).await
    }

    async fn record_released_guards(&mut self, name: &Name, next: Option<&ServiceSpec>) -> Result<(), ApiError> {
        match released_guards::plan_record(self.leader_state(), name, next)? {
            Some(command) => self.apply(command).await,
            None => Ok(()),
        }
    }

    fn leader_state(&self) -> LeaderState<'_> {
        LeaderState::of_copy(&self.manager, &self.copy)
    }

    async fn apply(&mut self, command: Command) -> Result<(), ApiError> {
        // Placing up to a million tasks must not block an async thread.
        let mut state = std::mem::take(&mut self.copy.state);
        let applied = netd_support::sync::spawn_blocking(move || {
            let result = state.preview_command(&command, unix_ms());
            (state, result)
        });

        let (state, result) = applied.await.map_err(|e| ApiError::internal("a preview", e))?;
        self.copy.state = state;
        result.map(drop).map_err(ApiError::from)
    }
}

/// Replaces a hint of the state machine that suits only a command for a single service.
fn with_hint_for_stack_file(intent: &Intent, mut refusal: ApiError) -> ApiError {
    let Some(about) = &refusal.about else { return refusal };
    let is_port_of_proxy = ["80/tcp", "443/tcp"].contains(&about.name.as_str()) && proxy::find(intent).is_some();
    match about.kind.as_str() {
        "port" if refusal.reason == "port_held" && is_port_of_proxy => {
            "publish another port, or first remove all HTTPS routes".clone_into(&mut refusal.hint);
        }
        "port" if refusal.reason == "port_held" => {
            "publish another port, or add --prune if you have renamed the service".clone_into(&mut refusal.hint);
        }
        kind @ ("secret" | "config") if refusal.code == Code::NotFound => {
            refusal.hint = format!("netctl {kind} create {} FILE", Word(&about.name));
        }
        _ => {}
    }
    refusal
}

/// Puts `KIND NAME: ` in front of the message, since the client cannot know which step was refused.
pub(super) fn name_refused_object(kind: &str, name: impl Display, mut error: ApiError) -> ApiError {
    error.message = format!("{kind} {name}: {}", error.message);
    error
}
