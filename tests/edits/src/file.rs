//! A stack file, reduced to what matters for data.

use std::collections::{BTreeMap, BTreeSet};

/// Where a database may keep its files. The first path is the `VOLUME` of its image.
pub const DATABASE_PATHS: [&str; 2] = ["/data", "/var/lib/store"];
/// Where the web server, its worker and the sidecar mount the volume that they share.
pub const UPLOADS_PATH: &str = "/uploads";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Needs its directory for itself.
    Database,
    Web,
    /// The web server's image and command, with another variable.
    Worker,
    /// Another image that writes to the web server's volume, as nginx does beside PHP.
    Sidecar,
    /// A job that reads a database's volume.
    Backup,
    /// A job that writes to a database's volume, as a `pre_start` does.
    Import,
}

impl Role {
    pub fn is_job(self) -> bool {
        matches!(self, Role::Backup | Role::Import)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A volume's name, without the stack's prefix.
    Volume(String),
    /// A directory below the root of all binds.
    Bind(String),
    /// A volume on a server, which all nodes reach.
    Export(String),
    /// The service has no mount, and writes to the `VOLUME` of its image.
    Image,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Replicas(u32),
    Global,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub role: Role,
    /// Numbers the rows that the user expects a database to have. It follows renames, and is not in the YAML.
    pub dataset: u32,
    /// Which of several repositories with the same program the image comes from: 0 or 1.
    pub repository: u8,
    /// 0 or 1.
    pub tag: u8,
    pub variables: BTreeMap<String, String>,
    pub source: Source,
    /// The directory within its volume.
    pub subpath: Option<u32>,
    /// Its image exposes a database's port, so netd keeps its replicas apart.
    pub exposes_port: bool,
    /// The path inside the container.
    pub path: &'static str,
    pub mode: Mode,
    pub start_first: bool,
}

/// What a service runs. The caller of [`StackFile::to_yaml`] knows which images exist.
#[derive(Debug, Clone, Default)]
pub struct Program {
    pub image: String,
    /// Empty for the image's own command.
    pub command: Vec<String>,
    /// Further keys of the service, such as `stop_grace_period: 2s`.
    pub extra_lines: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StackFile {
    pub services: BTreeMap<String, Service>,
}

impl StackFile {
    /// Writes the file. Each service finds its path in the variable `DATA_PATH`.
    pub fn to_yaml(&self, bind_root: &str, program_of: impl Fn(&Service) -> Program) -> String {
        let mut lines = vec!["services:".to_owned()];
        let mut volumes = BTreeSet::new();
        for (name, service) in &self.services {
            lines.push(format!("  {name}:"));
            for line in service.yaml_lines(bind_root, program_of(service)) {
                lines.push(format!("    {line}"));
            }
            volumes.extend(match &service.source {
                Source::Volume(name) => Some(format!("  {name}:")),
                Source::Export(name) => Some(format!(
                    "  {name}: {{driver_opts: {{type: nfs, device: 'nas:/{name}'}}}}"
                )),
                Source::Bind(_) | Source::Image => None,
            });
        }

        if !volumes.is_empty() {
            lines.push("volumes:".to_owned());
            lines.extend(volumes);
        }
        lines.join("\n") + "\n"
    }
}

impl Service {
    fn yaml_lines(&self, bind_root: &str, program: Program) -> Vec<String> {
        let mut lines = vec![format!("image: {:?}", program.image)];
        if !program.command.is_empty() {
            lines.push(format!("command: {:?}", program.command));
        }
        lines.extend(program.extra_lines);

        let path = self.path;
        let mut variables = self.variables.clone();
        variables.insert("DATA_PATH".to_owned(), path.to_owned());
        lines.push(format!("environment: {variables:?}"));

        let access = if self.role == Role::Backup { ":ro" } else { "" };
        match &self.source {
            Source::Volume(name) if let Some(subpath) = self.subpath => lines.push(format!(
                "volumes: [{{type: volume, source: {name}, target: {path}, volume: {{subpath: '{subpath}'}}}}]"
            )),
            Source::Volume(name) | Source::Export(name) => lines.push(format!("volumes: [\"{name}:{path}{access}\"]")),
            Source::Bind(directory) => lines.push(format!("volumes: [\"{bind_root}/{directory}:{path}{access}\"]")),
            Source::Image => {}
        }

        lines.push("deploy:".to_owned());
        match self.mode {
            _ if self.role.is_job() => lines.push("  mode: replicated-job".to_owned()),
            Mode::Global => lines.push("  mode: global".to_owned()),
            Mode::Replicas(count) => {
                lines.push(format!("  replicas: {count}"));
                // Replicas on one node would share its volume, and netd takes this program for no database.
                if !self.exposes_port {
                    lines.push("  placement: {max_replicas_per_node: 1}".to_owned());
                }
            }
        }
        if self.start_first {
            lines.push("  update_config: {order: start-first}".to_owned());
        }
        lines
    }
}
