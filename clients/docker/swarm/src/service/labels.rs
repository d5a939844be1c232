//! Reads netd's labels on a service.

use model::ServiceSpec;

/// A label of the service wins over one of its containers.
pub(super) fn label<'a>(spec: &ServiceSpec, keys: &[&'a str]) -> Option<(&'a str, String)> {
    let mut places = [&spec.labels, &spec.run().container_labels].into_iter();
    places.find_map(|labels| keys.iter().find_map(|key| Some((*key, labels.get(*key)?.clone()))))
}

/// In a list of labels, a stack file's quotes become part of the value.
pub(super) fn unquoted(text: &str) -> &str {
    let within = |quote: char| {
        text.strip_prefix(quote)?
            .strip_suffix(quote)
            .filter(|inner| !inner.contains(quote))
    };
    within('"').or_else(|| within('\'')).unwrap_or(text)
}

/// The name in `service:NAME`.
pub(super) fn joined_service(text: &str) -> Option<&str> {
    text.strip_prefix("service:")
}

/// A warning if `key` differs from a protecting label only in case and punctuation.
pub(super) fn misspelt(key: &str) -> Option<String> {
    let letters = |text: &str| text.replace(['-', '_', '.', ' '], "").to_ascii_lowercase();
    let known = [
        "netd.allow-from",
        "netd.allow-link-local",
        "netd.drain-delay",
        "netd.drain-timeout",
        "netd.publish.address",
        "netd.stop-when-cut-off",
        "netd.volumes",
    ];
    let meant = known
        .into_iter()
        .find(|known| *known != key && key != "netd.allow.from" && letters(known) == letters(key))?;
    Some(format!("the label {key} has no effect; write {meant}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_near_misses_are_misspelt() {
        let keys = ["netd.allow_from", "Netd.Allow-From", "netd.allow-from", "allow-from"];
        assert_eq!(
            keys.map(|key| super::misspelt(key).is_some()),
            [true, true, false, false]
        );
    }
}
