//! Prometheus's text format, version 0.0.4.

use std::fmt::Display;

use axum::{
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use schemars::SchemaGenerator;

use crate::http::signature::{Signature, SignaturePart};

/// Builds the body of a scrape. Start a metric family with [`Self::gauge`] or [`Self::counter`], then add its
/// samples.
#[derive(Default)]
pub(crate) struct Exposition {
    text: String,
    /// The family that samples are added to.
    family: &'static str,
}

impl Exposition {
    pub(super) fn gauge(&mut self, name: &'static str, help: &str) -> &mut Self {
        self.family(name, "gauge", help)
    }

    pub(super) fn counter(&mut self, name: &'static str, help: &str) -> &mut Self {
        self.family(name, "counter", help)
    }

    /// Starts a family of the Prometheus type `kind`. The following samples belong to it.
    pub(super) fn family(&mut self, name: &'static str, kind: &str, help: &str) -> &mut Self {
        self.family = name;
        self.text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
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

        self.text += &format!("{}{suffix}{labels} {value}\n", self.family);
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
