//! Enums that may gain values.

/// Declares an enum of words, which are written in kebab case.
macro_rules! value_set {
    ($(#[$outer:meta])* pub enum $name:ident { $($values:tt)+ }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(rename_all = "kebab-case")]
        #[non_exhaustive]
        $(#[$outer])*
        pub enum $name { $($values)+ }
    };
}
pub(crate) use value_set;
