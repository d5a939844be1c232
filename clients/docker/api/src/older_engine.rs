//! Serves clients whose API version is newer than the local dockerd's.
//!
//! Their requests are forwarded with dockerd's version. Where that version has a more dangerous default than the
//! client expects, the request is rewritten to ask for the newer behaviour explicitly.

use netd_swarm::{Error, Filters, Result};
use serde_json::json;

use crate::http::{Request, Version};

/// The user agents of the clients that refuse a server below API 1.44.
const DEMANDING_CLIENTS: [&str; 3] = ["Docker-Client/29.0.", "Docker-Client/29.1.", "Docker-Client/29.2."];
/// Docker's label of a volume without a name.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// Returns the oldest version that the request's client accepts in a negotiation.
pub(crate) fn oldest_accepted(request: &Request) -> Version {
    let agent = request.headers.get("User-Agent").unwrap_or_default();
    if DEMANDING_CLIENTS.iter().any(|client| agent.starts_with(client)) {
        Version::V1_44
    } else {
        Version::OLDEST
    }
}

/// Gives the request the version `served`, and spells out the safe defaults that its client relies on.
pub(crate) async fn translate(mut request: Request, served: Version) -> Result<Request> {
    let requested = request.version.replace(served);
    if request.method != "POST" {
        return Ok(request);
    }

    let is_downgraded_below = |version| served < version && requested >= Some(version);
    if is_downgraded_below(Version::V1_42) && request.segments() == ["volumes", "prune"] {
        spare_named_volumes(&mut request)?;
    } else if is_downgraded_below(Version::V1_44) && request.segments() == ["networks", "create"] {
        // Before API 1.44, dockerd allows a second network of the same name by default.
        let mut body = request.json().await?;
        if let Some(fields) = body.as_object_mut() {
            fields.insert("CheckDuplicate".into(), true.into());
        }
        request = request.with_json(&body);
    }
    Ok(request)
}

/// Limits a prune to anonymous volumes, unless the client asks for `all`. Before API 1.42, it takes named ones too.
fn spare_named_volumes(request: &mut Request) -> Result<()> {
    let filters = Filters::parse(request.query.text("filters"), &["all", "label", "label!"])?;
    let mut labels = filters.values("label").to_vec();
    match filters.values("all").join(",").as_str() {
        "true" | "1" => {}
        "" | "false" | "0" => labels.push(ANONYMOUS_LABEL.into()),
        other => return Err(Error::invalid(format!("invalid filter 'all={other}'"))),
    }

    let mut older_filters = json!({});
    for (key, values) in [("label", labels.as_slice()), ("label!", filters.values("label!"))] {
        for value in values {
            older_filters[key][value] = true.into();
        }
    }
    request.query.set("filters", older_filters);
    Ok(())
}
