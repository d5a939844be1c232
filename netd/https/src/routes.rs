//! Collects the cluster's HTTPS routes and their names.
//!
//! A *route* leads from a public host name, or from a path below it, to a port of a service or to a redirect. All routes
//! of one name share a [`Site`], which has the certificate. [`Routes`] is a snapshot, which the leader reads from the
//! cluster's desired state ([`Intent`]) and secrets.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use model::{
    ApiError, Code, Intent, Name,
    https::{RouteKey, table::RouteTable},
    problem::{Explain, Problem},
    spec::HttpsRouteSpec,
};

use crate::{
    Authority, Secrets, Site,
    acme::AccountKey,
    moves,
    password::{self, User},
    placeholder,
};

/// Whether any service has a route, so that the cluster needs the proxy.
pub fn has_routes(intent: &Intent) -> bool {
    let mut services = intent.services.values();
    services.any(|service| model::https::has_routes(&service.spec))
}

#[derive(Clone)]
pub struct Route {
    pub service: Name,
    /// It has the password that the route inherits too.
    pub spec: HttpsRouteSpec,
    /// The users who may pass, if the route has a password.
    pub(crate) users: Vec<User>,
    /// Why the proxy answers 503 in place of serving the route. [`crate::check`] refuses such a route, but the
    /// removal of a secret can race with it.
    pub(crate) fault: Option<Problem>,
    /// Another service that has the same route. That is so while the route moves.
    pub(crate) rival: Option<Name>,
    /// The allow list of its service, or the one that it inherits.
    pub(crate) allow_from: BTreeSet<IpNet>,
    /// Whether any route of its service has a password, so that the tasks believe the user's name in a request.
    pub(crate) names_users: bool,
}

impl Route {
    fn read(secrets: &dyn Secrets, key: &RouteKey, service: &Name, spec: HttpsRouteSpec) -> Route {
        let is_valid = check_punycode(&key.name).and_then(|()| model::https::options::check_route(key, &spec));
        let users = is_valid.and_then(|()| match &spec.password {
            Some(secret) => password::read_users(secrets, secret),
            None => Ok(Vec::new()),
        });
        let fault = users.as_ref().err().map(Explain::explain);

        Route {
            service: service.clone(),
            spec,
            users: users.unwrap_or_default(),
            fault,
            rival: None,
            allow_from: BTreeSet::new(),
            names_users: false,
        }
    }
}

#[derive(Clone, Default)]
pub struct Routes {
    pub by_key: BTreeMap<RouteKey, Route>,
    /// Has an entry for the name of each route.
    pub by_name: BTreeMap<String, Site>,
    /// `None` until the user has set `acme-email`.
    pub authority: Option<Authority>,
    pub account: Option<AccountKey>,
    /// The [`placeholder`] certificate with its key, as PEM. `None` until the leader has made it.
    pub placeholder: Option<String>,
}

impl Routes {
    /// Reads all routes. If two services have the same one, [`moves`] decides which of them gets it.
    pub fn read(intent: &Intent, secrets: &dyn Secrets) -> Routes {
        let mut by_key = BTreeMap::<RouteKey, Route>::new();
        let table = RouteTable::new(intent);
        for mut claim in moves::ranked_claims(intent) {
            if let Some(first) = by_key.get_mut(&claim.key) {
                first.rival = Some(claim.service.clone());
            } else {
                claim.route.password = table.find_password(&claim.key).map(|(_, secret)| secret.clone());
                let mut route = Route::read(secrets, &claim.key, claim.service, claim.route);
                route
                    .allow_from
                    .extend(table.find_allow_list(&claim.key).into_iter().flat_map(|(_, list)| list));
                by_key.insert(claim.key, route);
            }
        }

        let with_password = by_key.values().filter(|route| route.spec.password.is_some());
        let with_password = BTreeSet::from_iter(with_password.map(|route| route.service.clone()));
        for route in by_key.values_mut() {
            route.names_users = with_password.contains(&route.service);
        }

        let mut specs_by_name = BTreeMap::<&str, Vec<&HttpsRouteSpec>>::new();
        for (key, route) in &by_key {
            specs_by_name.entry(&key.name).or_default().push(&route.spec);
        }
        let by_name = specs_by_name
            .into_iter()
            .map(|(name, specs)| (name.to_owned(), Site::read(secrets, name, &specs)))
            .collect();

        let account = secrets.of_managers(AccountKey::SECRET).and_then(AccountKey::from_pkcs8);
        let authority = Authority::of(
            &intent.fields.cluster,
            secrets,
            account.as_ref().map_or("", |key| &key.thumbprint),
        );
        let placeholder = secrets.of_managers(placeholder::SECRET);
        Routes {
            by_key,
            by_name,
            authority,
            account,
            placeholder: placeholder.map(|pem| String::from_utf8_lossy(pem).into_owned()),
        }
    }

    /// Returns the routes whose names Caddy accepts. The Punycode of a stored name may never have been checked.
    pub(crate) fn loadable(&self) -> impl Iterator<Item = (&RouteKey, &Route)> {
        self.by_key.iter().filter(|(key, _)| check_punycode(&key.name).is_ok())
    }

    /// Returns the names of the [loadable](Self::loadable) routes, sorted.
    pub(crate) fn loadable_names(&self) -> impl DoubleEndedIterator<Item = &String> {
        self.by_name.keys().filter(|name| check_punycode(name).is_ok())
    }
}

/// Checks each `xn--` label of `name`. Caddy decodes them, and refuses its whole configuration if one is wrong.
pub(crate) fn check_punycode(name: &str) -> Result<(), ApiError> {
    for encoded in name.split('.').filter_map(|label| label.strip_prefix("xn--")) {
        let decoded = idna::punycode::decode_to_string(encoded).filter(|decoded| !decoded.is_ascii());
        let encoded_again = decoded.and_then(|decoded| idna::punycode::encode_str(&decoded));
        if encoded_again.as_deref() != Some(encoded) {
            return Err(ApiError::new(
                Code::Invalid,
                format!("xn--{encoded} in {name} is not valid Punycode"),
                "copy the name from your registrar, or convert it with idn2",
            ));
        }
    }
    Ok(())
}
