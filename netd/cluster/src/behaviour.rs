//! Stores a service's [`Behaviour`], which says whether it follows Docker Swarm's rules or netd's own.
//!
//! The field is optional. Older releases lack it, and without it the behaviour is inferred from other settings.

use model::{Release, ServiceSpec, fields::FieldSet, spec::Behaviour};

/// Returns the `behaviour` field to store when a client replaces `previous` by `spec`. `format` is the release
/// whose fields the cluster can store.
///
/// A request that changes nothing must not gain or lose the field: that would run a job again, and spend the rollback.
pub fn to_store(spec: &ServiceSpec, previous: Option<&ServiceSpec>, format: Release) -> Option<Behaviour> {
    let wanted = spec.behaviour();
    if wanted != spec.inferred_behaviour() {
        return Some(wanted);
    }

    // The field is redundant from here on, so a cluster that cannot store it does without.
    if Some(format) < ServiceSpec::since("behaviour") {
        return None;
    }

    match previous {
        Some(previous) if previous.behaviour() == wanted => spec.behaviour.or(previous.behaviour),
        _ if wanted == Behaviour::Swarm => Some(wanted),
        _ => spec.behaviour,
    }
}

/// Returns `spec` with the behaviour that the replicated state machine must assume.
///
/// Release 0.3 took `ports_optional` with `monitor_overlaps` for Swarm's behaviour, even without an image. Each
/// manager must compute the same state from the same commands, so that rule stays.
pub(crate) fn with_legacy_behaviour(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    if spec.ports_optional && spec.monitor_overlaps {
        spec.behaviour.get_or_insert(Behaviour::Swarm);
    }
    spec
}

#[cfg(test)]
mod tests {
    use model::spec::Behaviour::{Netd, Swarm};

    use super::*;

    #[test]
    fn the_behaviour_is_stored_unless_that_alone_would_change_the_service_or_its_format() {
        let spec = |fields: &str| serde_json::from_str::<ServiceSpec>(&format!("{{{fields}}}")).unwrap();
        let flags = r#""ports_optional":true,"monitor_overlaps":true"#;
        let older = &*format!(r#"{flags},"run":{{"image":"web"}}"#);
        let named = &*format!(r#"{older},"behaviour":"swarm""#);
        let opted_out = &*format!(r#"{older},"behaviour":"netd""#);
        assert!(!spec(flags).follows_swarm() && with_legacy_behaviour(&spec(flags)).follows_swarm());
        assert!(spec(older).replaces(&spec(opted_out)) && !spec(older).replaces(&spec(named)));
        for (sent, had, minor, stored) in [
            ("", None, 4, None),
            (flags, None, 4, None),
            (older, None, 4, Some(Swarm)),
            (older, None, 3, None),
            (named, None, 3, None),
            (older, Some(older), 4, None),
            (named, Some(older), 4, Some(Swarm)),
            (older, Some(named), 4, Some(Swarm)),
            (opted_out, Some(older), 4, Some(Netd)),
            // The gate refuses these.
            (opted_out, None, 3, Some(Netd)),
            (r#""behaviour":"swarm""#, None, 3, Some(Swarm)),
        ] {
            let found = to_store(&spec(sent), had.map(spec).as_ref(), Release(0, minor));
            assert_eq!(found, stored, "{sent} after {had:?} in 0.{minor}");
        }
    }
}
