//! Flags for tasks that are containers.

use clap::Args;
use model::{ApiError, Code, ServiceSpec};

use super::task::{Pair, pairs};

#[derive(Debug, Args)]
pub(super) struct ImageFlags {
    /// Image to run, e.g. nginx:1.27; the tasks are then containers of each node's Docker engine; "" runs processes.
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Replace the image's entry point; split into words as a shell would; "" removes it.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Disable all health checks, including the image's; =false restores the image's.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", conflicts_with = "health")]
    no_healthcheck: Option<bool>,
    /// Label to set on the containers; may be repeated.
    #[arg(long, alias = "container-label-add", value_name = "NAME=VALUE")]
    container_label: Vec<Pair>,
    /// Label to remove from the containers; may be repeated.
    #[arg(long, value_name = "NAME")]
    container_label_rm: Vec<String>,
}

impl ImageFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let mut run = spec.run().clone();
        match self.image.as_deref() {
            Some("") => {
                (run.image, run.entrypoint, run.registry_secret) = (None, None, None);
                run.container_labels.clear();
            }
            Some(image) => run.image = Some(image.to_owned()),
            None => {}
        }
        if let Some(line) = &self.entrypoint {
            let unclosed = || {
                let message = format!("--entrypoint {line:?} ends inside a quotation");
                ApiError::new(Code::Invalid, message, "close the quotation")
            };
            run.entrypoint = Some(words(line).ok_or_else(unclosed)?);
        }
        if self.no_healthcheck == Some(true) {
            spec.health = None;
        }
        run.no_healthcheck = run.image.is_some() && self.no_healthcheck.unwrap_or(run.no_healthcheck);
        run.container_labels
            .retain(|name, _| !self.container_label_rm.contains(name));
        pairs("--container-label", &self.container_label, &mut run.container_labels)?;
        if run != *spec.run() {
            *spec.run_mut() = run;
        }
        Ok(())
    }
}

/// Splits at white space outside of quotes. Returns `None` if a quote or an escape is left open.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            _ if quote == Some(c) => quote = None,
            ('\\', None | Some('"')) => word.get_or_insert_default().push(chars.next()?),
            ('"' | '\'', None) => {
                word.get_or_insert_default();
                quote = Some(c);
            }
            (_, None) if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_point_is_split_like_a_shells_line() {
        assert_eq!(
            words(r#" sh -c 'a "b"' c\ d """#).unwrap(),
            ["sh", "-c", "a \"b\"", "c d", ""]
        );
        assert_eq!(words(""), Some(Vec::new()));
        assert_eq!(words("a 'b"), None);
    }
}
