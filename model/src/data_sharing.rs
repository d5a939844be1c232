//! The terms of the rules for two writers: which mounts they guard, what a program is, and who may share files.
//!
//! [`crate::handover`] and [`crate::rivalry`] build on these. netd-run's module `data_guard` enforces the rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::{
    Intent, Name, ServiceSpec, pushed_image,
    spec::{Mount, MountKind, RunSpec, image},
    storage::Storage,
};

/// The label that lets other services run a service's program on its files.
pub const SHARE_LABEL: &str = "netd.share-data";

/// What well-known images append to their own name to name their server.
const SERVER_SUFFIXES: [&str; 7] = ["", "d", "d_safe", "d-safe", "-server", "-foreground", "-fpm"];

/// The names of images and of their servers, grouped by the files that they can open.
const DATABASE_FAMILIES: [&[&str]; 4] = [
    &[
        "postgres",
        "postgresql",
        "postgis",
        "pgvector",
        "timescaledb",
        "timescaledb-ha",
        "pgautoupgrade",
    ],
    &[
        "mysql",
        "mysqld",
        "mysql-server",
        "mariadb",
        "mariadbd",
        "percona",
        "percona-server",
    ],
    &[
        "redis",
        "redis-server",
        "redis-stack",
        "redis-stack-server",
        "valkey",
        "valkey-server",
        "keydb",
    ],
    &[
        "mongo",
        "mongod",
        "mongodb",
        "mongodb-community-server",
        "percona-server-mongodb",
    ],
];

/// An annotation in which a deployment lists other services, separated by commas.
///
/// These are not stored fields, because they must also work in a cluster whose upgrade is not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// Similar services that were in the stack, but not in its file, when this service was deployed.
    Replaces,
    /// Services that `netctl stack deploy --share-data` has allowed beside this one. Its own name stands for the
    /// containers that netd does not run.
    SharesWith,
}

impl Relation {
    pub fn annotation(self) -> &'static str {
        match self {
            Relation::Replaces => "netd.stack.replaces",
            Relation::SharesWith => "netd.stack.shares-data-with",
        }
    }

    /// The services that `spec` lists. Skips invalid names, since any client can write an annotation.
    pub fn read(self, spec: &ServiceSpec) -> BTreeSet<Name> {
        let text = spec.annotations.get(self.annotation()).map_or("", String::as_str);
        text.split(',').filter_map(|name| name.parse().ok()).collect()
    }

    /// Stores the list. An empty one has no annotation.
    pub fn write(self, spec: &mut ServiceSpec, services: &BTreeSet<Name>) {
        if services.is_empty() {
            spec.annotations.remove(self.annotation());
        } else {
            let names = Vec::from_iter(services.iter().map(Name::as_str));
            spec.annotations.insert(self.annotation().to_owned(), names.join(","));
        }
    }
}

/// Whether [`SHARE_LABEL`] is true. As with netd's other labels, that of the service wins over that of its containers.
pub fn has_share_label(spec: &ServiceSpec) -> bool {
    let of_containers = spec.run().container_labels.get(SHARE_LABEL);
    let Some(value) = spec.labels.get(SHARE_LABEL).or(of_containers) else {
        return false;
    };

    // In a list of labels, a stack file's quotes become part of the value.
    let value = value.trim().trim_matches(['"', '\'']).to_ascii_lowercase();
    matches!(value.as_str(), "true" | "yes" | "on" | "1")
}

/// Whether another task could destroy the files of `mount` by writing there too.
pub fn is_guarded(mount: &Mount) -> bool {
    // Each start gets another id, and so another source.
    let is_of_one_run = mount.source.contains("{{.Task.ID");
    !is_of_one_run && !matches!(Storage::of(mount), Storage::None | Storage::Socket)
}

/// The mounts through which a task can change data.
pub fn written_mounts(run: &RunSpec) -> impl Iterator<Item = &Mount> {
    run.mounts.iter().filter(|mount| !mount.read_only && is_guarded(mount))
}

/// The volume or path of a mount, with its subpath. Empty for an unnamed volume.
pub fn source_of(mount: &Mount) -> String {
    match mount.subpath.as_deref() {
        Some(subpath) if !mount.source.is_empty() => format!("{}/{subpath}", mount.source),
        _ => mount.source.clone(),
    }
}

/// The [sources](source_of) of the [`written_mounts`].
pub fn written_sources(run: &RunSpec) -> BTreeSet<String> {
    written_mounts(run).map(source_of).collect()
}

