//! What users ask for, and which obstacles each request therefore may remove.

use model::{Name, STACK_LABEL, ServiceSpec, spec::PolicyMode};
use proptest::{
    option,
    prelude::*,
    sample::{select, subsequence},
};
use serde_json::{Value, json};

use crate::oracle::{Arrival, Attempt, Obstacle, PASSWORDS, PORTS, ROUTES};

type Text = &'static str;

/// Each request concerns one service.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    /// An update through netctl or netd's API, which also replaces the tasks.
    Update(Edit),
    /// `docker stack deploy`.
    Deploy(StackService),
    /// `docker service scale`, which sends back the specification that it has read.
    Scale(u32),
    /// `netctl stack deploy --prune`, after the service has got this name in the file.
    Rename(Name, StackService),
    /// The API's `take_routes`. With `true`, the holder then gives the route up.
    TakeRoute(Text, Option<Text>, bool),
    Rollback,
    /// The leader finds that the service's update has failed.
    Fail,
    /// The leader finds that it has succeeded.
    Complete,
}

#[derive(Debug, Clone)]
pub(crate) enum Edit {
    AllowFrom(Option<Text>),
    AllowFromLabel(Text),
    /// A port, and whether it is bound to 127.0.0.1.
    Publish(u16, bool),
    Unpublish(u16),
    /// A route and its password.
    Route(Text, Option<Text>),
    Unroute(Text),
    Mode(PolicyMode),
}

/// A service in a stack file.
#[derive(Debug, Clone)]
pub(crate) struct StackService {
    ports: Vec<u16>,
    address: Option<Text>,
    list: Option<Text>,
    routes: Vec<Text>,
    password: Option<Text>,
    mode: Option<Text>,
    rules: Option<Text>,
}

impl StackService {
    /// Returns the body that Docker's client sends.
    pub(crate) fn to_body(&self, name: &Name, image_tag: u64) -> Value {
        let routes = Vec::from_iter(self.routes.iter().map(|route| format!("{route}=80"))).join(",");
        let labels = [
            (STACK_LABEL, Some("shop")),
            ("netd.publish.address", self.address),
            ("netd.allow-from", self.list),
            ("netd.https", Some(routes.as_str()).filter(|routes| !routes.is_empty())),
            ("netd.https.password", self.password.filter(|_| !routes.is_empty())),
            ("netd.policy.in", self.mode),
            ("netd.allow.from", self.rules),
        ];
        let ports = self
            .ports
            .iter()
            .map(|port| json!({"PublishedPort": port, "TargetPort": port}));
        json!({
            "Name": name,
            "Labels": Value::from_iter(labels.into_iter().filter_map(|(key, value)| Some((key, value?)))),
            "TaskTemplate": {"ContainerSpec": {"Image": format!("app:{image_tag}")}},
            "EndpointSpec": {"Ports": Value::from_iter(ports)},
        })
    }

    /// Whether the file sets this kind of guard anew, compared with the labels of `stored`.
    fn restates(&self, obstacle: Obstacle, stored: &ServiceSpec) -> bool {
        let is_new = |key, value: Option<Text>| value.is_some() && stored.labels.get(key).map(String::as_str) != value;
        match obstacle {
            Obstacle::Address | Obstacle::Inherited => false,
            Obstacle::List => is_new("netd.allow-from", self.list),
            Obstacle::Password => self.password.is_some(),
            Obstacle::Policy => is_new("netd.policy.in", self.mode) || is_new("netd.allow.from", self.rules),
        }
    }
}

impl Request {
    /// Whether the request asks for a port or a route where `attempt` has found none.
    pub(crate) fn opens(&self, attempt: &Attempt) -> bool {
        match (self, attempt) {
            (Request::Update(Edit::Publish(own, _)), Attempt::Port(port, _)) => own == port,
            (Request::Update(Edit::Route(own, _)) | Request::TakeRoute(own, ..), Attempt::Request(url, ..)) => {
                url.starts_with(own)
            }
            (Request::Deploy(_) | Request::Rename(..), _) => true,
            _ => false,
        }
    }

