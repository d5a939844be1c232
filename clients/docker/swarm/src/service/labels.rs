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