/// The directory, export or device that the driver options of a volume name. A renamed stack gives its volumes new
/// names, but their options still lead to the same files.
pub fn device_of(options: &BTreeMap<String, String>) -> Option<String> {
    let option = |key: &str| options.get(key).map_or("", String::as_str);
    let device = option("device");
    if device.is_empty() || option("type") == "tmpfs" {
        return None;
    }

    // NFS takes `addr=SERVER` with `:/EXPORT`, or `SERVER:/EXPORT` alone.
    let address = option("o").split(',').find_map(|flag| flag.strip_prefix("addr="));
    let server = address.filter(|_| device.starts_with(':')).unwrap_or_default();
    Some(format!("{server}{device}"))
}

/// The variables that the user has given to a service.
///
/// Templates stay unexpanded, since `{{.Service.Name}}` would make a renamed service look like another program.
pub fn user_variables(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    let all = spec.env.iter();
    all.filter(|(key, _)| *key != ServiceSpec::RESTART && *key != ServiceSpec::RULES)
}

/// Returns a text that two services have in common if their tasks get the same volumes, binds, secrets and configs.
///
/// Such services differ only in name, unless their programs or variables differ. Ports, labels and placement are left
/// out, since they do not change what a program does with its files. So are the paths inside the task.
pub fn describe_inputs(spec: &ServiceSpec) -> String {
    let run = spec.run();
    let [secrets, configs] =
        [&run.secrets, &run.configs].map(|files| BTreeSet::from_iter(files.iter().map(|file| &file.source)));
    let sources = BTreeSet::from_iter(run.mounts.iter().filter(|mount| is_guarded(mount)).map(source_of));
    serde_json::json!([sources, secrets, configs]).to_string()
}

/// What a task executes, without the version of its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Program<'a> {
    /// The image's registry and its name there. `None` for a process of the host.
    repository: Option<(&'a str, &'a str)>,
    entrypoint: Option<&'a [String]>,
    command: &'a [String],
}

impl<'a> Program<'a> {
    pub fn new(run: &'a RunSpec, command: &'a [String]) -> Self {
        Program {
            repository: run.image.as_deref().map(split_repository),
            entrypoint: run.entrypoint.as_deref(),
            command,
        }
    }

    pub fn of(spec: &'a ServiceSpec) -> Self {
        Program::new(spec.run(), &spec.command)
    }

    /// Returns a hash that equal programs share. Nodes store it, so all releases must agree on it.
    pub fn digest(&self) -> String {
        let parts = serde_json::json!([self.repository, self.entrypoint, self.command]);
        crate::intent::object_id(&parts.to_string())
    }

    /// Whether both are equal, or start their image's own server with different options.
    pub fn is_same_server(&self, other: &Program<'_>) -> bool {
        let starts_server = |program: &Program<'_>| program.entrypoint.is_none() && program.runs_default_of_image();
        self == other || (self.repository == other.repository && starts_server(self) && starts_server(other))
    }

    /// Like [`Program::is_same_server`], but the images may also be mirrors or forks of one well-known database.
    pub fn is_same_database(&self, other: &Program<'_>) -> bool {
        self.is_same_server(other)
            || self
                .database_family()
                .is_some_and(|own| other.database_family() == Some(own))
    }

    /// Returns `None` for another image, and for a sidecar with its own command.
    fn database_family(&self) -> Option<&'static [&'static str]> {
        let (_, path) = self.repository?;
        let family = family_of(path.rsplit('/').next()?)?;
        let starts_server = match self.leading_words() {
            [] => true,
            [program] => family.contains(&program.as_str()),
            [program, config] => family.contains(&program.as_str()) && config.starts_with('/'),
            _ => false,
        };
        (starts_server && self.entrypoint.is_none()).then_some(family)
    }

    /// Whether a rename of its service could turn `self` into `other`, together with a change of its options.
    ///
    /// They may also differ in the name of a pushed image, because a build names the image after its service.
    ///
    /// This is a guess, which `DataRules::Stay` does not need. Under other rules it decides which tasks wait, so a
    /// change would either stop or endanger services that work today.
    pub fn survives_rename_as(&self, other: &Program<'_>) -> bool {
        let is_same_image = self.repository == other.repository || (self.is_pushed() && other.is_pushed());
        is_same_image && self.entrypoint == other.entrypoint && self.has_same_role_as(other)
    }

    /// Whether the commands differ at most in their options.
    fn has_same_role_as(&self, other: &Program<'_>) -> bool {
        let both_run_default = self.runs_default_of_image() && other.runs_default_of_image();
        // An image's own server has no subcommands, but a custom entry point such as `celery` may have some.
        if both_run_default && self.entrypoint.is_none() {
            return true;
        }
        if !both_run_default && self.leading_words() != other.leading_words() {
            return false;
        }

        // `celery -A app worker` is not `celery -A app beat`. A word might also be an option's second value, so one
        // that only one of the commands has proves nothing.
        !(self.has_subcommand_missing_in(other) && other.has_subcommand_missing_in(self))
    }

    /// The words before the first option, which choose what runs, as `rails server` does in `rails server -p 80`.
    fn leading_words(&self) -> &[String] {
        match self.command.split(|word| is_option(word)).next().unwrap_or_default() {
            // Their options choose what runs, as in `sh -c SCRIPT` or `python -m worker`.
            [program] if is_interpreter(program) => self.command,
            words => words,
        }
    }

    /// True without a command, for options alone such as `--appendonly yes`, and for the server that is named after its
    /// image, as in `postgres -c fsync=on`, `mysqld` or `redis-server`.
    fn runs_default_of_image(&self) -> bool {
        match self.leading_words() {
            [] => true,
            [program] if !is_interpreter(program) => {
                let image_name = self.repository.and_then(|(_, path)| path.rsplit('/').next());
                let suffix = image_name.and_then(|name| program.strip_prefix(name));
                suffix.is_some_and(|suffix| SERVER_SUFFIXES.contains(&suffix))
            }
            _ => false,
        }
    }

    /// Whether a word that is neither an option nor the value of one appears nowhere in the command of `other`.
    fn has_subcommand_missing_in(&self, other: &Program<'_>) -> bool {
        self.command.array_windows().any(|[previous, word]| {
            let is_value = is_option(previous) && !previous.contains('=');
            !is_value && word.starts_with(char::is_alphabetic) && !other.command.contains(word)
        })
    }

    fn is_pushed(&self) -> bool {
        let pushed_registry = pushed_image::PREFIX.trim_end_matches('/');
        self.repository.is_some_and(|(registry, _)| registry == pushed_registry)
    }
}

