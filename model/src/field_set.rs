//! What all structs of named fields share: their declaration, the release that they need, and patches.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

use crate::{Release, defaults::is_default};

/// Declares a struct of named fields. Each has its docs, then `#[stored(place = N, since = (MAJOR, MINOR))]`.
///
/// `since` is the first release that knows the field. `place` is its position in the JSON, which must never change,
/// because entity tags hash that text. So the declarations can be sorted by subject.
///
/// A field's name is its key in JSON, and the default of its type means "not set". An unknown key is an error.
macro_rules! field_set {
    (
        $(#[$outer:meta])*
        pub struct $name:ident {$(
            $(#[doc = $doc:literal])*
            $(#[cfg($cfg:meta)])?
            #[stored(place = $place:literal, since = $since:tt)]
            $(#[$attribute:meta])*
            pub $field:ident: $type:ty,
        )*}
    ) => {
        $(#[$outer])*
        #[derive(Debug, Clone, PartialEq, Eq, Default, serde::Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(deny_unknown_fields, default)]
        #[non_exhaustive]
        pub struct $name {$(
            $(#[doc = $doc])*
            $(#[cfg($cfg)])?
            $(#[$attribute])*
            #[serde(skip_serializing_if = "crate::defaults::is_default")]
            pub $field: $type,
        )*}

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap;
                const LAST_PLACE: usize = <$name as $crate::field_set::FieldSet>::FIELDS.len();
                $(const { assert!(matches!($place, 0..=LAST_PLACE), "places must have no gaps") };)*

                let mut object = to.serialize_map(None)?;
                for place in 0..=LAST_PLACE {$(
                    $(#[cfg($cfg)])?
                    if place == $place && !$crate::defaults::is_default(&self.$field) {
                        object.serialize_entry(stringify!($field), &self.$field)?;
                    }
                )*}
                object.end()
            }
        }

        impl $crate::field_set::FieldSet for $name {
            const FIELDS: &'static [$crate::field_set::Field<Self>] = &[$(
                $(#[cfg($cfg)])?
                $crate::field_set::field!($field, $since),
            )*];
        }
    };
}
pub(crate) use field_set;

/// Builds the [`Field`] of this name and release.
macro_rules! field {
    ($name:ident, ($major:literal, $minor:literal)) => {
        $crate::field_set::Field {
            name: stringify!($name),
            since: $crate::Release($major, $minor),
            differs: |a, b| a.$name != b.$name,
            copy: |from, to| to.$name.clone_from(&from.$name),
        }
    };
}
pub(crate) use field;

/// One field of the struct `T`.
pub struct Field<T> {
    pub name: &'static str,
    pub(crate) since: Release,
    pub(crate) differs: fn(&T, &T) -> bool,
    pub(crate) copy: fn(&T, &mut T),
}

/// A field, and the first release that knows it. Newer ones are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Requirement {
    pub release: Release,
    pub field: &'static str,
}

/// A struct with named fields.
pub trait FieldSet: Clone + Default + PartialEq + Serialize + DeserializeOwned + 'static {
    const FIELDS: &'static [Field<Self>];

    /// Whether any named field is set.
    fn has_named_fields(&self) -> bool {
        differing(&Self::default(), self).next().is_some()
    }

    /// The newest field that is set.
    fn requirement(&self) -> Option<Requirement> {
        newest(differing(&Self::default(), self))
    }

    /// The first release that knows the field `name`.
    fn since(name: &str) -> Option<Release> {
        let field = Self::FIELDS.iter().find(|field| field.name == name)?;
        Some(field.since)
    }

    /// The stored form of the named fields, if any is set.
    fn json(&self) -> Option<String> {
        if is_default(self) {
            return None;
        }
        serde_json::to_string(self).ok()
    }
}

fn differing<T: FieldSet>(old: &T, new: &T) -> impl Iterator<Item = &'static Field<T>> {
    T::FIELDS.iter().filter(move |field| (field.differs)(old, new))
}

fn newest<T: FieldSet>(fields: impl Iterator<Item = &'static Field<T>>) -> Option<Requirement> {
    let requirements = fields.map(|field| Requirement {
        release: field.since,
        field: field.name,
    });
    requirements.max()
}

/// New values for some fields of `T`. It leaves the others alone, so concurrent changes of different fields both last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, bound = "T: FieldSet")]
pub struct Patch<T> {
    /// The fields to change. Those that `values` omits return to their defaults.
    #[serde(deserialize_with = "known_names::<T, _>")]
    names: BTreeSet<String>,
    values: T,
}

fn known_names<'de, T: FieldSet, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<String>, D::Error> {
    let names = BTreeSet::<String>::deserialize(from)?;
    for name in &names {
        if !T::FIELDS.iter().any(|field| field.name == name) {
            return Err(serde::de::Error::custom(format!("unknown field `{name}`")));
        }
    }
    Ok(names)
}

impl<T: FieldSet> Patch<T> {
    /// The patch that turns `old` into `new`.
    pub fn between(old: &T, new: &T) -> Patch<T> {
        let mut names = BTreeSet::new();
        let mut values = T::default();
        for field in differing(old, new) {
            names.insert(field.name.to_owned());
            (field.copy)(new, &mut values);
        }
        Patch { names, values }
    }

    pub fn apply(&self, to: &mut T) {
        for field in self.fields() {
            (field.copy)(&self.values, to);
        }
    }

    /// The newest field that it changes; `None` if it changes none.
    pub fn requirement(&self) -> Option<Requirement> {
        newest(self.fields())
    }

    fn fields(&self) -> impl Iterator<Item = &'static Field<T>> {
        T::FIELDS.iter().filter(|field| self.names.contains(field.name))
    }
}
