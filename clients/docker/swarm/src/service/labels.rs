//! Helpers for the modules that read `netd.*` labels from a service.

use model::ServiceSpec;

/// Returns the key and value of a label that has one of the spellings in `keys`.
///
/// A label of the service wins over one of its containers.
pub(super) fn find_label<'a>(spec: &ServiceSpec, keys: &[&'a str]) -> Option<(&'a str, String)> {
    for labels in [&spec.labels, &spec.run().container_labels] {
        for key in keys {
            if let Some(value) = labels.get(*key) {
                return Some((key, value.clone()));
            }
        }
    }
    None
}

/// Removes one pair of surrounding quotes. In a stack file, `- key="value"` makes the quotes part of the value.
pub(super) fn unquoted(text: &str) -> &str {
    for quote in ['"', '\''] {
        if let Some(inner) = text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote))
            && !inner.contains(quote)
        {
            return inner;
        }
    }
    text
}

/// Returns the name in a value of the form `service:NAME`, which joins a namespace of that service.
pub(super) fn joined_service(text: &str) -> Option<&str> {
    text.strip_prefix("service:")
}
