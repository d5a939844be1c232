//! The edits of stack files.
//!
//! Unless the databases expose their port, two arrangements never arise, because no rule can tell them from ordinary
//! sharing: two databases of one file on one source that differ in more than their names, and databases of two stacks on
//! one bind with different repositories.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{DATABASE_PATHS, Mode, Rng, Role, Service, Source, StackFile, UPLOADS_PATH};

const FIRST_STACK: &str = "prod";
const SECOND_STACK: &str = "staging";
const MAX_SERVICES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Leaves the file as it is.
    Nothing,
    Variable,
    Tag,
    Repository,
    /// Mounts the same source at another path.
    Path,
    /// Renames the service, and changes these other things with it.
    Rename {
        path: bool,
        repository: bool,
        variable: bool,
    },
    /// A change between replicas and global can be deployed only once the service or its stack has been removed.
    Mode(Mode),
    /// Switches between start-first and stop-first.
    UpdateOrder,
    NewVolume,
    NewBind,
    /// The database gets another directory within its volume.
    NewSubpath,
    /// The database gets a new source, and a new sidecar or job writes to that too.
    NewSharedSource {
        writer: Role,
        is_bind: bool,
        at_same_path: bool,
    },
    DropMount,
    /// The database gets a new volume, and a new service with one more variable gets the former source.
    MajorUpgrade,
    /// Copies a database under another name, with the same source.
    Paste,
    /// Creates the edit's stack from the first stack's file, with another variable.
    CopyStack,
    Add(Role),
    Remove,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    pub stack: String,
    /// The service's first name. A rename only adds a suffix, so an edit still applies if earlier ones are left out.
    pub service: String,
    pub change: Change,
    /// Makes the edit's new names, values and datasets unique.
    serial: u32,
}

/// A user's stack files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Project {
    /// The file of each stack.
    pub files: BTreeMap<String, StackFile>,
    /// The binds that both stacks have had.
    copied_binds: BTreeSet<Source>,
    databases_expose_port: bool,
    last_serial: u32,
}

impl Edit {
    /// Draws an edit that applies to `project`.
    pub fn random(rng: &mut Rng, project: &Project) -> Edit {
        Edit::draw(rng, project, Change::random)
    }

    /// Like [`Edit::random`], but often a [`Change::NewSharedSource`], which that one never draws.
    pub fn random_with_shared_sources(rng: &mut Rng, project: &Project) -> Edit {
        Edit::draw(rng, project, |rng| {
            if !rng.percent(25) {
                return Change::random(rng);
            }
            Change::NewSharedSource {
                writer: *rng.pick(&[Role::Sidecar, Role::Import]),
                is_bind: rng.percent(30),
                at_same_path: rng.percent(40),
            }
        })
    }

    /// Like [`Edit::random`], but often scales a database, or changes its subpath.
    pub fn random_with_scaling(rng: &mut Rng, project: &Project) -> Edit {
        Edit::draw(rng, project, |rng| match rng.below(10) {
            0 | 1 => Change::Mode(Mode::Replicas(rng.below(5) as u32)),
            2 => Change::NewSubpath,
            _ => Change::random(rng),
        })
    }

    fn draw(rng: &mut Rng, project: &Project, draw_change: fn(&mut Rng) -> Change) -> Edit {
        loop {
            let (stack, file) = *rng.pick(&Vec::from_iter(&project.files));
            let service = *rng.pick(&Vec::from_iter(file.services.keys()));
            let change = draw_change(rng);
            let stack = if change == Change::CopyStack {
                SECOND_STACK
            } else {
                stack
            };

            let edit = Edit {
                stack: stack.to_owned(),
                service: first_name(service).to_owned(),
                change,
                serial: project.last_serial + 1,
            };
            if project.clone().apply(&edit) {
                return edit;
            }
        }
    }
}

impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "edit {} of {}_{}: {:?}",
            self.serial, self.stack, self.service, self.change
        )
    }
}

impl Change {
    fn random(rng: &mut Rng) -> Change {
        match rng.below(28) {
            0 => Change::Nothing,
            1..=3 => Change::Variable,
            4 => Change::Tag,
            5 => Change::Repository,
            6 => Change::Path,
            7..=10 => Change::Rename {
                path: rng.percent(25),
                repository: rng.percent(25),
                variable: rng.percent(25),
            },
            11..=14 => Change::Mode(random_mode(rng)),
            15 => Change::UpdateOrder,
            16 => Change::NewVolume,
            17 => Change::NewBind,
            18 => Change::DropMount,
            19..=20 => Change::MajorUpgrade,
            21 => Change::Paste,
            22 => Change::CopyStack,
            23..=25 => Change::Add(*rng.pick(&[Role::Database, Role::Web, Role::Worker, Role::Sidecar, Role::Backup])),
            _ => Change::Remove,
        }
    }