/// Returns the family of databases to which an image or a program of this name belongs.
fn family_of(name: &str) -> Option<&'static [&'static str]> {
    DATABASE_FAMILIES.into_iter().find(|family| family.contains(&name))
}

fn is_option(word: &str) -> bool {
    word.starts_with('-')
}

fn is_interpreter(program: &str) -> bool {
    let name = program.rsplit('/').next().unwrap_or(program);
    let without_version = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    [
        "sh", "ash", "bash", "dash", "java", "node", "perl", "php", "python", "ruby",
    ]
    .contains(&without_version)
}

/// Returns the same pair for `postgres`, `postgres:17@sha256:...` and `docker.io/library/postgres:16`.
fn split_repository(reference: &str) -> (&str, &str) {
    let registry = image::registry(reference);
    let tagged = image::without_digest(reference);

    let path = match tagged.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => path,
        _ => tagged,
    };
    let name = path.split_once(':').map_or(path, |(name, _tag)| name);

    match name.strip_prefix("library/") {
        Some(official) if registry == image::DOCKER_HUB => (registry, official),
        _ => (registry, name),
    }
}

/// Whether both write at one target to sources that could be the same files.
pub(crate) fn may_write_same_files(first: &RunSpec, second: &RunSpec) -> bool {
    written_mounts(first).any(|mount| {
        written_mounts(second)
            .any(|theirs| Path::new(&mount.target) == Path::new(&theirs.target) && may_have_same_source(mount, theirs))
    })
}

/// Whether two mounts could lead to the same files.
///
/// Only the node can tell: a path may lead through a link, and a volume may be another name of a directory or of a
/// server's export. Two volumes that a stack creates without options are known to differ by their names alone.
pub fn may_have_same_source(first: &Mount, second: &Mount) -> bool {
    first.source == second.source || !(is_plain_volume(first) && is_plain_volume(second))
}

/// Whether a stack creates this volume, without driver options or a template in its name.
///
/// An external volume has no labels in the specification, and may have been created with any options.
fn is_plain_volume(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume
        && !mount.labels.is_empty()
        && mount.driver_options.is_empty()
        && !mount.source.contains("{{")
}

