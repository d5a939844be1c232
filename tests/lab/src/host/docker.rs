//! dockerd and containerd on a host, as two services that start and end separately.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::{Map, Value, json};

use crate::cgroups;
use crate::engine::{Engine, EngineForm};
use crate::exec::{Output, Process};
use crate::host::Host;
use crate::wait::eventually;

/// Without live-restore, dockerd stops the containers that it finds before it answers.
const READY: Duration = Duration::from_secs(90);

/// Gives the host its own copy of every folder that Docker writes to. `$1` is the run's directory.
const OWN_FOLDERS: &str = r#"
for folder in /etc /usr/local/bin; do
    own=/run/overlays$folder
    mkdir -p $own/upper $own/work
    mount -t overlay -o lowerdir=$folder,upperdir=$own/upper,workdir=$own/work overlay $folder
done
mount --bind "$1/resolv.conf" /etc/resolv.conf
# For userns-remap.
echo nobody:200000:65536 | tee /etc/subuid > /etc/subgid
mkdir -p /etc/docker /etc/containerd /run/docker-data
mount -t tmpfs -o mode=711 tmpfs /run/docker-data
echo '{"data-root": "/run/docker-data", "storage-driver": "overlay2", "insecure-registries": ["198.18.0.0/24"]}' \
    > /etc/docker/daemon.json
echo 'version = 2
root = "/run/containerd-data"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]' \
    > /etc/containerd/config.toml
"#;

/// Mounts the cgroup `$4` at `$3`, where the machine has the root of the hierarchy.
const OWN_CGROUP: &str = r#"
mkdir -p /run/hierarchy $3
mount -t $1 -o $2 $1 /run/hierarchy
mount --bind "/run/hierarchy/$4" $3
umount /run/hierarchy
"#;

#[derive(Debug, Default)]
pub(crate) struct Docker {
    installed: bool,
    has_image: bool,
    dockerd: Option<Process>,
    containerd: Option<Process>,
    api: Option<Process>,
}

impl Docker {
    pub(crate) fn detach(&mut self) {
        self.dockerd
            .iter_mut()
            .chain(&mut self.containerd)
            .chain(&mut self.api)
            .for_each(Process::detach);
    }
}

impl Host {
    /// Puts an engine's programs in the host's PATH and starts nothing. A later call is an upgrade: the data stays.
    pub fn install_docker(&self, engine: Engine) -> anyhow::Result<()> {
        for program in fs::read_dir(engine.programs()?)? {
            link_into(&self.entry.own_bin_dir(), &program?.path())?;
        }
        if let Ok(programs) = Engine::V28.programs() {
            link_into(
                &self.entry.docker_config().join("cli-plugins"),
                &programs.join("docker-compose"),
            )?;
        }
        let mut docker = self.docker_state()?;
        if !docker.installed {
            self.mount_for_docker()?;
            docker.installed = true;
            drop(docker);
            // An upgraded engine keeps its store.
            if engine == Engine::V28 && EngineForm::of_environment()? == EngineForm::ContainerdStore {
                self.configure_docker(
                    json!({"storage-driver": "overlayfs", "features": {"containerd-snapshotter": true}}),
                )?;
            }
        }
        Ok(())
    }

    fn mount_for_docker(&self) -> anyhow::Result<()> {
        self.script(OWN_FOLDERS, &[&self.run_folder()?.to_string_lossy()])?;
        self.mount_cgroups()?;
        // As systemd does. The anchor made all mounts private, so nothing propagates to the machine.
        self.sh("mount --make-rshared /")?.ok().map(drop)
    }

