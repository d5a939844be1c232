//! Reads the credentials that `docker login` has stored, in its config.json or with a credential helper.
//! `DOCKER_AUTH_CONFIG` comes before both.

use std::{
    env,
    io::{self, Write},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE},
};
use model::{
    ApiError, Code,
    spec::image::{self, DOCKER_HUB, server},
};
use netd_util::shell::Word;
use serde_json::{Value, json};

use crate::{input, output::stderr};

/// Docker Hub's key in a store of credentials.
const HUB_ADDRESS: &str = "https://index.docker.io/v1/";

/// Returns Docker's `AuthConfig` for one registry, or `None` if the user has not logged in there.
pub(crate) fn find(registry: &str) -> Result<Option<Value>, String> {
    let address = if registry == DOCKER_HUB { HUB_ADDRESS } else { registry };
    if let Some(text) = env::var("DOCKER_AUTH_CONFIG").ok().filter(|text| !text.is_empty()) {
        match text.parse::<Value>().map(|config| from_auths(&config, address)) {
            Ok(Some(login)) => return Ok(Some(login)),
            Ok(None) => {}
            Err(e) => stderr(&format!(
                "note: DOCKER_AUTH_CONFIG is ignored, because it is not JSON: {e}\n"
            )),
        }
    }

    let home = || env::home_dir().unwrap_or_default().join(".docker");
    let path = env::var_os("DOCKER_CONFIG")
        .map_or_else(home, PathBuf::from)
        .join("config.json");
    let config = match read_config(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        config => config.map_err(|e| format!("cannot read {}: {e}", path.display()))?,
    };

    let helper = find_entry(&config["credHelpers"], address).unwrap_or(&config["credsStore"]);
    match helper.as_str() {
        None | Some("") => Ok(from_auths(&config, address)),
        Some(helper) => from_helper(&format!("docker-credential-{helper}"), address),
    }
}

fn read_config(path: &Path) -> io::Result<Value> {
    let text = input::read_text(path)?;
    serde_json::from_str(&text).map_err(io::Error::from)
}

/// Looks up a registry by its exact key, or else by another spelling of it, such as a URL.
fn find_entry<'a>(entries: &'a Value, address: &str) -> Option<&'a Value> {
    if let Some(exact) = entries.get(address) {
        return Some(exact);
    }
    let (_, similar) = entries
        .as_object()?
        .iter()
        .find(|(key, _)| server(key) == server(address))?;
    Some(similar)
}

/// Reads credentials that are stored in the configuration itself. A token takes precedence over a password.
fn from_auths(config: &Value, address: &str) -> Option<Value> {
    let entry = find_entry(&config["auths"], address)?;
    let field = |key: &str| entry[key].as_str().filter(|text| !text.is_empty());
    for key in ["identitytoken", "registrytoken"] {
        if let Some(token) = field(key) {
            return Some(json!({key: token, "serveraddress": address}));
        }
    }

    let pair = match field("auth") {
        Some(encoded) => String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?,
        None => format!("{}:{}", field("username")?, field("password")?),
    };
    let (user, password) = pair.split_once(':')?;
    Some(json!({"username": user, "password": password, "serveraddress": address}))
}

/// Asks a credential helper. Returns `None` if it has nothing for this registry.
fn from_helper(program: &str, address: &str) -> Result<Option<Value>, String> {
    let output = run_helper(program, address).map_err(|e| format!("cannot run {program}: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        // Helpers report a missing entry only by this text.
        return if text.contains("credentials not found") {
            Ok(None)
        } else {
            Err(format!("{program} failed: {}", text.trim()))
        };
    }

    let answer: Value = text.parse().map_err(|e| format!("{program} gave no JSON: {e}"))?;
    Ok(Some(match answer["Username"].as_str() {
        Some("<token>") => json!({"identitytoken": answer["Secret"], "serveraddress": address}),
        user => json!({"username": user, "password": answer["Secret"], "serveraddress": address}),
    }))
}

fn run_helper(program: &str, address: &str) -> io::Result<Output> {
    let mut helper = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = helper.stdin.take() {
        // A helper may answer without reading.
        let _ = stdin.write_all(address.as_bytes());
    }
    helper.wait_with_output()
}

/// Returns the value of the header `X-Registry-Auth` for an image, or `None` without a login.
pub(crate) fn registry_auth(image: &str) -> Result<Option<String>, ApiError> {
    let registry = image::registry(image);
    let unreadable = |why| ApiError::new(Code::Invalid, why, format!("docker login {}", Word(&registry)));
    let login = find(registry).map_err(unreadable)?;
    Ok(login.map(|login| URL_SAFE.encode(login.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_the_docker_command_reads_them() {
        let plain = |user| json!({"username": user, "password": "p:q"});
        for (auths, user) in [
            (json!({"r.example": plain("a")}), Some("a")),
            (json!({"https://r.example/v1/": plain("url")}), Some("url")),
            (
                json!({"https://r.example": plain("url"), "r.example": plain("exact")}),
                Some("exact"),
            ),
            (
                json!({"r.example": {"auth": STANDARD.encode("b:p:q"), "username": "a"}}),
                Some("b"),
            ),
            (
                json!({"r.example": {"auth": "", "username": "a", "password": "p:q"}}),
                Some("a"),
            ),
            (json!({"r.example": {}, "other.example": plain("a")}), None),
        ] {
            let expected = user.map(|user| json!({"username": user, "password": "p:q", "serveraddress": "r.example"}));
            assert_eq!(from_auths(&json!({"auths": auths}), "r.example"), expected, "{auths}");
        }
    }

    #[test]
    fn the_configuration_reads_the_same_however_it_was_saved() {
        let path = env::temp_dir().join(format!("netctl-docker-config-{}", std::process::id()));
        let windows = "\u{feff}{\"auths\": {}}\r\n";
        for saved in [
            windows.as_bytes().to_vec(),
            Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes)),
        ] {
            std::fs::write(&path, saved).unwrap();
            assert_eq!(read_config(&path).unwrap(), json!({"auths": {}}));
        }
        std::fs::remove_file(path).unwrap();
    }
}