    fn applies_to(self, role: Role) -> bool {
        match self {
            Change::Nothing | Change::Variable | Change::Tag | Change::CopyStack | Change::Add(_) | Change::Remove => {
                true
            }
            Change::Rename { path: false, .. } | Change::Mode(Mode::Replicas(_)) | Change::UpdateOrder => {
                !role.is_job()
            }
            _ => role == Role::Database,
        }
    }
}

impl Project {
    /// Draws one file with a database, and sometimes a web server and its worker.
    pub fn random(rng: &mut Rng) -> Project {
        let sources = [
            Source::Volume("data".to_owned()),
            Source::Bind("data".to_owned()),
            Source::Image,
        ];
        let database = Service {
            source: rng.pick(&sources).clone(),
            mode: random_mode(rng),
            start_first: rng.percent(30),
            ..new_service(Role::Database, 0)
        };

        let mut services = BTreeMap::from([("db".to_owned(), database)]);
        if rng.percent(30) {
            services.insert("web".to_owned(), new_service(Role::Web, 0));
            services.insert("worker".to_owned(), new_service(Role::Worker, 0));
        }
        Project {
            files: [(FIRST_STACK.to_owned(), StackFile { services })].into(),
            copied_binds: BTreeSet::new(),
            databases_expose_port: false,
            last_serial: 0,
        }
    }

    /// Like [`Project::random`], but the databases expose their port, and the first one is often on a server.
    pub fn random_with_known_databases(rng: &mut Rng) -> Project {
        let mut project = Project::random(rng);
        project.databases_expose_port = true;

        let services = project.files.values_mut().flat_map(|file| file.services.values_mut());
        for database in services.filter(|service| service.role == Role::Database) {
            database.exposes_port = true;
            if rng.percent(35) {
                database.source = Source::Export("export".to_owned());
            }
        }
        project
    }

    /// Makes the edit. Returns `false`, and changes nothing, if it makes no sense for the present files.
    pub fn apply(&mut self, edit: &Edit) -> bool {
        let edited = match edit.change {
            Change::CopyStack => self.copy_first_file(edit),
            _ => self.edit_file(edit),
        };
        let Some(mut file) = edited.filter(|file| (1..=MAX_SERVICES).contains(&file.services.len())) else {
            return false;
        };

        for service in file.services.values_mut() {
            service.exposes_port = self.databases_expose_port && service.role == Role::Database;
            service.subpath = service.subpath.filter(|_| matches!(service.source, Source::Volume(_)));
        }
        if edit.change == Change::CopyStack {
            let sources = file.services.values().map(|service| service.source.clone());
            self.copied_binds
                .extend(sources.filter(|source| matches!(source, Source::Bind(_))));
        }
        self.files.insert(edit.stack.clone(), file);
        self.last_serial = edit.serial;
        true
    }

    /// Returns the service that `edit` would change.
    pub fn edited_service(&self, edit: &Edit) -> Option<&Service> {
        let mut services = self.files.get(&edit.stack)?.services.iter();
        services.find_map(|(name, service)| (first_name(name) == edit.service).then_some(service))
    }

    /// Whether a file has two databases on one source.
    pub fn has_twins(&self) -> bool {
        self.files.values().any(|file| {
            let services = Vec::from_iter(file.services.values());
            (1..services.len()).any(|last| services[..last].iter().any(|other| are_twins(services[last], other)))
        })
    }

    fn copy_first_file(&self, edit: &Edit) -> Option<StackFile> {
        if self.files.contains_key(&edit.stack) {
            return None;
        }

        let mut file = self.files.get(FIRST_STACK)?.clone();
        for service in file.services.values_mut() {
            // A service with the former repository may still run on that bind.
            if service.repository != 0 && matches!(service.source, Source::Bind(_)) {
                return None;
            }
            // The simulated nodes know an export only by the name of its volume.
            if matches!(service.source, Source::Export(_)) {
                return None;
            }
            service.variables.insert("STAGE".to_owned(), edit.stack.clone());
            // Other datasets are numbered by their edits, which never get this far.
            service.dataset += 1_000_000;
        }
        Some(file)
    }