    /// Puts all later commands below a mounted cgroup of version 2, as systemd does. netd's socket hooks need one.
    pub fn enter_cgroup(&self) -> anyhow::Result<()> {
        let unified = cgroups::hierarchies().into_iter().find(|h| h.filesystem == "cgroup2");
        let unified = unified.context("this machine has no cgroup2 below /sys/fs/cgroup")?;
        let own = unified.create(self.run_folder()?, self.name())?;
        self.script(
            OWN_CGROUP,
            &["cgroup2", &unified.options, "/run/cgroup", &own.to_string_lossy()],
        )?;
        let leaf = Path::new(&unified.path).join(own).join("commands");
        fs::create_dir_all(&leaf).with_context(|| format!("making {}", leaf.display()))?;
        self.entry.cgroup.get_or_init(|| leaf);
        Ok(())
    }

    /// Mounts a subtree of the machine's cgroups as the host's `/sys/fs/cgroup`. It is removed with the lab.
    pub fn mount_cgroups(&self) -> anyhow::Result<()> {
        self.sh("mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup")?.ok()?;
        for hierarchy in cgroups::hierarchies() {
            let own = hierarchy.create(self.run_folder()?, self.name())?.display().to_string();
            self.script(
                OWN_CGROUP,
                &[&hierarchy.filesystem, &hierarchy.options, &hierarchy.path, &own],
            )?;
        }
        Ok(())
    }

    fn run_folder(&self) -> anyhow::Result<&Path> {
        self.folder().parent().context("the host is in no run's directory")
    }

    fn ensure_docker_installed(&self) -> anyhow::Result<()> {
        if self.docker_state()?.installed {
            return Ok(());
        }
        self.install_docker(Engine::of_environment()?)
    }

    /// Merges the keys of `settings` into `/etc/docker/daemon.json`, for the next start or reload.
    pub fn configure_docker(&self, settings: Value) -> anyhow::Result<()> {
        self.ensure_docker_installed()?;
        let file = self.path_from_outside("/etc/docker/daemon.json");
        let mut all: Map<String, Value> = serde_json::from_slice(&fs::read(&file)?)?;
        all.append(&mut serde_json::from_value(settings)?);
        fs::write(file, serde_json::to_vec(&all)?).context("writing daemon.json")
    }

    /// Starts containerd and dockerd, and waits for `/run/docker.sock`. The first start imports the image `lab:1`.
    pub fn start_docker(&self) -> anyhow::Result<()> {
        self.start_containerd()?;
        let mut docker = self.docker_state()?;
        ensure!(!runs(&mut docker.dockerd), "dockerd runs already on {}", self.name());
        let argv = ["dockerd", "--containerd", "/run/containerd/containerd.sock"];
        let mut dockerd = self.entry.spawn("dockerd", &argv, &[("NO_PROXY", "*")])?;
        dockerd.line("API listen on", READY)?;
        docker.dockerd = Some(dockerd);
        eventually("dockerd to answer", READY, || self.ping_docker())?;
        if !docker.has_image {
            self.import_image("lab:1", &[], &[])?;
            docker.has_image = true;
        }
        Ok(())
    }

