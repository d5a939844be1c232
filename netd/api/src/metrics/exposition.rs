//! Prometheus's text format, version 0.0.4.

use std::fmt::Display;

use axum::{
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use schemars::SchemaGenerator;

use super::catalog::Family;
use crate::http::signature::{Signature, SignaturePart};

/// Builds the body of a scrape. Start a metric family with [`Self::family`], then add its samples.
#[derive(Default)]
pub(crate) struct Exposition {
    text: String,
    /// The family that samples are added to.
    family: Option<&'static Family>,
}

impl Exposition {
    /// Starts a family. The following samples belong to it.
    pub(super) fn family(&mut self, family: &'static Family) -> &mut Self {
        self.family = Some(family);
        self.text += &family.header();
        self
    }

    /// Adds a sample without labels.
    pub(super) fn value(&mut self, value: impl Display) {
        self.sample(&[], value);
    }

    /// Adds a sample of 1 or 0 without labels.
    pub(super) fn flag(&mut self, value: bool) {
        self.value(u8::from(value));
    }

    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.suffixed("", labels, value);
    }

    /// Adds a sample whose name has a suffix, such as `_bucket`. Omits empty labels, which Prometheus treats as
    /// absent.
    pub(super) fn suffixed(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        debug_assert!(
            self.family
                .is_some_and(|family| labels.iter().all(|(name, _)| family.has_label(name))),
            "the catalog lacks one of the labels {labels:?}"
        );

        let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let present = labels.iter().filter(|(_, text)| !text.is_empty());
        let pairs: Vec<String> = present
            .map(|(name, text)| format!("{name}=\"{}\"", escape(text)))
            .collect();
        let labels = if pairs.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", pairs.join(","))
        };

        let name = self.family.map_or("", Family::name);
        self.text += &format!("{name}{suffix}{labels} {value}\n");
    }
}

impl IntoResponse for Exposition {
    fn into_response(self) -> Response {
        ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], self.text).into_response()
    }
}

impl SignaturePart for Exposition {
    fn describe(signature: &mut Signature) {
        signature.answer = Some(SchemaGenerator::subschema_for::<String>);
        signature.text = true;
    }
}