    fn edit_file(&self, edit: &Edit) -> Option<StackFile> {
        let serial = edit.serial;
        let mut file = self.files.get(&edit.stack)?.clone();
        let mut name = file
            .services
            .keys()
            .find(|name| first_name(name) == edit.service)?
            .clone();
        let mut service = file.services.remove(&name)?;

        let has_twin = file.services.values().any(|other| are_twins(&service, other));
        let keeps_twins_alike = matches!(
            edit.change,
            Change::Nothing | Change::Tag | Change::Add(_) | Change::Remove
        );
        let stays_apart = keeps_twins_alike || (service.exposes_port && edit.change == Change::Variable);
        if !edit.change.applies_to(service.role) || (has_twin && !stays_apart) {
            return None;
        }

        match edit.change {
            Change::Nothing | Change::CopyStack => {}
            Change::Variable => set_variable(&mut service, serial),
            Change::Tag => service.tag ^= 1,
            Change::Repository => service.repository = self.next_repository(&service)?,
            Change::Path => service.path = other_path(&service)?,
            Change::Rename {
                path,
                repository,
                variable,
            } => {
                name = format!("{}-{serial}", edit.service);
                if path {
                    service.path = other_path(&service)?;
                }
                if repository {
                    service.repository = self.next_repository(&service)?;
                }
                if variable {
                    set_variable(&mut service, serial);
                }
            }
            Change::Mode(mode) if mode == service.mode => return None,
            // No more replicas than nodes fit, unless they may share one.
            Change::Mode(Mode::Replicas(4..)) if !service.exposes_port => return None,
            Change::Mode(mode) => service.mode = mode,
            Change::UpdateOrder => service.start_first = !service.start_first,
            Change::NewVolume => service.source = Source::Volume(format!("data{serial}")),
            Change::NewBind => service.source = Source::Bind(format!("data{serial}")),
            Change::NewSubpath if !matches!(service.source, Source::Volume(_)) => return None,
            Change::NewSubpath => service.subpath = Some(serial),
            Change::NewSharedSource {
                writer,
                is_bind,
                at_same_path,
            } => {
                let source = if is_bind { Source::Bind } else { Source::Volume };
                service.source = source(format!("data{serial}"));

                let mut added = new_service(writer, serial);
                added.source = service.source.clone();
                added.path = if at_same_path { service.path } else { "/shared" };
                file.services.insert(format!("writer{serial}"), added);
            }
            Change::DropMount | Change::MajorUpgrade | Change::Paste if service.source == Source::Image => return None,
            Change::DropMount if service.path != DATABASE_PATHS[0] => return None,
            Change::DropMount => service.source = Source::Image,
            Change::MajorUpgrade => {
                let mut old = service.clone();
                old.variables.insert("RETIRED".to_owned(), serial.to_string());
                file.services.insert(format!("old{serial}"), old);

                service.source = Source::Volume(format!("data{serial}"));
                service.dataset = serial;
                service.tag ^= 1;
            }
            Change::Paste => {
                let copy = Service {
                    dataset: serial,
                    ..service.clone()
                };
                file.services.insert(format!("copy{serial}"), copy);
            }
            Change::Add(Role::Database) => {
                file.services
                    .insert(format!("db{serial}"), new_service(Role::Database, serial));
            }
            Change::Add(role) => {
                if service.role == role || file.services.values().any(|other| other.role == role) {
                    return None;
                }
                let mut added = new_service(role, serial);
                if role == Role::Backup && service.source != Source::Image {
                    added.source = service.source.clone();
                }
                file.services.insert(format!("{role:?}").to_lowercase(), added);
            }
            Change::Remove => return Some(file),
        }

        file.services.insert(name, service);
        Some(file)
    }

    fn next_repository(&self, service: &Service) -> Option<u8> {
        (service.repository == 0 && !self.copied_binds.contains(&service.source)).then_some(1)
    }
}

fn new_service(role: Role, serial: u32) -> Service {
    let (volume, path) = match role {
        Role::Database => (format!("data{serial}"), DATABASE_PATHS[0]),
        Role::Web | Role::Worker | Role::Sidecar => ("uploads".to_owned(), UPLOADS_PATH),
        Role::Backup | Role::Import => ("uploads".to_owned(), "/source"),
    };
    Service {
        role,
        dataset: serial,
        repository: 0,
        tag: 0,
        variables: [("ROLE".to_owned(), format!("{role:?}").to_lowercase())].into(),
        source: Source::Volume(volume),
        subpath: None,
        exposes_port: false,
        path,
        mode: Mode::Replicas(1),
        start_first: false,
    }
}

fn random_mode(rng: &mut Rng) -> Mode {
    *rng.pick(&[
        Mode::Replicas(1),
        Mode::Replicas(1),
        Mode::Replicas(2),
        Mode::Replicas(2),
        Mode::Global,
    ])
}

fn first_name(name: &str) -> &str {
    name.split_once('-').map_or(name, |(first, _)| first)
}

fn are_twins(one: &Service, other: &Service) -> bool {
    one.role == Role::Database
        && other.role == Role::Database
        && one.source == other.source
        && one.source != Source::Image
}

fn set_variable(service: &mut Service, serial: u32) {
    service.variables.insert("SETTING".to_owned(), serial.to_string());
}

/// Returns the path that a database does not use now. An image's `VOLUME` cannot move.
fn other_path(service: &Service) -> Option<&'static str> {
    if service.source == Source::Image {
        return None;
    }
    DATABASE_PATHS.into_iter().find(|path| *path != service.path)
}
