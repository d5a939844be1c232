//! Makes the requests of a deployment on a copy of the leader's state.
//!
//! Each request passes the same admission and the same state machine as a real one, and sees the effects of the earlier
//! ones. The nodes are asked about new subnets, egress addresses and the proxy's ports, but not about images, binds,
//! volumes and published ports.

use std::sync::Arc;

use cluster::{
    files::Files,
    state::{Command, State, check_gateway_removal},
};
use model::{ApiError, Code, Intent, Name, NetworkSpec, ServiceSpec};
use netd_deployments::{
    guards::released::{INHERITED_GUARDS, mention_inheritance},
    has_same_files,
};
use netd_https::proxy;
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use netd_util::{clock::unix_ms, shell::Word};

use super::{
    leader_state::{LeaderState, StateCopy},
    released_guards,
};
use crate::{
    network_check,
    task_check::{self, CheckQuery},
    volumes::stay_all,
};

/// A copy of the state, with the requests so far.
pub(crate) struct DryRun<'a> {
    member: &'a ClusterMember,
    manager: Arc<Manager>,
    copy: StateCopy,
}

impl<'a> DryRun<'a> {
    pub(crate) async fn begin(member: &'a ClusterMember) -> Result<Self, ApiError> {
        let manager = member.manager()?;
        let store = manager.store.clone();
        let copy = netd_support::sync::spawn_blocking(move || store.with(State::clone)).await;
        Ok(DryRun {
            member,
            manager,
            copy: StateCopy::new(copy.map_err(|e| ApiError::internal("a preview", e))?),
        })
    }

    pub(crate) fn intent(&self) -> Arc<Intent> {
        self.copy.state.intent()
    }

    pub(crate) fn files(&self) -> &Files {
        self.copy.state.files()
    }

    pub(crate) async fn create_network(&mut self, name: &Name, spec: &NetworkSpec) -> Result<(), ApiError> {
        for command in network_check::preview_creation(self.member, &self.intent(), name, spec.clone()).await? {
            self.apply(command).await?;
        }
        Ok(())
    }

    /// Creates or updates a service, as its handlers do. Returns the warnings.
    pub(crate) async fn store_service(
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
        let warnings = super::admit(self.leader_state(), name, &mut spec, &base, query).await?;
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
            Err(refusal) => Err(mention_inheritance(
                with_hint_for_stack_file(&intent, refusal),
                inheritance.as_deref(),
            )),
        }
    }

    /// Runs the rollout of a service that writes to other files than it did `before`. A slot moves to the node of its
    /// new volume only when the rollout reaches it.
    pub(crate) async fn roll_out_new_mounts(&mut self, before: &Intent, name: &Name) -> Result<(), ApiError> {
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
    pub(crate) async fn remove_service(&mut self, name: &Name) -> Result<(), ApiError> {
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

    pub(crate) async fn apply(&mut self, command: Command) -> Result<(), ApiError> {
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
