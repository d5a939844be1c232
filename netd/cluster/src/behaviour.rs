//! Stores a service's [`Behaviour`], which says whether it follows Docker Swarm's rules or netd's own.
//!
//! The field is optional. A stored service may lack it, and then the behaviour is inferred from other settings.

use model::{ServiceSpec, spec::Behaviour};

/// Returns the `behaviour` field to store when a client replaces `previous` by `spec`.
///
/// A request that changes nothing must not gain or lose the field: that would run a job again, and spend the rollback.
pub fn to_store(spec: &ServiceSpec, previous: Option<&ServiceSpec>) -> Option<Behaviour> {
    let wanted = spec.behaviour();
    if wanted != spec.inferred_behaviour() {
        return Some(wanted);
    }

    match previous {
        Some(previous) if previous.behaviour() == wanted => spec.behaviour.or(previous.behaviour),
        _ if wanted == Behaviour::Swarm => Some(wanted),
        _ => spec.behaviour,
    }
}

#[cfg(test)]
mod tests {
    use model::spec::Behaviour::{Netd, Swarm};

    use super::*;
    use crate::stored::with_legacy_behaviour;

    #[test]
    fn the_behaviour_is_stored_unless_that_alone_would_change_the_service() {
        let spec = |fields: &str| serde_json::from_str::<ServiceSpec>(&format!("{{{fields}}}")).unwrap();
        let flags = r#""ports_optional":true,"monitor_overlaps":true"#;
        let older = &*format!(r#"{flags},"run":{{"image":"web"}}"#);
        let named = &*format!(r#"{older},"behaviour":"swarm""#);
        let opted_out = &*format!(r#"{older},"behaviour":"netd""#);
        assert!(!spec(flags).follows_swarm() && with_legacy_behaviour(&spec(flags)).follows_swarm());
        assert!(spec(older).replaces(&spec(opted_out)) && !spec(older).replaces(&spec(named)));
        for (sent, had, stored) in [
            ("", None, None),
            (flags, None, None),
            (older, None, Some(Swarm)),
            (older, Some(older), None),
            (named, Some(older), Some(Swarm)),
            (older, Some(named), Some(Swarm)),
            (opted_out, Some(older), Some(Netd)),
            (opted_out, None, Some(Netd)),
            (r#""behaviour":"swarm""#, None, Some(Swarm)),
        ] {
            let found = to_store(&spec(sent), had.map(spec).as_ref());
            assert_eq!(found, stored, "{sent} after {had:?}");
        }
    }
}
