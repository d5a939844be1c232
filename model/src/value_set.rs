//! Enums that may gain values.

/// Declares an enum of words. A value that is younger than the enum has `#[since(MAJOR, MINOR, else OLDER)]` after its
/// docs: clients of earlier releases read `OLDER` in its place.
#[doc(hidden)]
#[macro_export]
macro_rules! value_set {
    (
        $(#[$outer:meta])*
        pub enum $name:ident {$(
            $(#[doc = $doc:literal])*
            $(#[since($major:literal, $minor:literal, else $older:ident)])?
            $value:ident,
        )+}
    ) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(rename_all = "kebab-case")]
        #[non_exhaustive]
        $(#[$outer])*
        pub enum $name {$(
            $(#[doc = $doc])*
            $(#[cfg_attr(
                feature = "schema",
                schemars(extend("x-since" = concat!($major, ".", $minor), "x-older" = $name::$older))
            )])?
            $value,
        )+}
    };
}

#[cfg(debug_assertions)]
value_set! {
    /// For the tests of the API, like the field `example`.
    #[doc(hidden)]
    pub enum ExampleValue {
        First,
        #[since(0, 3, else First)]
        Second,
        #[since(0, 4, else Second)]
        Third,
    }
}
