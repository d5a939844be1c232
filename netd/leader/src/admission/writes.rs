//! Checks a change of a service against the log and the nodes, and returns the command that makes it.
//!
//! The API's handlers and the controller of stacks both write through this module.

use std::sync::Arc;

use cluster::state::{Command, check_gateway_removal};
use model::{
    ApiError, Intent, Name, ServiceSpec,
    api::PolicyModes,
    fields::{ObjectPatch, Patch},
    intent::Service,
    spec::PolicyMode,
};
use netd_lifecycle::{ClusterMember, Daemon};

use super::{LeaderState, admit, base_of_creation, released_guards};
use crate::{
    deployments::{self, Retraction, ServiceWrite},
    task_check::{self, CheckQuery},
    volumes::{early_entrances, find_new_volumes, stay_all},
};

/// One change of a service. Call one of its methods to get the command, commit that, and then call [`Self::finish`].
///
/// The methods may themselves write to the log: the hosts' used ports, where the service's data is, and the record of
/// its deployment.
pub struct ServiceChange<'a> {
    daemon: &'a Arc<Daemon>,
    member: Arc<ClusterMember>,
    name: &'a Name,
    warnings: Vec<String>,
    retraction: Retraction,
}

impl<'a> ServiceChange<'a> {
    pub fn new(daemon: &'a Arc<Daemon>, name: &'a Name) -> Result<Self, ApiError> {
        Ok(ServiceChange {
            daemon,
            member: daemon.cluster()?,
            name,
            warnings: Vec::new(),
            retraction: Retraction::default(),
        })
    }

    /// Creates the service. If it is `stored` already, the request is a repeat or a conflict.
    pub async fn create(
        &mut self,
        mut spec: ServiceSpec,
        stored: Option<&ServiceSpec>,
        query: CheckQuery,
    ) -> Result<Command, ApiError> {
        let name = self.name;
        let manager = &*self.member.manager()?;
        stay_all::complete_policy(&mut spec, None);
        let base = base_of_creation(&spec, stored);
        self.warnings = admit(LeaderState::of_log(manager), name, &mut spec, &base, query).await?;
        task_check::before_create(&self.member, name, &mut spec, stored, query).await?;
        spec.behaviour = cluster::behaviour::to_store(&spec, stored);

        manager
            .check_new_ports_free(name, &spec, &ServiceSpec::default())
            .await?;
        find_new_volumes(self.daemon, name, &spec, stored).await?;
        if !query.deploys_whole_file() {
            cluster::volumes::note_waiting_successors(&LeaderState::of_log(manager).intent(), name, &mut spec);
        }

        if stored.is_none() {
            self.record(query.deployment, ServiceWrite::Store(&spec)).await?;
        }
        let name = name.clone();
        Ok(Command::CreateService { name, spec })
    }

    /// Replaces the specification of `stored`, on condition that it does not change meanwhile.
    pub async fn replace(
        &mut self,
        mut spec: ServiceSpec,
        stored: &Service,
        query: CheckQuery,
    ) -> Result<Command, ApiError> {
        let name = self.name;
        let manager = &*self.member.manager()?;
        stay_all::complete_policy(&mut spec, Some(&stored.spec));
        self.warnings = admit(LeaderState::of_log(manager), name, &mut spec, &stored.spec, query).await?;
        early_entrances::check_change(&self.member, name, &spec)?;
        task_check::before_update(&self.member, name, &mut spec, &stored.spec, query).await?;
        spec.behaviour = cluster::behaviour::to_store(&spec, Some(&stored.spec));
        spec.mark(&stored.spec, stored.changed);

        manager.check_new_ports_free(name, &spec, &stored.spec).await?;
        stay_all::prepare_service(self.daemon, name, stored, &spec).await?;
        find_new_volumes(self.daemon, name, &spec, Some(&stored.spec)).await?;
        if query.may_be_of_deployment() {
            released_guards::record(manager, name, Some(&spec)).await?;
        }

        self.record(query.deployment, ServiceWrite::Store(&spec)).await?;
        Ok(Command::ReplaceService {
            name: name.clone(),
            spec,
            seen: stored.changed,
        })
    }

    /// Sets the number of replicas. `deployment` is the number under which a rollback finds the change.
    pub async fn scale(&mut self, replicas: u32, deployment: Option<u64>) -> Result<Command, ApiError> {
        let name = self.name;
        let intent = self.member.intent();
        // Additional replicas may have volumes of their own.
        if let Some(stored) = intent.services.get(name)
            && cluster::volumes::is_tracked(&intent, name, &stored.spec)
        {
            let mut spec = stored.spec.clone();
            spec.replicas = replicas;
            find_new_volumes(self.daemon, name, &spec, Some(&stored.spec)).await?;
        }

        self.record(deployment, ServiceWrite::Scale(replicas)).await?;
        let name = name.clone();
        Ok(Command::Scale { name, replicas })
    }

    /// Removes the service. With `with_stack`, it may be the gateway of others in its stack.
    pub async fn remove(&mut self, with_stack: bool, deployment: Option<u64>) -> Result<Command, ApiError> {
        let name = self.name;
        let intent = self.member.intent();
        self.warnings = netd_deployments::guards::admission::admit_removal(&intent, name);
        check_gateway_removal(&intent, name, with_stack)?;
        released_guards::record(&*self.member.manager()?, name, None).await?;

        self.record(deployment, ServiceWrite::Remove).await?;
        let name = name.clone();
        Ok(Command::RemoveService { name })
    }

    /// Takes the change out of its deployment's record, if the log has refused it with `error`. Returns the warnings.
    pub async fn finish(self, error: Option<&ApiError>) -> Vec<String> {
        if let (Some(error), Ok(manager)) = (error, self.member.manager()) {
            self.retraction.apply_if_refused(&manager, error).await;
        }
        self.warnings
    }

    async fn record(&mut self, deployment: Option<u64>, write: ServiceWrite<'_>) -> Result<(), ApiError> {
        self.retraction = deployments::record(&*self.member.manager()?, deployment, self.name, write).await?;
        Ok(())
    }
}

/// Returns the command that gives the network `name` these modes.
pub fn command_for_modes(intent: &Intent, name: &Name, modes: &PolicyModes) -> Command {
    // `Off` is stored as the absence of a mode.
    let before = intent.fields.network(name);
    let mut after = before.clone();
    after.policy_in = modes
        .policy_in
        .or(before.policy_in)
        .filter(|mode| *mode != PolicyMode::Off);
    after.policy_out = modes
        .policy_out
        .or(before.policy_out)
        .filter(|mode| *mode != PolicyMode::Off);
    Command::SetFields {
        patch: ObjectPatch::Network(name.clone(), Patch::between(&before, &after)),
        command: None,
    }
}
