//! Prints the types, bounds and generics of rustdoc's JSON as Rust.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::Value;

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The name and the content of an enum's variant.
pub(super) fn variant(value: &Value) -> (&str, &Value) {
    match value.as_object().and_then(|object| object.iter().next()) {
        Some((name, content)) => (name, content),
        None => (text(value), &Value::Null),
    }
}

/// The path at which an item is defined. It may lead through private modules.
pub(super) fn definition<'a>(krate: &'a Value, id: &Value) -> Vec<&'a str> {
    list(&krate["paths"][id.to_string()]["path"]).iter().map(text).collect()
}

pub(super) fn angled(parts: &[String]) -> String {
    if parts.is_empty() {
        return String::new();
    }
    format!("<{}>", parts.join(", "))
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Generics {
    pub(super) lifetimes: Vec<String>,
    pub(super) types: Vec<String>,
    pub(super) predicates: Vec<String>,
}

impl Generics {
    pub(super) fn parameters(&self) -> String {
        angled(&[&self.lifetimes[..], &self.types].concat())
    }

    pub(super) fn where_clause(&self) -> String {
        if self.predicates.is_empty() {
            return String::new();
        }
        format!(" where {}", self.predicates.join(", "))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Syntax<'a> {
    pub(super) krate: &'a Value,
    /// The public path of each item of netd's packages, by its [`definition`].
    pub(super) public_paths: &'a BTreeMap<Vec<&'a str>, String>,
    /// Printed for `Self`.
    pub(super) self_type: &'a str,
}

impl<'a> Syntax<'a> {
    pub(super) fn item(self, id: &Value) -> &'a Value {
        &self.krate["index"][id.to_string()]
    }

    /// Prints an elided lifetime as `'_`.
    pub(super) fn type_(self, value: &Value) -> Result<String> {
        Ok(match variant(value) {
            _ if value.is_null() => "()".to_owned(),
            ("generic", name) if name == "Self" => self.self_type.to_owned(),
            ("generic" | "primitive", name) => text(name).to_owned(),
            ("resolved_path", path) => self.path(path, Vec::new())?,
            ("tuple", parts) => {
                let comma = if list(parts).len() == 1 { "," } else { "" };
                format!("({}{comma})", self.types(list(parts))?)
            }
            ("slice", element) => format!("[{}]", self.type_(element)?),
            ("array", array) => format!("[{}; {}]", self.type_(&array["type"])?, text(&array["len"])),
            ("impl_trait", bounds) => format!("(impl {})", self.bounds(bounds)?),
            ("dyn_trait", object) => {
                let traits = list(&object["traits"])
                    .iter()
                    .map(|bound| self.path(&bound["trait"], Vec::new()));
                let mut bounds = traits.collect::<Result<Vec<_>>>()?;
                bounds.extend(object["lifetime"].as_str().map(str::to_owned));
                format!("(dyn {})", bounds.join(" + "))
            }
            ("borrowed_ref", reference) => {
                let lifetime = reference["lifetime"].as_str().unwrap_or("'_");
                let mutable = if reference["is_mutable"] == true { "mut " } else { "" };
                format!("&{lifetime} {mutable}{}", self.type_(&reference["type"])?)
            }
            ("function_pointer", pointer) => {
                let inputs = self.types(list(&pointer["sig"]["inputs"]).iter().map(|input| &input[1]))?;
                format!("fn({inputs}) -> {}", self.type_(&pointer["sig"]["output"])?)
            }
            ("qualified_path", path) => format!("{}::{}", self.type_(&path["self_type"])?, text(&path["name"])),
            _ => bail!("cannot print the type {value}; add its kind to {}", file!()),
        })
    }

    fn types<'v>(self, values: impl IntoIterator<Item = &'v Value>) -> Result<String> {
        let types: Result<Vec<_>> = values.into_iter().map(|value| self.type_(value)).collect();
        Ok(types?.join(", "))
    }

    /// A type or a trait with its arguments. `constraints` are further ones, such as `Item = u32`.
    pub(super) fn path(self, path: &Value, constraints: Vec<String>) -> Result<String> {
        let name = self.public_path(&path["id"])?;
        let (style, content) = variant(&path["args"]);
        if style == "parenthesized" {
            let inputs = self.types(list(&content["inputs"]))?;
            return Ok(format!("{name}({inputs}) -> {}", self.type_(&content["output"])?));
        }
        let mut arguments = Vec::new();
        for argument in list(&content["args"]) {
            arguments.push(match variant(argument) {
                ("lifetime", name) => text(name).to_owned(),
                (_, value) => self.type_(value)?,
            });
        }
        for constraint in list(&content["constraints"]) {
            let value = self.type_(&constraint["binding"]["equality"]["type"])?;
            arguments.push(format!("{} = {value}", text(&constraint["name"])));
        }
        arguments.extend(constraints);
        Ok(name + &angled(&arguments))
    }

    /// For other packages' items the path follows their conventions. A wrong one does not compile.
    pub(super) fn public_path(self, id: &Value) -> Result<String> {
        let definition = definition(self.krate, id);
        if let Some(path) = self.public_paths.get(&definition) {
            return Ok(path.clone());
        }
        Ok(match definition[..] {
            [
                "core" | "alloc",
                "boxed" | "clone" | "default" | "option" | "result" | "string" | "vec",
                name,
            ]
            | [
                "core",
                _,
                name @ ("Copy" | "Send" | "Sync" | "Eq" | "PartialEq" | "Ord" | "PartialOrd"),
            ] => name.to_owned(),
            ["alloc", "collections", "btree", kind, "Iter"] => format!("std::collections::btree_{kind}::Iter"),
            ["core" | "alloc" | "std", module, .., name] => format!("std::{module}::{name}"),
            ["serde_core", module, .., name] => format!("serde::{module}::{name}"),
            ["tokio", module, .., name] => format!("tokio::{module}::{name}"),
            [package, .., name] => format!("{package}::{name}"),
            _ => bail!("rustdoc gives no path for the item {id}"),
        })
    }

    fn bounds(self, bounds: &Value) -> Result<String> {
        let mut parts = Vec::new();
        for bound in list(bounds) {
            parts.push(match variant(bound) {
                ("trait_bound", bound) if bound["modifier"] == "maybe" => "?Sized".to_owned(),
                ("trait_bound", bound) => self.path(&bound["trait"], Vec::new())?,
                ("outlives", lifetime) => text(lifetime).to_owned(),
                ("use", captured) => {
                    let names: Vec<&str> = list(captured).iter().map(|name| text(variant(name).1)).collect();
                    format!("use<{}>", names.join(", "))
                }
                _ => bail!("cannot print the bound {bound}; add its kind to {}", file!()),
            });
        }
        Ok(parts.join(" + "))
    }

    /// Adds an item's generics to those of the `impl` around it.
    pub(super) fn generics(self, outer: &Generics, own: &Value) -> Result<Generics> {
        let mut all = outer.clone();
        for parameter in list(&own["params"]) {
            let name = text(&parameter["name"]).to_owned();
            match variant(&parameter["kind"]) {
                ("lifetime", _) => all.lifetimes.push(name),
                // It stands for an argument's `impl Trait`.
                ("type", kind) if kind["is_synthetic"] == true => {}
                ("type", kind) => {
                    if !list(&kind["bounds"]).is_empty() {
                        all.predicates
                            .push(format!("{name}: {}", self.bounds(&kind["bounds"])?));
                    }
                    all.types.push(name);
                }
                _ => bail!("cannot print the parameter {parameter}; add its kind to {}", file!()),
            }
        }
        for predicate in list(&own["where_predicates"]) {
            let predicate = &predicate["bound_predicate"];
            let bounds = self.bounds(&predicate["bounds"])?;
            all.predicates
                .push(format!("{}: {bounds}", self.type_(&predicate["type"])?));
        }
        Ok(all)
    }
}
