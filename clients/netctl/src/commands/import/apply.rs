//! Carries out the steps of an import plan, and stops at the first that fails.
//!
//! A *copy* is netd's counterpart of a service of the swarm. While Swarm still holds a published port, the
//! copy has a *trial port* in its place, with a number that netd chooses, on 127.0.0.1.

use model::{
    ApiError, Code, Name, PortRange, PortSpec,
    api::{ChangeAnswer, FileKind, NodeChange, Publish, PublishAnswer, ServiceView, SlotHomes},
};
use netd_swarm::{file, network, service};
use serde_json::Value;

use super::{plan::ORIGIN, source::json_str, step::Step, swarm::Manager};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    docker_credentials, interrupt,
    output::stderr,
    progress::Progress,
    wait::{self, Poller, RolloutTarget},
};

/// Publishes a port although one of Docker's programs listens on it.
const TAKE_PORT_PATH: &str = "/v1/publish?take_from=dockerd,docker-proxy";

pub(super) struct Importer<'a> {
    pub(super) cx: &'a Context,
    pub(super) manager: Manager,
    pub(super) with_registry_auth: bool,
    /// Whether to go on if nothing listens behind a published port within the timeout.
    pub(super) allow_silent_ports: bool,
    pub(super) wait: WaitArgs,
}

