//! A service's variables, from `env_file`, `environment` and the environment of the command.

use std::path::Path;

use serde_json::{Map, Value};

use crate::error::{Result, refuse};
use crate::interpolation::Variables;
use crate::paths;
use crate::tree::{is_empty, items, pairs, text};

/// Moves the contents of the service's `env_file` into its `environment`.
pub(crate) fn resolve(service: &mut Map<String, Value>, folder: &Path, variables: &Variables) -> Result<()> {
    let mut all = Map::new();
    for file in items(&service.remove("env_file").unwrap_or_default()) {
        let path = paths::resolve(folder, text(file));
        let bytes = paths::read(Path::new(&path))?;
        all.extend(parse(&bytes, variables).map_err(|e| e.within(format!("invalid env file ({path})")))?);
    }
    all.extend(pairs(&service.remove("environment").unwrap_or_default(), &Value::Null));
    for (name, value) in all.iter_mut().filter(|(_, value)| is_empty(value)) {
        if let Some(inherited) = variables.get(name) {
            *value = inherited.as_str().into();
        }
    }
    if !all.is_empty() {
        service.insert("environment".into(), all.into());
    }
    Ok(())
}

fn parse(bytes: &[u8], variables: &Variables) -> Result<Map<String, Value>> {
    let mut all = Map::new();
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    for (index, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let Ok(line) = str::from_utf8(line).map(str::trim_start) else {
            refuse!(
                "invalid utf8 bytes at line {}: {}",
                index + 1,
                format!("{line:?}").replace(',', "")
            );
        };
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
        all.extend(value.map(|value| (name.to_owned(), value.into())));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_endings_hide_no_variable() {
        let read = |text: &str| parse(text.as_bytes(), &Variables::new());
        assert_eq!(read("\u{feff}# why\r\nA=1\r\n").unwrap()["A"], "1");
        assert!(read("# why\rA=1\r").unwrap_err().0.contains("carriage return"));
    }
}
