//! Default values in JSON.

/// Defaults are left out of the JSON, so that the previous release, which rejects unknown fields, can read the rest.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
