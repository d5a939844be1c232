//! Keeps a stack closed while the leader cannot read one of its records of released guards.

use model::{
    ApiError, Code, Name, ServiceSpec,
    egress::is_in_stack_of,
    https::{follow_labels, routes_of},
    spec::Mode,
};

use super::{LIFETIME_SECS, remove_ports_and_routes};
use crate::guards::{admission::GUARD_LOST, ports};

/// What is known of a stored value that is no valid [`super::ReleaseRecord`].
#[derive(Debug)]
pub struct UnreadableRecord {
    /// The service that its key names.
    pub service: Name,
    /// In seconds since 1970, if that field is readable.
    pub released_at: Option<u64>,
    /// The parser's message.
    pub error: String,
}

impl UnreadableRecord {
    /// Refuses to deploy `spec` over `stored` if the record may have guards for it.
    ///
    /// A service without replicas exposes nothing. It passes, so that the user can set its guards before it runs.
    pub fn check(
        &self,
        name: &Name,
        spec: &ServiceSpec,
        stored: Option<&ServiceSpec>,
        now: u64,
    ) -> Result<(), ApiError> {
        let has_expired = self
            .released_at
            .is_some_and(|at| now >= at.saturating_add(LIFETIME_SECS));
        let is_stopped = spec.mode == Mode::Replicated && spec.replicas == 0;
        if has_expired || is_stopped || !is_in_stack_of(&self.service, spec) {
            return Ok(());
        }

        let may_inherit = match stored {
            Some(stored) => gains_port_or_route(spec, stored)?,
            // Each step of a `pre_start` is a new job.
            None => spec.job.is_none() || *name == self.service || gains_port_or_route(spec, &ServiceSpec::default())?,
        };
        if !may_inherit {
            return Ok(());
        }

        let message = format!(
            "{name} may need guards that {} had, but their record cannot be read: {}",
            self.service, self.error
        );
        let hint = format!(
            "deploy {name} with replicas: 0, set the guards that it needs, and deploy it with its replicas\n\
             or create or publish {name} by hand, with its guards, and then deploy"
        );
        Err(ApiError::new(Code::Conflict, message, hint).because(GUARD_LOST))
    }
}

fn gains_port_or_route(spec: &ServiceSpec, stored: &ServiceSpec) -> Result<bool, ApiError> {
    let mut gained = spec.clone();
    follow_labels(&mut gained, stored)?;
    remove_ports_and_routes(&mut gained, stored);
    Ok(!ports::places_of(&gained).is_empty() || !routes_of(&gained).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_spec(words: &str) -> ServiceSpec {
        let mut spec = ServiceSpec {
            replicas: 1,
            ..ServiceSpec::default()
        };
        for word in words.split(' ') {
            match word {
                "stopped" => spec.replicas = 0,
                "port" => spec.publish.push("5432:5432".parse().unwrap()),
                "route" => spec.labels.extend([("netd.https".into(), "a.test=80".into())]),
                stack => spec.labels.extend([(model::STACK_LABEL.into(), stack.into())]),
            }
        }
        spec
    }

    #[test]
    fn an_unreadable_record_refuses_each_possible_successor_and_nothing_else() {
        let name = "shop_store".parse().unwrap();
        for (stored, next, released_at, is_refused) in [
            (None, "shop", None, true),
            (None, "shop port", Some(1), true),
            (None, "shop port", Some(0), false),
            (None, "blog port", None, false),
            (Some("shop"), "shop port", None, true),
            (Some("shop port"), "shop port route", None, true),
            // The two deployments that the hint asks for.
            (None, "shop port stopped", None, false),
            (Some("shop port stopped"), "shop port", None, false),
        ] {
            let record = UnreadableRecord {
                service: "shop_db".parse().unwrap(),
                released_at,
                error: String::new(),
            };
            let result = record.check(&name, &parse_spec(next), stored.map(parse_spec).as_ref(), LIFETIME_SECS);
            assert_eq!(result.is_err(), is_refused, "{stored:?} to {next}: {result:?}");
        }
    }
}
