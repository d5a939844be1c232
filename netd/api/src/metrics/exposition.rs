//! Prometheus's text format, version 0.0.4.

use std::fmt::Display;

use axum::{
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use schemars::SchemaGenerator;

use crate::http::signature::{Signature, SignaturePart};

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

    pub(super) fn family(&mut self, name: &'static str, kind: &str, help: &str) -> &mut Self {
        self.family = name;
        self.text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        self
    }

    pub(super) fn value(&mut self, value: impl Display) {
        self.sample(&[], value);
    }

    pub(super) fn flag(&mut self, value: bool) {
        self.value(u8::from(value));
    }

    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.suffixed("", labels, value);
    }

    /// Leaves out empty labels, which Prometheus treats as absent.
    pub(super) fn suffixed(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let present = labels.iter().filter(|(_, text)| !text.is_empty());
        let pairs: Vec<String> = present
            .map(|(name, text)| format!("{name}=\"{}\"", escape(text)))
            .collect();
        let labels = match pairs.is_empty() {
            true => String::new(),
            false => format!("{{{}}}", pairs.join(",")),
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
