//! Gives a new container that binds Docker's socket the socket through which it is created.

use std::path::{Path, PathBuf};

use netd_swarm::json::{field, field_mut};
use serde_json::Value;

/// Rewrites the body of `POST /containers/create`.
pub(crate) fn redirect(body: &mut Value, socket: &Path) {
    let (socket, shared) = (socket.to_string_lossy(), shared_targets(field(body, "HostConfig")));
    // Below a shared mount, the bind would cover the host's own file.
    let applies = |source: &str, target: &str| {
        resolved(source) == Path::new("/run/docker.sock")
            && !shared.iter().any(|parent| resolved(target).starts_with(parent))
    };
    if let Some(Value::Array(binds)) = field_mut(body, &["HostConfig", "Binds"]) {
        for bind in binds {
            if let Some((source, rest)) = text(bind).split_once(':')
                && applies(source, rest.split_once(':').map_or(rest, |(target, _)| target))
            {
                *bind = format!("{socket}:{rest}").into();
            }
        }
    }
    if let Some(Value::Array(mounts)) = field_mut(body, &["HostConfig", "Mounts"]) {
        for mount in mounts.iter_mut().filter(|mount| field(mount, "Type") == "bind") {
            if applies(text(field(mount, "Source")), text(field(mount, "Target")))
                && let Some(source) = field_mut(mount, &["Source"])
            {
                *source = socket.as_ref().into();
            }
        }
    }
}

/// The targets of the mounts that propagate to the host.
fn shared_targets(config: &Value) -> Vec<PathBuf> {
    let list = |key| field(config, key).as_array().into_iter().flatten();
    let binds = list("Binds").filter_map(|bind| text(bind).split_once(':')?.1.split_once(':'));
    let mounts = list("Mounts").map(|mount| {
        let propagation = field(field(mount, "BindOptions"), "Propagation");
        (text(field(mount, "Target")), text(propagation))
    });
    let shared = binds.chain(mounts).filter(|(_, options)| options.contains("shared"));
    shared.map(|(target, _)| resolved(target)).collect()
}

fn resolved(path: &str) -> PathBuf {
    let path = Path::new(path);
    let below_run = path.strip_prefix("/var/run");
    below_run.map_or_else(|_| path.to_owned(), |rest| Path::new("/run").join(rest))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_binds_of_dockers_socket_change() {
        for (binds, last) in [
            (&["/var/run/docker.sock:/a:ro"][..], "/netd.sock:/a:ro"),
            (&["/run/docker.sock:/a"], "/netd.sock:/a"),
            (&["//var/run/docker.sock:/a"], "/netd.sock:/a"),
            (&["/run/docker.sock"], "/run/docker.sock"),
            (&["/other.sock:/run/docker.sock"], "/other.sock:/run/docker.sock"),
            (
                &["/run:/run:rslave", "/run/docker.sock:/var/run/a"],
                "/netd.sock:/var/run/a",
            ),
            (
                &["/run:/run:ro,rshared", "/run/docker.sock:/var/run/a"],
                "/run/docker.sock:/var/run/a",
            ),
        ] {
            let mut body = json!({"hostconfig": {"Binds": binds}});
            redirect(&mut body, Path::new("/netd.sock"));
            assert_eq!(body["hostconfig"]["Binds"][binds.len() - 1], last);
        }
    }
}