    fn ping_docker(&self) -> anyhow::Result<bool> {
        let mut socket = UnixStream::connect(self.path_from_outside("/run/docker.sock"))?;
        socket.set_read_timeout(Some(READY))?;
        socket.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer)?;
        Ok(answer.ends_with("OK"))
    }

    /// Starts containerd unless it runs, and waits until it serves.
    pub fn start_containerd(&self) -> anyhow::Result<()> {
        self.ensure_docker_installed()?;
        let mut docker = self.docker_state()?;
        if !runs(&mut docker.containerd) {
            let mut containerd = self.spawn("containerd", &["containerd"])?;
            containerd.line("successfully booted", READY)?;
            docker.containerd = Some(containerd);
        }
        Ok(())
    }

    /// Runs Docker's client with the words of `line`.
    pub fn docker(&self, line: &str) -> anyhow::Result<Output> {
        self.sh(&format!("docker {line}"))
    }

    /// Sends SIGHUP to dockerd, which then reads `daemon.json` again.
    pub fn reload_docker(&self) -> anyhow::Result<()> {
        self.with_dockerd(|dockerd| dockerd.signal(Signal::SIGHUP))
    }

    /// dockerd's pid in the lab owner's namespace.
    pub fn dockerd_pid(&self) -> anyhow::Result<u32> {
        self.with_dockerd(|dockerd| dockerd.pid())
    }

    /// Sends SIGKILL to dockerd only.
    pub fn kill_dockerd(&self) -> anyhow::Result<()> {
        self.with_dockerd(|dockerd| end(dockerd, Signal::SIGKILL))
    }

    /// Sends SIGTERM to dockerd and waits for its end. Without live-restore, it stops its containers first.
    pub fn stop_dockerd(&self) -> anyhow::Result<()> {
        self.with_dockerd(|dockerd| end(dockerd, Signal::SIGTERM))
    }

    /// Sends SIGKILL to containerd only; its shims keep running.
    pub fn kill_containerd(&self) -> anyhow::Result<()> {
        self.end_containerd(Signal::SIGKILL)
    }

    /// Sends SIGTERM to containerd and waits for its end.
    pub fn stop_containerd(&self) -> anyhow::Result<()> {
        self.end_containerd(Signal::SIGTERM)
    }

    fn end_containerd(&self, signal: Signal) -> anyhow::Result<()> {
        let containerd = self.docker_state()?.containerd.take();
        end(
            &mut containerd.with_context(|| format!("no containerd on {}", self.name()))?,
            signal,
        )
    }

    fn with_dockerd<T>(&self, act: impl FnOnce(&mut Process) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut docker = self.docker_state()?;
        act(docker
            .dockerd
            .as_mut()
            .with_context(|| format!("no dockerd on {}", self.name()))?)
    }

    /// Starts netd-docker-driver, which runs until the lab ends.
    pub fn start_docker_driver(&self) -> anyhow::Result<()> {
        let mut driver = self.spawn("netd-docker-driver", &["netd-docker-driver"])?;
        driver.line("ready on", READY)?;
        self.keep(driver)
    }

    /// Starts netd-docker-api and waits for its socket.
    pub fn start_docker_api(&self) -> anyhow::Result<()> {
        self.start_docker_api_with(&[])
    }

    pub fn start_docker_api_with(&self, flags: &[&str]) -> anyhow::Result<()> {
        let mut api = self.spawn("netd-docker-api", &[&["netd-docker-api"], flags].concat())?;
        api.line("ready on", READY)?;
        self.docker_state()?.api = Some(api);
        Ok(())
    }

    /// Sends SIGKILL to netd-docker-api.
    pub fn kill_docker_api(&self) -> anyhow::Result<()> {
        let api = self.docker_state()?.api.take();
        end(&mut api.context("netd-docker-api does not run")?, Signal::SIGKILL)
    }

    /// netd-docker-api's pid in the lab owner's namespace.
    pub fn docker_api_pid(&self) -> anyhow::Result<u32> {
        self.docker_state()?
            .api
            .as_ref()
            .context("netd-docker-api does not run")?
            .pid()
    }

    /// A path of this host, as the lab's owner reaches it.
    pub fn path_from_outside(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init_pid()).into()
    }

    fn docker_state(&self) -> anyhow::Result<MutexGuard<'_, Docker>> {
        self.docker
            .lock()
            .map_err(|_| anyhow::anyhow!("another step of this lab panicked"))
    }
}

fn runs(process: &mut Option<Process>) -> bool {
    process.as_mut().is_some_and(|process| process.ended().is_none())
}

/// Spares `nsenter`, so that it reaps the daemon: dockerd refuses to start while its pid file names a zombie.
fn end(daemon: &mut Process, signal: Signal) -> anyhow::Result<()> {
    daemon.signal(signal)?;
    // nsenter stops itself when its child is stopped, and must be woken to reap it.
    daemon.resume();
    daemon.wait(READY).map(drop)
}

fn link_into(folder: &Path, program: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("making {}", folder.display()))?;
    let link = folder.join(program.file_name().unwrap_or_default());
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(program, &link).with_context(|| format!("making {}", link.display()))
}
