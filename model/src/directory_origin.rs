//! Tells a replica's data from the files that another service or a job has left in the replica's new directory.
//!
//! Rule 2 of [`crate::data_rules`] holds an update until the new directory has files. Other tasks may write there first,
//! and whether they do depends on the order of a client's calls. So when a task starts on an empty directory, its node
//! keeps an [`Origin`] for that directory. A directory without one got its files from outside netd, as a restored backup does.
//!
//! The leader could not keep this record: it hears of a start only after the task has written, and it records no files
//! of jobs. Origins are kept only where all rules for data can hold. The files in a directory end a hold in these cases:
//!
//! - The directory has no origin, or only that of an earlier directory with its name.
//! - The task's own service has written to it at the same path. That is a return to earlier files.
//! - A service with the same program and variables has written to it at the same path, and so hands its data over. The
//!   same program is enough for a predecessor's files, and if that service has given the directory up or was removed.
//!
//! Files that only other services or jobs have written do not end it, since even a job that copies the data may not
//! have finished. A tree of directories without any file counts as empty.

use serde::{Deserialize, Serialize};

use crate::{
    Name,
    api::Assignment,
    data_rules::{Directory, ForeignFiles},
    data_sharing::{Program, is_guarded},
    replica_files::{DirectoryId, DirectoryWriter},
    spec::{Mount, MountKind},
    task_data::normalize_target,
};

/// The tasks that have started on a directory since it was empty. Nodes store this, so a new field needs a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// `None` if the directory did not exist yet. The origin then describes whichever one is found under its name.
    directory: Option<DirectoryId>,
    /// The service or job that started on the empty directory.
    first_user: Name,
    /// The services that have written to it, once for each path at which they had it. Jobs are left out, since they
    /// keep no files of their own.
    writers: Vec<DirectoryWriter>,
}

/// Describes `task` as a writer of `mount`. Returns `None` for a job, and for a task that only reads there.
fn describe_writer(task: &Assignment, mount: &Mount) -> Option<DirectoryWriter> {
    let described = task.details.data_writer.as_ref()?;
    (!described.is_job && !mount.read_only).then(|| {
        DirectoryWriter::new(
            task.service.clone(),
            normalize_target(&mount.target),
            Program::new(&task.run, &task.command).digest(),
            described.environment.clone(),
        )
    })
}

/// What the earlier writers of a directory are to a service that gets it, from the closest relation to none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kinship {
    /// The service itself has had the directory at that path, or one with the same program and variables has.
    OwnOrTwin,
    /// One with the same program has, but with other variables.
    SameProgram,
    /// Only other programs have.
    SamePath,
    Unrelated,
}

impl Kinship {
    /// Returns the closest relation between `ours` and any of the `earlier` writers.
    pub fn between(ours: &DirectoryWriter, earlier: &[DirectoryWriter]) -> Kinship {
        let at_path = earlier.iter().filter(|theirs| theirs.target == ours.target);
        let relations = at_path.map(|theirs| {
            let has_same_program = theirs.program == ours.program;
            if theirs.service == ours.service || (has_same_program && theirs.variables == ours.variables) {
                Kinship::OwnOrTwin
            } else if has_same_program {
                Kinship::SameProgram
            } else {
                Kinship::SamePath
            }
        });
        relations.min().unwrap_or(Kinship::Unrelated)
    }
}

/// Whether `service` is among the `writers` of a directory, and has had it at `path`.
pub fn has_written(writers: &[DirectoryWriter], service: &Name, path: &str) -> bool {
    writers
        .iter()
        .any(|writer| writer.service == *service && writer.target == path)
}

/// Returns the mounts whose origin must be up to date before `task` starts.
pub fn mounts_to_record(task: &Assignment) -> Vec<&Mount> {
    if !task.details.records_origins {
        return Vec::new();
    }

    // Docker copies the image's files into an empty volume, even for a task that only reads it.
    let gets_files_of_image =
        |mount: &Mount| task.run.image.is_some() && mount.kind == MountKind::Volume && !mount.no_copy;
    let mounts = task.run.mounts.iter().enumerate();
    mounts
        .filter(|(position, mount)| is_guarded(mount) && !is_named_after_run(task, *position))
        .map(|(_, mount)| mount)
        .filter(|mount| !mount.read_only || gets_files_of_image(mount))
        .collect()
}

/// Whether the mount at `position` has another source in each run. The node would keep an origin for every one.
fn is_named_after_run(task: &Assignment, position: usize) -> bool {
    let writer = task.details.data_writer.as_ref();
    writer
        .and_then(|writer| writer.sources.get(position))
        .is_some_and(|template| template.contains(".Task.ID") || template.contains(".Task.Name"))
}

impl Origin {
    /// Returns the origin that the directory of `mount` has once `task` starts on it.
    ///
    /// `stored` is the last one under that name, and `found` is what the node has there now.
    pub fn after_start(
        stored: Option<Origin>,
        found: Option<Directory>,
        task: &Assignment,
        mount: &Mount,
    ) -> Option<Origin> {
        // Single files and the volumes of plug-ins have no id, so an origin would outlast their replacement.
        if found.is_some_and(|found| found.is_shared || found.id.is_none()) {
            return None;
        }

        let mut origin = match stored.filter(|stored| found.is_some_and(|found| stored.describes(found.id))) {
            Some(stored) => stored,
            None if found.is_some_and(|found| found.has_files()) => return None,
            None => Origin {
                directory: None,
                first_user: task.service.clone(),
                writers: Vec::new(),
            },
        };
        origin.directory = found.and_then(|found| found.id);

        if let Some(writer) = describe_writer(task, mount) {
            let mut known = origin.writers.iter_mut();
            match known.find(|known| known.service == writer.service && known.target == writer.target) {
                Some(known) => *known = writer,
                None => origin.writers.push(writer),
            }
        }
        Some(origin)
    }

