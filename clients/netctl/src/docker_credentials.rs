//! Reads the credentials that `docker login` has stored, in its config.json or with a credential helper.

use std::{
    env, fs,
    io::{self, Write},
    path::PathBuf,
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
use serde_json::{Value, json};

/// Docker Hub's key in a store of credentials.
const HUB_ADDRESS: &str = "https://index.docker.io/v1/";

/// Returns Docker's `AuthConfig` for one registry.
pub(crate) fn find(registry: &str) -> Result<Option<Value>, String> {
    let home = || env::home_dir().unwrap_or_default().join(".docker");
    let path = env::var_os("DOCKER_CONFIG")
        .map_or_else(home, PathBuf::from)
        .join("config.json");
    let config: Value = match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        config => config.map_err(|e| format!("cannot read {}: {e}", path.display()))?,
    };
    let address = if registry == DOCKER_HUB { HUB_ADDRESS } else { registry };
    let entry = |key: &str| Some(config[key].as_object()?.iter().find(|(a, _)| server(a) == registry)?.1);
    match entry("credHelpers").unwrap_or(&config["credsStore"]).as_str() {
        None | Some("") => Ok(entry("auths").and_then(|entry| from_entry(entry, address))),
        Some(helper) => from_helper(&format!("docker-credential-{helper}"), address),
    }
}

fn from_entry(entry: &Value, address: &str) -> Option<Value> {
    if let Some(token) = entry["identitytoken"].as_str() {
        return Some(json!({"identitytoken": token, "serveraddress": address}));
    }
    let pair = String::from_utf8(STANDARD.decode(entry["auth"].as_str()?).ok()?).ok()?;
    let (user, password) = pair.split_once(':')?;
    Some(json!({"username": user, "password": password, "serveraddress": address}))
}

fn from_helper(program: &str, address: &str) -> Result<Option<Value>, String> {
    let output = run_helper(program, address).map_err(|e| format!("cannot run {program}: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        return match text.contains("credentials not found") {
            true => Ok(None),
            false => Err(format!("{program} failed: {}", text.trim())),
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

/// The header `X-Registry-Auth` for an image.
pub(crate) fn registry_auth(image: &str) -> Result<Option<String>, ApiError> {
    let registry = image::registry(image);
    let unreadable = |why| ApiError::new(Code::Invalid, why, format!("docker login {registry}"));
    let login = find(registry).map_err(unreadable)?;
    Ok(login.map(|login| URL_SAFE.encode(login.to_string())))
}