/// The services that have a similar one in the cluster, each with its index.
pub fn services_with_similar(intent: &Intent) -> BTreeMap<Name, u32> {
    let mut by_program: BTreeMap<Program<'_>, Vec<_>> = BTreeMap::new();
    for (name, service) in intent.services.iter() {
        if written_mounts(service.spec.run()).next().is_some() {
            by_program
                .entry(Program::of(&service.spec))
                .or_default()
                .push((name, service));
        }
    }

    let mut found = BTreeMap::new();
    for group in by_program.values() {
        for (name, service) in group {
            let mut others = group.iter().filter(|(other_name, _)| other_name != name);
            if others.any(|(_, other)| may_write_same_files(service.spec.run(), other.spec.run())) {
                found.insert(Name::clone(name), service.index);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use crate::intent::Service;

    use super::*;

    fn service(image: &str, volume: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.run_mut().image = Some(image.to_owned());
        spec.run_mut().mounts.push(Mount {
            source: volume.to_owned(),
            target: "/data".to_owned(),
            labels: [("com.docker.stack.namespace".to_owned(), "shop".to_owned())].into(),
            ..Mount::default()
        });
        spec
    }

    fn are_similar(one: &ServiceSpec, other: &ServiceSpec) -> bool {
        Program::of(one).survives_rename_as(&Program::of(other))
    }

    #[test]
    fn a_repository_has_many_spellings_and_versions() {
        for (one, other, is_similar) in [
            ("postgres", "postgres:17", true),
            ("postgres:16@sha256:00", "docker.io/library/postgres:17", true),
            ("index.docker.io/team/db", "team/db:2", true),
            ("host:5000/db", "host:5000/db:2", true),
            ("netd.invalid/shop-db:00", "netd.invalid/shop-postgres:11", true),
            ("host:5000/db", "host:5001/db", false),
            ("team/db", "db", false),
            ("nginx", "php", false),
        ] {
            let found = are_similar(&service(one, "data"), &service(other, "data"));
            assert_eq!(found, is_similar, "{one} and {other}");
        }
    }

    #[test]
    fn a_rename_may_change_the_options_of_a_program_but_not_its_role() {
        for (image, one, other, is_similar) in [
            ("postgres", "", "postgres -c max_connections=50", true),
            ("mysql:8", "--skip-log-bin", "mysqld --max-connections=9", true),
            ("mysql", "", "mysqld_safe --user=mysql", true),
            ("team/redis", "redis-server --save 9", "", true),
            ("shop", "rails server -p 80", "rails server -p 81", true),
            ("shop", "celery -A app worker", "celery -A app worker -c 4", true),
            ("shop", "gunicorn --reload app", "gunicorn -w 4 app", true),
            (
                "redis",
                "redis-server --rename-command A B",
                "--rename-command A C",
                true,
            ),
            ("shop", "celery -A app worker", "celery -A app beat", false),
            ("shop", "", "shop-worker", false),
            ("mysql", "", "mysqldump -A", false),
            ("shop", "rails server", "rails jobs:work", false),
            ("shop", "", "sidekiq -q mail", false),
            ("python", "python3 -m web", "python3 -m worker", false),
            ("postgres", "", "/bin/sh -c pg_dump", false),
            ("postgres", "", "pg_basebackup -D /backup", false),
        ] {
            let [one, other] = [one, other].map(|command| ServiceSpec {
                command: command.split_whitespace().map(str::to_owned).collect(),
                ..service(image, "data")
            });
            assert_eq!(
                are_similar(&one, &other),
                is_similar,
                "{:?} and {:?}",
                one.command,
                other.command
            );
        }
    }

    #[test]
    fn a_command_that_is_named_after_a_pushed_image_survives_its_rename() {
        let [one, other] =
            [("shop-api", "shop-api"), ("shop-backend", "shop-api --port 81")].map(|(image, command)| ServiceSpec {
                command: command.split_whitespace().map(str::to_owned).collect(),
                ..service(&format!("netd.invalid/{image}"), "data")
            });
        assert!(are_similar(&one, &other));
    }

    #[test]
    fn a_custom_entry_point_may_have_subcommands() {
        let [worker, beat] = ["worker", "beat"].map(|subcommand| {
            let mut spec = service("shop", "data");
            spec.run_mut().entrypoint = Some(vec!["celery".to_owned()]);
            spec.command = ["-A", "app", subcommand].map(str::to_owned).into();
            spec
        });
        assert!(!are_similar(&worker, &beat));
    }

    #[test]
    fn only_services_with_a_similar_one_are_listed() {
        let mut intent = Intent::default();
        let services = [
            ("a", service("app", "files")),
            ("b", service("app:2", "files")),
            ("own-volume", service("app", "other")),
            ("own-image", service("backup", "files")),
        ];
        for ((name, spec), index) in services.into_iter().zip(1..) {
            let service = Service {
                index,
                spec,
                ..Service::default()
            };
            intent.services.insert(name.parse().unwrap(), service);
        }

        let expected = [("a".parse().unwrap(), 1), ("b".parse().unwrap(), 2)];
        assert_eq!(services_with_similar(&intent), expected.into());
    }

    #[test]
    fn only_a_true_label_shares() {
        for (value, shares) in [
            ("true", true),
            ("'Yes'", true),
            ("false", false),
            ("", false),
            ("db", false),
        ] {
            let mut spec = ServiceSpec::default();
            spec.labels.insert(SHARE_LABEL.to_owned(), value.to_owned());
            assert_eq!(has_share_label(&spec), shares, "{value:?}");
        }
    }
}
