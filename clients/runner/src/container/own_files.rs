//! Binds netd-run's own files into a container through links in the container's folder.
//!
//! When a container ends, its task's namespace, resolv.conf and secrets pass to the next container or are deleted.
//! The ended container may stay for inspection, and must not reach them any more. But `docker cp` fails unless the
//! source of each bind exists. With links in between, [`retire`] can put empty files in their place.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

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

/// Makes each bind of a file below `state_dir` go through `folder`. With `selinux`, Docker relabels those files.
pub(super) fn redirect(host_config: &mut Value, state_dir: &Path, folder: &Path, selinux: bool) -> io::Result<()> {
    let mut mounts = Vec::new();
    let mut binds = Vec::new();
    for (number, mount) in host_config["Mounts"].as_array().into_iter().flatten().enumerate() {
        let Some(file) = own_bind_source(mount, state_dir) else {
            mounts.push(mount.clone());
            continue;
        };

        let mut source = file.to_owned();
        if !file.starts_with(folder) {
            source = folder.join(format!("bind-{number}"));
            link(file, &source)?;
        }

        let mut mount = mount.clone();
        mount["Source"] = json!(source.to_string_lossy());
        match selinux {
            true => binds.push(relabelling_bind(&mount)?),
            false => mounts.push(mount),
        }
    }

    host_config["Mounts"] = mounts.into();
    host_config["Binds"] = binds.into();
    Ok(())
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

/// Formats `mount` for `HostConfig.Binds`. Only that older form takes `Z`, which gives the file the container's
/// private SELinux label.
fn relabelling_bind(mount: &Value) -> io::Result<String> {
    let [source, target] = ["Source", "Target"].map(|key| mount[key].as_str().unwrap_or_default());
    if source.contains(':') || target.contains(':') {
        let why = format!("Docker cannot label {source} at {target} for SELinux; hint: use paths without a colon");
        return Err(io::Error::other(why));
    }
    let access = if mount["ReadOnly"] == true { "ro" } else { "rw" };
    Ok(format!("{source}:{target}:{access},Z"))
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Disconnects an ended container from its task's files. Of its binds' `sources`, empty files replace the links
/// in `folder`, and whatever a reboot has removed there.
pub(super) fn retire<'a>(folder: &Path, sources: impl Iterator<Item = &'a Path>) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    remove_if_exists(&netns_link(folder))?;

    for source in sources.filter(|source| source.starts_with(folder)) {
        if !fs::symlink_metadata(source).is_ok_and(|file| file.is_file()) {
            remove_if_exists(source)?;
            fs::create_dir_all(source.parent().unwrap_or(folder))?;
            fs::write(source, "")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_files_are_relabelled_and_an_ended_container_loses_them() {
        let state = std::env::temp_dir().canonicalize().unwrap();
        let state = state.join(format!("netd-own-files-{}", std::process::id()));
        let (folder, secret) = (state.join("web"), state.join("secret"));
        let (hosts, linked) = (folder.join("hosts"), folder.join("bind-1"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(&secret, "sesame").unwrap();
        fs::write(&hosts, "names").unwrap();
        let users = json!({"Type": "bind", "Source": std::env::current_exe().unwrap(), "Target": "/tool"});
        let mut config = json!({"Mounts": [
            users,
            {"Type": "bind", "Source": secret, "Target": "/run/secrets/a", "ReadOnly": true},
            {"Type": "bind", "Source": hosts, "Target": "/etc/hosts", "ReadOnly": false},
        ]});
        redirect(&mut config, &state, &folder, true).unwrap();
        let binds = [
            format!("{}:/run/secrets/a:ro,Z", linked.display()),
            format!("{}:/etc/hosts:rw,Z", hosts.display()),
        ];
        assert_eq!(config, json!({"Mounts": [users], "Binds": binds}));
        let read = |path| fs::read_to_string(path).unwrap();
        assert_eq!(read(&linked), "sesame");
        retire(&folder, [&*linked, &*hosts].into_iter()).unwrap();
        assert_eq!([&linked, &hosts, &secret].map(read), ["", "names", "sesame"]);
        fs::remove_dir_all(state).unwrap();
    }
}
