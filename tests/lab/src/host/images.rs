//! Images made from this machine's programs, and a registry for them.

use std::fs;
use std::time::Duration;

use anyhow::Context;
use serde_json::json;

use crate::engine::Engine;
use crate::host::Host;

pub const REGISTRY_USER: &str = "lab";
pub const REGISTRY_PASSWORD: &str = "lab-password";
/// bcrypt of [`REGISTRY_PASSWORD`], at the lowest cost.
const PASSWORD_HASH: &str = "$2b$04$FPaq7JKkpsIPN6qh7x9CRuO2vSipdj0ND33cAKmf1ImxCpIruTCwy";

/// `$1` lists the programs. The other arguments go to `docker import`.
const IMPORT: &str = r#"
root=$(mktemp -d -p /run)
cd $root
chmod 755 .
mkdir -p bin etc root home/app
mkdir -m 1777 tmp
for name in busybox lab-tool $1; do
    program=$(command -v $name)
    cp "$program" bin/
    ldd "$program" 2>/dev/null | grep -o '/[^ ]*' | xargs -r cp --parents -t .
done
# A position-independent Go program, such as Caddy, needs the dynamic loader although ldd names no file for it.
ldd /bin/sh | grep -o '/[^ ]*/ld-[^ ]*' | xargs -r cp --parents -t .
bin/busybox --install bin
printf '%s\n' root:x:0:0::/root:/bin/sh app:x:1000:1000::/home/app:/bin/sh nobody:x:65534:65534::/:/bin/sh > etc/passwd
printf '%s\n' root:x:0: staff:x:50: app:x:1000: nogroup:x:65534: > etc/group
shift
# The same bytes on each host, since netd reports a service whose tasks run different images.
tar -c --sort=name --mtime=@0 . | docker import "$@"
rm -r $root
"#;

impl Host {
    /// Imports an image with busybox, `lab-tool` and `programs` in `/bin`. `changes` are lines of a Dockerfile.
    pub fn import_image(&self, name: &str, programs: &[&str], changes: &[&str]) -> anyhow::Result<()> {
        let programs = programs.join(" ");
        let mut arguments = vec![programs.as_str()];
        arguments.extend(changes.iter().flat_map(|change| ["--change", change]));
        arguments.extend(["-", name]);
        self.script(IMPORT, &arguments).map(drop)
    }

    /// Starts a registry that demands [`REGISTRY_PASSWORD`], and returns its `address:port`.
    pub fn start_registry(&self) -> anyhow::Result<String> {
        let (config, passwords) = (self.folder().join("registry.yml"), self.folder().join("htpasswd"));
        let address = self.at(5000);
        let settings = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": "/run/registry"}},
            "http": {"addr": address},
            "auth": {"htpasswd": {"realm": "lab", "path": passwords}},
        });
        fs::write(&passwords, format!("{REGISTRY_USER}:{PASSWORD_HASH}\n")).context("writing htpasswd")?;
        fs::write(&config, settings.to_string()).context("writing registry.yml")?;
        let program = Engine::V20.programs()?.join("docker-registry");
        let mut registry = self.spawn(
            "registry",
            &[&program.to_string_lossy(), "serve", &config.to_string_lossy()],
        )?;
        registry.line("listening on", Duration::from_secs(30))?;
        self.keep(registry)?;
        Ok(address)
    }

    /// Stores the registry's password in this host's `$DOCKER_CONFIG`.
    pub fn docker_login(&self, registry: &str) -> anyhow::Result<()> {
        self.docker(&format!("login -u {REGISTRY_USER} -p {REGISTRY_PASSWORD} {registry}"))?
            .ok()
            .map(drop)
    }
}