    /// Whether the request for `service` itself removes an obstacle that the service `holder` had.
    pub(crate) fn removes(
        &self,
        service: &Name,
        obstacle: Obstacle,
        holder: &ServiceSpec,
        before: &Arrival,
        after: &Arrival,
    ) -> bool {
        let is_own = before.service == *service;
        let passes_on = after.service != before.service || after.route != before.route;
        let [old_path, new_path] = [before, after].map(|arrival| arrival.route.as_ref().map(|route| route.path.len()));
        let adds_path = new_path > old_path;
        let is_password = obstacle == Obstacle::Password;

        // A list in the request says who gets in, also at a port or a route that passes to its service.
        let names_list = match self {
            Request::Update(Edit::AllowFrom(Some(_)) | Edit::AllowFromLabel(_)) => after.service == *service,
            Request::Deploy(file) => file.list.is_some() && !is_own,
            Request::Rename(_, file) => file.list.is_some(),
            _ => false,
        };

        match self {
            // The route above answers for its own guards, and a path may replace them. A failure asks for neither.
            _ if obstacle == Obstacle::Inherited => !matches!(self, Request::Fail),
            _ if names_list && obstacle == Obstacle::List => true,
            Request::Update(Edit::AllowFrom(_) | Edit::AllowFromLabel(_)) => is_own && obstacle == Obstacle::List,
            Request::Update(Edit::Publish(..)) => is_own && obstacle == Obstacle::Address,
            Request::Update(Edit::Mode(_)) => is_own && obstacle == Obstacle::Policy,
            Request::Update(Edit::Unroute(_)) => is_own && passes_on,
            Request::Update(Edit::Route(_, password)) | Request::TakeRoute(_, password, _) => {
                adds_path || (is_password && (is_own || password.is_some()))
            }
            Request::Deploy(file) => {
                let is_in_file = before.is_labelled(obstacle, holder) || file.restates(obstacle, holder);
                adds_path || (is_own && (passes_on || is_in_file))
            }
            Request::Rename(new_name, file) => {
                let takes_over = after.service == *new_name
                    && (before.route.is_none()
                        || model::https::routes_of(holder)
                            .keys()
                            .any(|key| file.routes.contains(&&*key.to_string())));
                let is_in_file = before.is_labelled(obstacle, holder) || (is_password && file.password.is_some());
                adds_path || (is_own && (!takes_over || is_in_file))
            }
            _ => false,
        }
    }
}

pub(crate) fn any_name() -> impl Strategy<Value = Name> {
    select(&["blue", "blue", "green", "green", "red"][..]).prop_map(|name| name.parse().unwrap())
}

fn any_list() -> impl Strategy<Value = Text> {
    select(&["192.0.2.0/24", "192.0.2.0/25", "192.0.2.128/25,198.51.100.0/24"][..])
}

fn any_stack_service() -> impl Strategy<Value = StackService> {
    let parts = (
        subsequence(&PORTS[..], 0..=1),
        option::weighted(0.3, select(&["127.0.0.1", ""][..])),
        option::of(any_list()),
        subsequence(&ROUTES[..], 0..=2),
        select(&PASSWORDS[..]),
        option::of(select(&["off", "enforce"][..])),
        option::of(select(&["app", "backup", "app, backup"][..])),
    );
    parts.prop_map(|(ports, address, list, routes, password, mode, rules)| StackService {
        ports,
        address,
        list,
        routes,
        password,
        mode,
        rules,
    })
}

fn any_edit() -> impl Strategy<Value = Edit> {
    prop_oneof![
        option::of(any_list()).prop_map(Edit::AllowFrom),
        any_list().prop_map(Edit::AllowFromLabel),
        (select(&PORTS[..]), any::<bool>()).prop_map(|(port, is_bound)| Edit::Publish(port, is_bound)),
        select(&PORTS[..]).prop_map(Edit::Unpublish),
        (select(&ROUTES[..]), select(&PASSWORDS[..])).prop_map(|(route, password)| Edit::Route(route, password)),
        select(&ROUTES[..]).prop_map(Edit::Unroute),
        select(&[PolicyMode::Off, PolicyMode::Enforce][..]).prop_map(Edit::Mode),
    ]
}

pub(crate) fn any_request() -> impl Strategy<Value = Request> {
    let take = (select(&ROUTES[..]), select(&PASSWORDS[..]), any::<bool>());
    prop_oneof![
        6 => any_edit().prop_map(Request::Update),
        5 => any_stack_service().prop_map(Request::Deploy),
        2 => (1..3_u32).prop_map(Request::Scale),
        1 => (any_name(), any_stack_service()).prop_map(|(name, file)| Request::Rename(name, file)),
        2 => take.prop_map(|(route, password, completes)| Request::TakeRoute(route, password, completes)),
        1 => Just(Request::Rollback),
        4 => Just(Request::Fail),
        2 => Just(Request::Complete),
    ]
}
