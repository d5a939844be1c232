//! Makes anybody's stack file run in a lab: supplies its files and variables, and notes each key that must change.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use netd_compose::{Options, StackFile, Variables};
use serde_json::{Value, json};

/// Every lab host has its own mount at these paths.
const PRIVATE_SOURCES: [&str; 4] = ["/proc", "/sys", "/var/run", "/var/run/docker.sock"];
/// All other bind sources move here, into a lab host's own tmpfs.
const BINDS: &str = "/run/binds";

pub(crate) fn files() -> Result<Vec<PathBuf>> {
    let own = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/docker_stacks/stacks");
    let folder = std::env::var("NETD_LAB_STACKS").unwrap_or_else(|_| own.into());
    let mut files: Vec<PathBuf> = fs::read_dir(&folder)?.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| {
        file.extension()
            .is_some_and(|ending| ending == "yml" || ending == "yaml")
    });
    files.sort();
    ensure!(!files.is_empty(), "{folder} has no stack file");
    Ok(files)
}

pub(crate) fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// The strings of a list, or a single one.
pub(crate) fn strings(value: &Value) -> impl Iterator<Item = &str> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .chain([value])
        .filter_map(Value::as_str)
}

#[derive(Default)]
pub(crate) struct Stack {
    pub(crate) name: String,
    /// An unchanged copy, beside the files that it needs.
    pub(crate) original: PathBuf,
    pub(crate) variables: Variables,
    pub(crate) long_form: Value,
    pub(crate) bind_sources: Vec<String>,
    /// Keys that differ from the original, apart from `image`.
    pub(crate) changed: BTreeSet<&'static str>,
    document: Value,
}

impl Stack {
    pub(crate) fn adapt(file: &Path, scratch: &Path) -> Result<Stack> {
        let name = file.file_stem().context("no name")?.to_string_lossy().replace('.', "-");
        let folder = scratch.join("stacks").join(&name);
        let content = fs::read(file)?;
        let document = netd_compose::parse_yaml(&content)?;
        fs::create_dir_all(&folder)?;
        supply_files(&document, &folder)?;
        let mut stack = Stack {
            name,
            original: folder.join("original.yml"),
            variables: variables(&document),
            document,
            ..Stack::default()
        };
        fs::write(&stack.original, content)?;
        if stack.load().is_err() {
            stack.document["version"] = "3".into();
            stack.changed.insert("version");
        }
        stack.long_form = stack.load()?;
        for (name, service) in entries(&stack.long_form["services"].clone()) {
            stack.fit_service(name);
            stack.move_binds(name, &service["volumes"]);
        }
        stack.use_local_volumes();
        Ok(stack)
    }

    fn load(&self) -> Result<Value> {
        let options = Options {
            variables: self.variables.clone(),
            ..Options::default()
        };
        Ok(StackFile::load(&[self.write("image")?], &options)?.to_json())
    }

    /// Writes the file with this image in every service.
    pub(crate) fn write(&self, image: &str) -> Result<PathBuf> {
        let mut document = self.document.clone();
        for (name, _) in entries(&self.document["services"]) {
            document["services"][name]["image"] = image.into();
        }
        let path = self.original.with_file_name("adapted.yml");
        fs::write(&path, format!("{document:#}"))?;
        Ok(path)
    }

    /// The lab's image lacks the original's programs, and its hosts have few CPUs.
    fn fit_service(&mut self, name: &str) {
        // A file that only overrides another names no programs. With the lab's one image, its services would be
        // copies of each other, and wait on a shared bind.
        let service = &mut self.document["services"][name];
        if service["image"].is_null() && service["command"].is_null() {
            service["command"] = json!([name]);
            self.changed.insert("command");
        }

        for (pointer, key, replacement) in [
            ("/entrypoint", "entrypoint", json!([])),
            ("/healthcheck/test", "health command", json!(["CMD", "true"])),
            ("/deploy/resources/reservations/cpus", "reserved CPUs", json!("0.1")),
        ] {
            if let Some(value) = self.document["services"][name].pointer_mut(pointer) {
                *value = replacement;
                self.changed.insert(key);
            }
        }
    }

    fn move_binds(&mut self, service: &str, mounts: &Value) {
        for (index, mount) in mounts.as_array().into_iter().flatten().enumerate() {
            let [source, target] = ["source", "target"].map(|key| mount[key].as_str().unwrap_or_default());
            if mount["type"] != "bind" || PRIVATE_SOURCES.contains(&source) {
                continue;
            }
            let source = format!("{BINDS}{}", source.replace("..", "up"));
            let access = if mount["read_only"] == true { "ro" } else { "rw" };
            self.document["services"][service]["volumes"][index] = format!("{source}:{target}:{access}").into();
            self.bind_sources.push(source);
            self.changed.insert("bind sources");
        }
    }

    fn use_local_volumes(&mut self) {
        for (name, volume) in entries(&self.long_form["volumes"]) {
            if volume["driver"].is_string() || volume["driver_opts"].is_object() {
                self.document["volumes"][name] = json!({"driver": "local"});
                self.changed.insert("volume driver");
            }
        }
    }
}

fn supply_files(document: &Value, folder: &Path) -> Result<()> {
    for (section, key) in [("services", "env_file"), ("secrets", "file"), ("configs", "file")] {
        for name in entries(&document[section]).flat_map(|(_, object)| strings(&object[key])) {
            ensure!(
                !name.starts_with('/') && !name.contains(".."),
                "{name} is outside the stack's folder"
            );
            let path = folder.join(name);
            fs::create_dir_all(path.parent().unwrap_or(folder))?;
            fs::write(path, "SUPPLIED=1\n")?;
        }
    }
    Ok(())
}

/// A value for each `${NAME}` without a default: a path if a mount begins with it.
fn variables(document: &Value) -> Variables {
    let mounts: Vec<&str> = entries(&document["services"])
        .flat_map(|(_, service)| strings(&service["volumes"]))
        .collect();
    let mut variables = Variables::from([("HOME".into(), "/run/home".into())]);
    for reference in document.to_string().split("${").skip(1) {
        let (name, rest) = reference.split_at(reference.find([':', '-', '?', '}']).unwrap_or(0));
        if !rest.trim_start_matches(':').starts_with('-') {
            let is_path = mounts.iter().any(|mount| mount.starts_with(&format!("${{{name}")));
            variables.insert(name.into(), if is_path { format!("/{name}") } else { "1".into() });
        }
    }
    variables
}
