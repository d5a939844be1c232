//! Redirects a new container's mount of Docker's socket to the socket through which the container is created.
//!
//! A tool in that container then sees netd's cluster, instead of the plain dockerd.

use std::path::{Path, PathBuf};

use netd_swarm::json::{field, field_mut};
use serde_json::Value;

/// Rewrites the body of `POST /containers/create`, in both of Docker's notations for a bind mount.
pub(crate) fn redirect(body: &mut Value, socket: &Path) {
    let socket = socket.to_string_lossy();
    let shared = shared_targets(field(body, "HostConfig"));

    // An item of `Binds` is `SOURCE:TARGET[:OPTIONS]`.
    if let Some(Value::Array(binds)) = field_mut(body, &["HostConfig", "Binds"]) {
        for bind in binds {
            let Some((source, rest)) = text(bind).split_once(':') else {
                continue;
            };
            let target = rest.split_once(':').map_or(rest, |(target, _)| target);
            if should_redirect(source, target, &shared) {
                *bind = format!("{socket}:{rest}").into();
            }
        }
    }

    if let Some(Value::Array(mounts)) = field_mut(body, &["HostConfig", "Mounts"]) {
        for mount in mounts.iter_mut().filter(|mount| field(mount, "Type") == "bind") {
            if should_redirect(text(field(mount, "Source")), text(field(mount, "Target")), &shared)
                && let Some(source) = field_mut(mount, &["Source"])
            {
                *source = socket.as_ref().into();
            }
        }
    }
}

fn should_redirect(source: &str, target: &str, shared_targets: &[PathBuf]) -> bool {
    // Below a shared mount, the bind would propagate back and cover the host's own file.
    let is_below_shared = shared_targets
        .iter()
        .any(|parent| resolve_var_run(target).starts_with(parent));
    resolve_var_run(source) == Path::new("/run/docker.sock") && !is_below_shared
}

/// Returns the targets of the mounts that propagate to the host.
fn shared_targets(config: &Value) -> Vec<PathBuf> {
    let mut targets = Vec::new();
    for bind in field(config, "Binds").as_array().into_iter().flatten() {
        if let Some((_source, rest)) = text(bind).split_once(':')
            && let Some((target, options)) = rest.split_once(':')
            && options.contains("shared")
        {
            targets.push(resolve_var_run(target));
        }
    }
    for mount in field(config, "Mounts").as_array().into_iter().flatten() {
        let propagation = field(field(mount, "BindOptions"), "Propagation");
        if text(propagation).contains("shared") {
            targets.push(resolve_var_run(text(field(mount, "Target"))));
        }
    }
    targets
}

/// Replaces a leading `/var/run` with `/run`, to which it is a link.
fn resolve_var_run(path: &str) -> PathBuf {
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
