//! Resolves a service's environment variables, as `docker stack deploy` does.
//!
//! `environment` overrides the files in `env_file`. A variable without a value takes it from the environment
//! of the deploying command.

use std::path::Path;

use serde_json::{Map, Value};

use crate::error::{Error, Result, refuse};
use crate::interpolation::Variables;
use crate::paths;
use crate::tree::{is_empty, items, pairs, text};

/// Moves the contents of the service's `env_file` into its `environment`.
pub(crate) fn resolve(service: &mut Map<String, Value>, folder: &Path, variables: &Variables) -> Result<()> {
    let mut environment = Map::new();
    for file in items(&service.remove("env_file").unwrap_or_default()) {
        let path = paths::resolve(folder, text(file));
        let bytes = paths::read(Path::new(&path))?;
        environment
            .extend(parse_env_file(&bytes, variables).map_err(|e| e.context(format!("invalid env file ({path})")))?);
    }
    environment.extend(pairs(&service.remove("environment").unwrap_or_default(), &Value::Null));

    for (name, value) in environment.iter_mut().filter(|(_, value)| is_empty(value)) {
        if let Some(inherited) = variables.get(name) {
            *value = inherited.as_str().into();
        }
    }

    if !environment.is_empty() {
        service.insert("environment".into(), environment.into());
    }
    Ok(())
}

/// Parses lines of `NAME=VALUE`. A bare `NAME` takes its value from `variables`, or is left out.
fn parse_env_file(bytes: &[u8], variables: &Variables) -> Result<Map<String, Value>> {
    let mut environment = Map::new();
    let text = model::text::decode_verbatim(bytes).map_err(|error| Error::new(error.to_string()))?;
    for (index, line) in text.split('\n').enumerate() {
        let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
        if line.trim_end().contains('\r') {
            refuse!(
                "line {} contains a carriage return; end lines with LF or CRLF",
                index + 1
            );
        }
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, value) = match line.split_once('=') {
            Some(("", _)) => refuse!("no variable name on line '{line}'"),
            Some((name, value)) => (name, Some(value)),
            None => (line, variables.get(line).map(String::as_str)),
        };
        if name.contains([' ', '\t']) {
            refuse!("variable '{name}' contains whitespaces");
        }
        if let Some(value) = value {
            environment.insert(name.to_owned(), value.into());
        }
    }
    Ok(environment)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_endings_hide_no_variable() {
        let read = |text: &str| parse_env_file(text.as_bytes(), &Variables::new());
        assert_eq!(read("\u{feff}# why\r\nA=1\r\n").unwrap()["A"], "1");
        assert!(read("# why\rA=1\r").unwrap_err().message.contains("carriage return"));
    }

    #[test]
    fn utf16_is_read_and_another_encoding_is_refused() {
        let read = |bytes: &[u8]| parse_env_file(bytes, &Variables::new());
        assert_eq!(read(b"\xff\xfeA\0=\x001\0").unwrap()["A"], "1");
        let error = read(b"A=1\nB=M\xfcller").unwrap_err();
        assert_eq!(error.message, "line 2 is not UTF-8: save the file as UTF-8");
    }
}
