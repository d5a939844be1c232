//! Expands simple templates in secrets, configs and the settings of containers.
//!
//! They use only the substitutions of Go's text/template, with Swarm's fields and functions: `{{.Task.Slot}}` or
//! `{{secret "key"}}`. The state machine runs this code when it replays the log, so it must accept the same
//! templates for ever. `go_template` runs all others.

use model::{ApiError, BadValue, Code, api::FileKind};

/// The content of one `{{ }}`. It has no `Debug`, since it may be part of a secret.
pub(crate) enum Term {
    Text(String),
    /// A template that an environment variable could have, with its braces.
    Field(String),
    File(FileKind, String),
    Env(String),
    Label(String),
    Labels,
    ServiceId,
    ServiceName,
    NodeId,
    TaskId,
    TaskName,
    TaskSlot,
    Os,
    Architecture,
}

/// Where and why a template failed. It quotes nothing of the template, which may be secret.
#[derive(Debug)]
pub(crate) struct TemplateError {
    line: usize,
    cause: Cause,
}

#[derive(Debug)]
enum Cause {
    Syntax,
    UnreferencedFile,
}

impl TemplateError {
    fn at(template: &[u8], position: usize, cause: Cause) -> Self {
        let line = template[..position].split(|byte| *byte == b'\n').count();
        Self { line, cause }
    }

    /// Converts to the error that the user sees for the secret or config `name`.
    pub(crate) fn into_file_error(self, kind: FileKind, name: &str) -> ApiError {
        let (why, hint) = match self.cause {
            Cause::UnreferencedFile => (
                "reads a secret or config that the service does not have",
                "give it to the service with --secret or --config",
            ),
            Cause::Syntax => (
                "is not a template that netd supports",
                r#"use {{secret "NAME"}}, {{config "NAME"}}, {{env "NAME"}} or a field such as {{.Task.Slot}}"#,
            ),
        };
        ApiError::new(
            Code::Invalid,
            format!("line {} of the {kind} {name} {why}", self.line),
            hint,
        )
    }
}

/// Replaces each term by its `value`. Stops early once the result is longer than `limit` bytes.
///
/// `value` returns `None` for a file that the template may not read.
pub(crate) fn expand(
    template: &[u8],
    limit: usize,
    value: impl Fn(Term) -> Option<Vec<u8>>,
) -> Result<Vec<u8>, TemplateError> {
    let mut rest = str::from_utf8(template).map_err(|e| TemplateError::at(template, e.valid_up_to(), Cause::Syntax))?;
    let mut out = Vec::new();
    while out.len() <= limit
        && let Some((before, inside)) = rest.split_once("{{")
    {
        let position = template.len() - inside.len();
        let error = |cause| TemplateError::at(template, position, cause);

        // As in Go, `{{-` trims the white space before the term, and `-}}` that after it.
        let (before, inside) = match inside.strip_prefix('-') {
            Some(inside) => (before.trim_ascii_end(), inside),
            None => (before, inside),
        };
        let (term, after) = parse_term(inside.trim_ascii_start()).ok_or_else(|| error(Cause::Syntax))?;
        let after = after.trim_ascii_start();
        let trimmed = after.strip_prefix("-}}").map(str::trim_ascii_start);
        rest = trimmed
            .or(after.strip_prefix("}}"))
            .ok_or_else(|| error(Cause::Syntax))?;

        out.extend_from_slice(before.as_bytes());
        out.extend(value(term).ok_or_else(|| error(Cause::UnreferencedFile))?);
    }

    out.extend_from_slice(rest.as_bytes());
    Ok(out)
}

/// Whether the template has only substitutions.
pub(crate) fn is_simple(template: &[u8]) -> bool {
    expand(template, usize::MAX, |_| Some(Vec::new())).is_ok()
}

/// Checks the template of a container's setting. Returns it with `x` for each field.
pub(crate) fn sample(text: &str) -> Result<String, BadValue> {
    let value = |term| match term {
        Term::File(..) | Term::Env(_) => None,
        Term::Text(text) => Some(text.into_bytes()),
        _ => Some(b"x".to_vec()),
    };
    let hint = r#"a field such as {{.Node.Hostname}} or {{.Task.Slot}}; write {{"{{"}} for two braces"#;
    expand(text.as_bytes(), usize::MAX, value)
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .map_err(|_| BadValue::new("template", text, "has an unknown field or a {{ without its }}", hint))
}

/// Returns the term at the start of `text`, and the text after it.
fn parse_term(text: &str) -> Option<(Term, &str)> {
    if let Some(comment) = text.strip_prefix("/*") {
        return Some((Term::Text(String::new()), comment.split_once("*/")?.1));
    }

    let (word, rest) = text.split_at(text.find(|c: char| !c.is_alphanumeric() && !"._".contains(c))?);
    // A function takes one string argument. Without a word, that string is a literal.
    let (make_term, rest): (fn(String) -> Term, _) = match word {
        "" => (Term::Text, rest),
        "secret" => (|name| Term::File(FileKind::Secret, name), rest),
        "config" => (|name| Term::File(FileKind::Config, name), rest),
        "env" => (Term::Env, rest),
        "index" => (Term::Label, rest.trim_ascii_start().strip_prefix(".Service.Labels")?),
        _ => return Some((parse_field(word)?, rest)),
    };
    let (argument, rest) = parse_string(rest.trim_ascii_start())?;
    Some((make_term(argument), rest))
}

fn parse_field(word: &str) -> Option<Term> {
    if let Some(label) = word.strip_prefix(".Service.Labels.") {
        return Some(Term::Label(label.to_owned()));
    }

    Some(match word {
        ".Node.Platform.OS" => Term::Os,
        ".Node.Platform.Architecture" => Term::Architecture,
        ".Node.ID" => Term::NodeId,
        ".Service" | ".Service.Name" => Term::ServiceName,
        ".Service.ID" => Term::ServiceId,
        ".Service.Labels" => Term::Labels,
        ".Task.ID" => Term::TaskId,
        ".Task.Name" => Term::TaskName,
        ".Task.Slot" => Term::TaskSlot,
        _ => {
            let field = ["{{", word, "}}"].concat();
            model::spec::template::check(&field).ok()?;
            Term::Field(field)
        }
    })
}

/// Reads a string in double quotes or backquotes, and returns it with the text after it.
fn parse_string(text: &str) -> Option<(String, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw.split_once('`').map(|(string, rest)| (string.to_owned(), rest));
    }
    let mut strings = serde_json::Deserializer::from_str(text).into_iter();
    Some((strings.next()?.ok()?, text.get(strings.byte_offset()..)?))
}
