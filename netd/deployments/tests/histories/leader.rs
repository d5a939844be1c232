//! Carries requests through the clients' translation, the leader's admission and the real state machine.

use std::sync::Arc;

use cluster::state::{Command, Envelope, InitCluster, NewNode, RolloutEnd, State};
use model::{
    ApiError, ClusterSettings, Intent, Name, ServiceSpec,
    fields::{ClusterFields, ObjectPatch, Patch},
    https::{self, RouteKey},
    intent::{Role, Service},
    spec::HttpsRouteSpec,
};
use netd_deployments::guards::{
    admission::{self, SideEffects},
    labels,
};
use netd_https::check::{TakenRoutes, validate_service};
use netd_manager::guarded_rollback::keep_guards;
use netd_swarm::service as swarm;

use crate::requests::{Edit, Request};

pub(crate) struct Leader {
    state: State,
    /// Without it, the leader has a planted fault: automatic rollbacks lift guards.
    keeps_guards: bool,
}

impl Leader {
    pub(crate) fn new(keeps_guards: bool) -> Leader {
        let init = InitCluster {
            cluster: "0123456789abcdef0123456789abcdef".into(),
            node: NewNode {
                hostname: "n1".into(),
                role: Role::Manager,
                key: vec![1; 32],
                rpc: Some("198.18.0.1:2377".into()),
            },
            settings: ClusterSettings {
                default_addr_pool6: Some("fd12:3456:789a::/48".parse().unwrap()),
                ..ClusterSettings::default()
            },
            default_network: Default::default(),
            avoid: Vec::new(),
            secrets: Default::default(),
        };
        let mut fields = ClusterFields::default();
        fields.format = Some(model::format::CURRENT);
        fields.acme_email = Some("me@a.test".into());
        let patch = ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields));

        let mut leader = Leader {
            state: State::default(),
            keeps_guards,
        };
        leader.apply(Command::InitCluster(init)).unwrap();
        leader.apply(Command::SetFields { patch, command: None }).unwrap();
        leader
    }

    pub(crate) fn intent(&self) -> Arc<Intent> {
        self.state.intent()
    }

    /// Carries out a request, and returns its warnings. Only a deployment creates a missing service.
    pub(crate) fn serve(&mut self, name: &Name, request: &Request) -> Result<Vec<String>, ApiError> {
        let intent = self.intent();
        let Some(stored) = intent.services.get(name) else {
            let Request::Deploy(file) = request else {
                return Ok(Vec::new());
            };
            let (_, spec, _) = swarm::translate(&file.to_body(name, 0))?;
            return self.store(name, spec, TakenRoutes::Refuse);
        };

        let spec = match request {
            Request::Update(edit) => {
                let mut spec = edited(&stored.spec, edit);
                spec.run_mut().image = Some(format!("app:{}", intent.revision));
                spec
            }
            Request::Deploy(file) => swarm::translate_update(&file.to_body(name, intent.revision), stored)?,
            Request::Scale(replicas) => {
                let mut body = swarm::spec(name, &stored.spec, &());
                body["Mode"]["Replicated"]["Replicas"] = (*replicas).into();
                swarm::translate_update(&body, stored).unwrap()
            }
            Request::Rename(new_name, _) if intent.services.contains_key(new_name) => return Ok(Vec::new()),
            Request::Rename(new_name, file) => {
                let (_, mut spec, _) = swarm::translate(&file.to_body(new_name, 0))?;
                https::follow_labels(&mut spec, &ServiceSpec::default())?;
                admission::admit_deployment(&intent, &[(new_name, &spec)], [name])?;
                netd_deployments::guards::renames::check_pruned(name, &stored.spec, &[&spec])?;
                self.apply(Command::RemoveService { name: name.clone() })?;
                return self.store(new_name, spec, TakenRoutes::Refuse);
            }
            Request::TakeRoute(route, password, completes) => {
                return self.take_route(name, route, *password, *completes);
            }
            Request::Rollback => {
                let previous = stored.previous.as_deref().unwrap_or(&stored.spec);
                validate_service(&intent, name, previous, TakenRoutes::Refuse)?;
                self.apply(Command::Rollback { name: name.clone() })?;
                // The warnings cover the routes that the restored labels add with the next change, so that follows here.
                if https::has_dormant_labels(previous, previous) {
                    let mut completed = previous.clone();
                    if self.store(name, completed.clone(), TakenRoutes::Refuse).is_err() {
                        https::narrow_labels_to_routes(&mut completed);
                        self.store(name, completed, TakenRoutes::Refuse)?;
                    }
                }
                return Ok(admission::admit_rollback(&intent, name, previous));
            }
            Request::Fail => return self.end_rollout(name, stored, RolloutEnd::RolledBack),
            Request::Complete => return self.end_rollout(name, stored, RolloutEnd::Completed),
        };
        self.store(name, spec, TakenRoutes::Refuse)
    }

    fn take_route(
        &mut self,
        name: &Name,
        route: &'static str,
        password: Option<&'static str>,
        completes: bool,
    ) -> Result<Vec<String>, ApiError> {
        let intent = self.intent();
        let stored = &intent.services[name].spec;
        let has_route = |spec| https::routes_of(spec).contains_key(&RouteKey::from_stored(route));
        let warnings = self.store(name, edited(stored, &Edit::Route(route, password)), TakenRoutes::Share)?;

        if completes && !has_route(stored) {
            for (holder, service) in intent.services.iter().filter(|(_, service)| has_route(&service.spec)) {
                self.store(
                    holder,
                    edited(&service.spec, &Edit::Unroute(route)),
                    TakenRoutes::Refuse,
                )?;
            }
        }
        Ok(warnings)
    }

    /// Runs the pure steps of the API's admission, in their order, and stores the result.
    fn store(&mut self, name: &Name, mut spec: ServiceSpec, taken: TakenRoutes) -> Result<Vec<String>, ApiError> {
        let intent = self.intent();
        let stored = intent.services.get(name);
        let base = stored.map(|stored| stored.spec.clone()).unwrap_or_default();

        labels::apply_narrowing_labels(&mut spec, &base)?;
        policy::admission::admit_service(&intent, name, &mut spec)?;
        https::follow_labels(&mut spec, &base)?;
        https::moves::note_taken_routes(&intent, name, &mut spec);
        validate_service(&intent, name, &spec, taken)?;
        let warnings = admission::admit_service(&intent, name, &spec, SideEffects::Refuse)?;

        let name = name.clone();
        self.apply(match stored {
            Some(stored) => Command::ReplaceService {
                name,
                spec,
                seen: stored.changed,
            },
            None => Command::CreateService { name, spec },
        })?;
        Ok(warnings)
    }

    fn end_rollout(&mut self, name: &Name, stored: &Service, end: RolloutEnd) -> Result<Vec<String>, ApiError> {
        let command = Command::EndRollout {
            service: name.clone(),
            generation: stored.generation,
            end,
            message: String::new(),
        };
        self.apply(if self.keeps_guards {
            keep_guards(&self.intent(), command)
        } else {
            command
        })?;
        Ok(Vec::new())
    }

    fn apply(&mut self, command: Command) -> Result<(), ApiError> {
        let index = self.state.applied() + 1;
        let envelope = Envelope {
            request: index.into(),
            time_ms: 0,
            command,
        };
        self.state
            .apply(index, &Envelope::decode(&envelope.encode().unwrap()).unwrap())?;
        Ok(())
    }
}

fn edited(stored: &ServiceSpec, edit: &Edit) -> ServiceSpec {
    let mut spec = stored.clone();
    match *edit {
        Edit::AllowFrom(list) => spec.allow_from = labels::parse_allow_list(list.unwrap_or("all")).unwrap(),
        Edit::AllowFromLabel(list) => _ = spec.labels.insert(labels::ALLOW_FROM.into(), list.into()),
        Edit::Publish(port, is_bound) => {
            let address = if is_bound { "127.0.0.1:" } else { "" };
            spec.publish.retain(|other| other.published != port);
            spec.publish.push(format!("{address}{port}").parse().unwrap());
        }
        Edit::Unpublish(port) => spec.publish.retain(|other| other.published != port),
        Edit::Route(key, password) => {
            let mut route = HttpsRouteSpec::default();
            route.port = Some(80);
            route.password = password.map(str::to_owned);
            https::set_route(&mut spec, &RouteKey::from_stored(key), route);
        }
        Edit::Unroute(key) => https::remove_route(&mut spec, &RouteKey::from_stored(key)),
        Edit::Mode(mode) => spec.policy_in = Some(mode),
    }
    spec
}