impl Importer<'_> {
    pub(super) async fn apply(&self, steps: &[Step]) -> CommandResult {
        interrupt::catch();
        for (number, step) in (1..).zip(steps) {
            stderr(&format!("[{number}/{}] {step}\n", steps.len()));
            let outcome = interrupt::cancel_on_ctrl_c(self.run_step(step)).await;
            outcome.map_err(|error| with_recovery_hint(error, &steps[..number]))?;
        }
        Ok(())
    }

    async fn run_step(&self, step: &Step) -> CommandResult {
        let client = &self.cx.client;
        match step {
            Step::LabelNode { id, labels, .. } => {
                let change = NodeChange {
                    labels: labels.clone(),
                    ..NodeChange::default()
                };
                client.post::<ChangeAnswer>(&format!("/v1/nodes/{id}"), &change).await?;
            }
            Step::CreateNetwork(body) => drop(network::create(client, body).await?),
            Step::CreateConfig(body) => drop(file::create(client, FileKind::Config, body).await?),
            Step::CreateService(body) => drop(service::create(client, body, &self.service_options(body)?).await?),
            Step::UpdateService(body) => drop(service::apply(client, body, &self.service_options(body)?).await?),
            Step::SetHomes(name, slots) => {
                let homes = SlotHomes { slots: slots.clone() };
                client
                    .post::<ChangeAnswer>(&format!("/v1/services/{name}/homes"), &homes)
                    .await?;
            }
            Step::AwaitService(name) => self.await_service(name).await?,
            Step::OpenTrialPorts(name, ports) => self.change_ports("/v1/publish", name, ports).await?,
            Step::TakePort(name, port) => self.take_port(name, *port).await?,
            Step::TakeRange(name, range) => self.take_range(name, *range).await?,
            Step::CloseTrialPort(name, port) => self.close_port(name, *port).await?,
            Step::Drain(time) => tokio::time::sleep(*time).await,
            Step::StopOriginal { original, pinned } => self.manager.stop(original, *pinned, self.wait.timeout).await?,
        }
        Ok(())
    }

    fn service_options(&self, body: &Value) -> Result<service::Options, ApiError> {
        let mut options = service::Options {
            resolve_image: true,
            ..service::Options::default()
        };
        if self.with_registry_auth {
            let image = json_str(&body["TaskTemplate"]["ContainerSpec"]["Image"]);
            options.registry_auth = docker_credentials::registry_auth(image)?;
        }
        Ok(options)
    }

    /// Waits until a copy could take over: its tasks are stable and listen, and all nodes know its ports.
    async fn await_service(&self, name: &Name) -> CommandResult {
        let cx = self.cx;
        let mut progress = Progress::new(cx.out);
        wait::rolled_out(cx, &self.wait, name, RolloutTarget::Update, &mut progress).await?;
        wait::service_steady(cx, &self.wait, name, wait::Required::All, &mut progress).await?;
        let view = self.await_listeners(name, &mut progress).await?;
        if view.wanted == 0 {
            let message = format!("{name} has tasks in the swarm, but none here");
            return Err(ApiError::new(
                Code::NotConverged,
                message,
                format!("netctl service inspect {name}"),
            ));
        }

        wait::until_applied(cx, &self.wait, view.service.changed, &mut progress).await?;
        for port in view.service.ports.values() {
            progress.note(&format!("{name} has port {}", port.spec));
        }
        Ok(())
    }

    /// Waits until the tasks listen on all published ports.
    ///
    /// A copy counts as ready without listeners, but a port without one would refuse Swarm's clients.
    async fn await_listeners(&self, name: &Name, progress: &mut Progress) -> Result<ServiceView, ApiError> {
        let mut poller = Poller::new(self.wait.timeout);
        loop {
            let view: ServiceView = self.cx.client.get(&format!("/v1/services/{name}")).await?;
            let Some(missing_listener) = view.silence().map(|silence| format!("{name}: {silence}")) else {
                return Ok(view);
            };
            progress.set_status(&missing_listener);
            if !poller.wait().await {
                if self.allow_silent_ports {
                    return Ok(view);
                }
                return Err(ApiError::new(Code::Degraded, missing_listener, "--allow-silent-ports"));
            }
        }
    }

    async fn take_port(&self, name: &Name, port: PortSpec) -> CommandResult {
        self.close_trial_ports_at(PortRange::of(&port)).await?;
        self.change_ports(TAKE_PORT_PATH, name, &[port]).await
    }

    async fn take_range(&self, name: &Name, range: PortRange) -> CommandResult {
        self.close_trial_ports_at(range).await?;
        self.change_ports(
            &format!("{TAKE_PORT_PATH}&last={}", range.last),
            name,
            &[range.port(range.first)],
        )
        .await
    }

    /// Closes the trial ports of all copies within `range`.
    ///
    /// netd may have chosen such a number while Swarm had no listener on it.
    async fn close_trial_ports_at(&self, range: PortRange) -> CommandResult {
        if !range.numbers().any(|number| PortSpec::AUTO.contains(&number)) {
            return Ok(());
        }

        let services: Vec<ServiceView> = self.cx.client.get("/v1/services").await?;
        let copies = services
            .iter()
            .filter(|view| view.service.spec.labels.contains_key(ORIGIN));
        for copy in copies {
            for port in copy.service.ports.values() {
                if port.auto && PortRange::of(&port.spec).meets(&range) {
                    self.close_port(&copy.name, port.asked()).await?;
                }
            }
        }
        Ok(())
    }

    async fn close_port(&self, name: &Name, port: PortSpec) -> CommandResult {
        match self.change_ports("/v1/unpublish", name, &[port]).await {
            Err(error) if error.code == Code::NotFound => Ok(()),
            outcome => outcome,
        }
    }

    /// Submits all changes before it waits for the nodes, so that a timeout leaves none of them out.
    async fn change_ports(&self, path: &str, name: &Name, ports: &[PortSpec]) -> CommandResult {
        let mut revision = 0;
        for &port in ports {
            let service = Some(name.clone());
            let answer: PublishAnswer = self.cx.client.post(path, &Publish { service, port }).await?;
            revision = revision.max(answer.revision);
        }
        let mut progress = Progress::new(self.cx.out);
        wait::until_applied(self.cx, &self.wait, revision, &mut progress)
            .await
            .map(drop)
    }
}

/// Adds how to continue, and how to go back if one of the `begun` steps has changed the swarm.
fn with_recovery_hint(mut error: ApiError, begun: &[Step]) -> ApiError {
    error.hint.push_str("\nrepeat the command to continue");
    if begun.iter().any(|step| matches!(step, Step::StopOriginal { .. })) {
        error.hint.push_str(
            "\nto return a stopped service to the swarm, remove it here and run there: docker service rollback NAME",
        );
    }
    error
}