    /// Whether this is the origin of the directory `id`, and not of an earlier one with its name.
    fn describes(&self, id: Option<DirectoryId>) -> bool {
        self.directory.zip(id).is_none_or(|(recorded, found)| recorded == found)
    }

    /// Returns the writers of the directory `id`, or `None` if this is the origin of another directory.
    pub fn writers_of(&self, id: Option<DirectoryId>) -> Option<&[DirectoryWriter]> {
        self.describes(id).then_some(&self.writers)
    }

    /// Judges the directory that `task` finds at `mount`. Returns `None` if its files may be that task's data.
    pub fn find_foreign_files(&self, found: Directory, task: &Assignment, mount: &Mount) -> Option<ForeignFiles> {
        // A task that only reads is meant to see what others have written.
        let ours = describe_writer(task, mount)?;
        let kinship = Kinship::between(&ours, self.writers_of(found.id)?);
        (kinship != Kinship::OwnOrTwin).then(|| ForeignFiles {
            first_user: self.first_user.clone(),
            has_same_program: kinship == Kinship::SameProgram,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::api::DataWriter;

    use super::*;

    fn mount(source: &str, target: &str) -> Mount {
        Mount {
            source: source.into(),
            target: target.into(),
            ..Mount::default()
        }
    }

    /// Returns a task of the service `name`. Each has the volume `new`, and differs from `db` as its name says.
    fn task(name: &str) -> Assignment {
        let mut task: Assignment = serde_json::from_value(serde_json::json!({
            "id": "task.1", "service": name, "slot": 1, "networks": [], "command": [], "env": {}, "generation": 1,
            "restart": {}, "stop_grace_ms": 0, "drain_timeout_ms": 0,
        }))
        .unwrap();
        task.run.image = Some(if name == "other-image" { "agent:1" } else { "store:1" }.to_owned());
        task.run.mounts = vec![mount("new", if name == "other-path" { "/logs" } else { "/data/" })];
        task.run.mounts[0].read_only = name == "reader";

        let writer = DataWriter {
            is_job: name == "job",
            environment: if name == "other-variables" { "b" } else { "a" }.to_owned(),
            ..DataWriter::default()
        };
        task.details.data_writer = Some(Box::new(writer));
        task.details.records_origins = true;
        task
    }

    fn directory(born: u64, is_empty: bool) -> Option<Directory> {
        Some(Directory {
            id: Some(DirectoryId::new(7, Some(born))),
            is_empty,
            ..Directory::default()
        })
    }

    #[test]
    fn only_lasting_sources_that_a_start_can_fill_get_an_origin() {
        let mut task = task("db");
        let sources = ["new", "", "of_a_run", "read", "/srv/read"];
        task.run.mounts = sources.map(|source| mount(source, "/a")).into();
        task.run.mounts[3].read_only = true;
        task.run.mounts[4].read_only = true;
        task.run.mounts[4].kind = MountKind::Bind;
        let writer = task.details.data_writer.as_mut().unwrap();
        writer.sources = ["new", "", "of_{{.Task.ID}}"].map(str::to_owned).into();
        assert_eq!(mounts_to_record(&task), [&task.run.mounts[0], &task.run.mounts[3]]);

        task.details.records_origins = false;
        assert!(mounts_to_record(&task).is_empty());
    }

    #[test]
    fn files_are_foreign_unless_they_come_from_outside_the_service_itself_or_its_twin() {
        let missing = None;
        let empty = directory(1, true);
        let filled = directory(1, false);
        let restored = directory(2, false);
        let plain_file = Some(Directory {
            is_empty: true,
            ..Directory::default()
        });

        for (starts, is_foreign) in [
            (vec![("other-path", missing)], true),
            (vec![("other-image", empty), ("other-image", filled)], true),
            (vec![("other-variables", empty)], true),
            (vec![("job", missing), ("job", filled)], true),
            (vec![("reader", missing)], true),
            (vec![("db", empty), ("job", missing)], true),
            (vec![("job", filled)], false),
            (vec![("job", plain_file)], false),
            (vec![("job", empty), ("db", filled)], false),
            (vec![("db", empty), ("job", empty)], false),
            (vec![("twin", empty)], false),
            (vec![("job", missing), ("job", filled), ("job", restored)], false),
        ] {
            let origin = starts.iter().fold(None, |stored, (name, found)| {
                let task = task(name);
                Origin::after_start(stored, *found, &task, &task.run.mounts[0])
            });

            let db = task("db");
            let foreign = origin.and_then(|origin| origin.find_foreign_files(filled.unwrap(), &db, &db.run.mounts[0]));
            assert_eq!(foreign.is_some(), is_foreign, "{starts:?}");
        }
    }
}
