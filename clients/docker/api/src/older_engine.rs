//! Serves clients whose API is newer than dockerd's.

use netd_swarm::{Error, Filters, Result};
use serde_json::json;

use crate::http::{Request, Version};

/// These refuse a server below API 1.44.
const DEMANDING_CLIENTS: [&str; 3] = ["Docker-Client/29.0.", "Docker-Client/29.1.", "Docker-Client/29.2."];
/// Docker's label of a volume without a name.
const ANONYMOUS: &str = "com.docker.volume.anonymous";

/// The oldest version that the request's client accepts in a negotiation.
pub(crate) fn oldest_accepted(request: &Request) -> Version {
    let agent = request.headers.get("User-Agent").unwrap_or_default();
    match DEMANDING_CLIENTS.iter().any(|client| agent.starts_with(client)) {
        true => Version::V1_44,
        false => Version::OLDEST,
    }
}

/// Gives the request the version `served`, and spells out the safe defaults that its client relies on.
pub(crate) async fn translate(mut request: Request, served: Version) -> Result<Request> {
    let asked = request.version.replace(served);
    let loses = |version| request.method == "POST" && served < version && asked >= Some(version);
    if loses(Version::V1_42) && request.segments() == ["volumes", "prune"] {
        spare_named_volumes(&mut request)?;
    } else if loses(Version::V1_44) && request.segments() == ["networks", "create"] {
        let mut body = request.json().await?;
        if let Some(fields) = body.as_object_mut() {
            fields.insert("CheckDuplicate".into(), true.into());
        }
        request = request.with_json(&body);
    }
    Ok(request)
}

fn spare_named_volumes(request: &mut Request) -> Result<()> {
    let filters = Filters::parse(request.query.text("filters"), &["all", "label", "label!"])?;
    let mut labels = filters.values("label").to_vec();
    match filters.values("all").join(",").as_str() {
        "true" | "1" => {}
        "" | "false" | "0" => labels.push(ANONYMOUS.into()),
        other => return Err(Error::invalid(format!("invalid filter 'all={other}'"))),
    }
    let mut older = json!({});
    for (key, values) in [("label", labels.as_slice()), ("label!", filters.values("label!"))] {
        values.iter().for_each(|value| older[key][value] = true.into());
    }
    request.query.set("filters", older);
    Ok(())
}
