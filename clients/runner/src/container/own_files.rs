//! Passes netd-run's own files to a container: its secrets, its configs, and the files in `/etc`.
//!
//! netd-runc, the wrapper around Docker's runtime, binds them. Docker must not know these binds, since it would hand
//! them to any container with `--volumes-from`.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use rustix::fs::StatVfsMountFlags;
use serde_json::{Value, json};

/// The file from which netd-runc reads the binds, as mounts of the OCI runtime specification.
const BINDS_FILE: &str = "binds";

/// The flags that a mount must repeat, because a user namespace may not clear them.
const LOCKED_FLAGS: [(StatVfsMountFlags, &str); 3] = [
    (StatVfsMountFlags::NOSUID, "nosuid"),
    (StatVfsMountFlags::NODEV, "nodev"),
    (StatVfsMountFlags::NOEXEC, "noexec"),
];

/// Returns the path of the link through which netd-runc finds the container's network namespace.
pub(super) fn netns_link(folder: &Path) -> PathBuf {
    folder.join("netns")
}

/// Creates a symbolic link, unless it exists.
pub(super) fn link(target: &Path, link: &Path) -> io::Result<()> {
    match symlink(target, link) {
        // An interrupted start has made it.
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}

/// Moves each bind of a file below `state_dir` from `host_config` to netd-runc's list in the container's `folder`.
pub(super) fn hide_from_docker(host_config: &mut Value, state_dir: &Path, folder: &Path) -> io::Result<()> {
    let mut mounts = Vec::new();
    let mut binds = Vec::new();
    for mount in host_config["Mounts"].as_array().into_iter().flatten() {
        let Some(source) = own_bind_source(mount, state_dir) else {
            mounts.push(mount.clone());
            continue;
        };

        let mut options = vec!["bind", "rprivate", if mount["ReadOnly"] == true { "ro" } else { "rw" }];
        let flags = rustix::fs::statvfs(source)?.f_flag;
        let locked = LOCKED_FLAGS.iter().filter(|(flag, _)| flags.contains(*flag));
        options.extend(locked.map(|(_, option)| option));
        binds.push(json!({"type": "bind", "source": source, "destination": mount["Target"], "options": options}));
    }

    host_config["Mounts"] = mounts.into();
    fs::write(folder.join(BINDS_FILE), Value::from(binds).to_string())
}

/// Returns the source of `mount` if it binds a regular file below `state_dir`.
fn own_bind_source<'a>(mount: &'a Value, state_dir: &Path) -> Option<&'a Path> {
    if mount["Type"] != "bind" {
        return None;
    }
    let source = Path::new(mount["Source"].as_str()?);
    let real = fs::canonicalize(source).ok()?;
    (real.starts_with(state_dir) && real.is_file()).then_some(source)
}

/// Makes netd-runc refuse an ended container, whose namespace and files pass to its task's next one.
pub(super) fn retire(folder: &Path) -> io::Result<()> {
    match fs::remove_file(netns_link(folder)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_learns_only_the_mounts_of_the_service() {
        let state = std::env::temp_dir().canonicalize().unwrap();
        let state = state.join(format!("netd-own-files-{}", std::process::id()));
        let (folder, secret) = (state.join("web"), state.join("secret"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(&secret, "sesame").unwrap();

        let users = json!({"Type": "bind", "Source": std::env::current_exe().unwrap(), "Target": "/tool"});
        let own = json!({"Type": "bind", "Source": secret, "Target": "/run/secrets/a", "ReadOnly": true});
        let mut config = json!({"Mounts": [users, own]});
        hide_from_docker(&mut config, &state, &folder).unwrap();
        assert_eq!(config, json!({"Mounts": [users]}));

        let binds: Value = serde_json::from_slice(&fs::read(folder.join(BINDS_FILE)).unwrap()).unwrap();
        assert_eq!(binds[0]["destination"], "/run/secrets/a");
        assert_eq!(binds[0]["options"][2], "ro");
        fs::remove_dir_all(state).unwrap();
    }
}
