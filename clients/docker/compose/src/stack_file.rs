//! Loads and merges the files of a stack.
//!
//! Each file is parsed, interpolated, validated and expanded to the long form of its keys, and then merged
//! into the files before it.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::error::{Error, Result, refuse};
use crate::interpolation::{self, Variables};
use crate::long_form::Expander;
use crate::namespace::{Namespace, service_name};
use crate::project::{Condition, Dependency};
use crate::requests::{self, Requests};
use crate::tree::{entries, items, text};
use crate::{ignored, merge, paths, port_addresses, schema, yaml};

/// How stack files are read.
#[derive(Default)]
pub struct Options {
    pub variables: Variables,
    /// Leaves `$NAME` as it is.
    pub skip_interpolation: bool,
    /// Turns the address of `127.0.0.1:80:80` into a label for netd. Docker's client drops it.
    pub keep_port_addresses: bool,
}

/// One or more files, checked, merged and in long form.
pub struct StackFile {
    document: Value,
    interpolated: bool,
    notices: Vec<String>,
}

impl StackFile {
    /// Reads and merges `files`. Later files override earlier ones, and `-` is standard input. Relative paths
    /// start at the first file's directory.
    pub fn load(files: &[PathBuf], options: &Options) -> Result<StackFile> {
        let Some(first) = files.first() else {
            refuse!("Specify a Compose file (with --compose-file)");
        };

        let read = |path: &PathBuf| match path.to_str() {
            Some("-") => paths::read_from(std::io::stdin(), path),
            _ => paths::read(path),
        };
        let contents: Vec<Vec<u8>> = files.iter().map(read).collect::<Result<_>>()?;
        let first = working_directory(&options.variables)?.join(first);
        StackFile::parse(&contents, first.parent().unwrap_or(&first), options)
    }

    /// Like [`StackFile::load`], for files in memory. `folder` must be absolute.
    pub fn parse(contents: &[impl AsRef<[u8]>], folder: &Path, options: &Options) -> Result<StackFile> {
        let mut merged = json!({"version": format!("3.{}", schema::NEWEST)});
        let mut expander = Expander::new(folder, &options.variables, options.keep_port_addresses);
        let mut first_version = None;

        for content in contents {
            let mut document = parse_mapping(content.as_ref()).map_err(Error::unusable_input)?;
            let version = schema::version(&document);
            let first = first_version.get_or_insert_with(|| version.clone());
            if *first != version {
                refuse!("version mismatched between two composefiles : {first} and {version}");
            }

            ignored::refuse_forbidden(&document)?;
            if !options.skip_interpolation {
                interpolation::interpolate(&mut document, &[], &options.variables)?;
            }
            let minor = schema::check(&document, &version)?;
            expander.expand(&mut document, minor)?;
            merge::merge(&mut merged, &document);
        }

        port_addresses::move_to_labels(&mut merged, &mut expander.notices);
        Ok(StackFile {
            notices: expander.notices,
            document: merged,
            interpolated: !options.skip_interpolation,
        })
    }

    /// The warnings that `docker stack deploy` prints for these files.
    pub fn notices(&self) -> Vec<String> {
        self.notices_except(&[])
    }

    /// Like [`StackFile::notices`], for a caller that itself implements the unsupported keys in `handled`.
    pub fn notices_except(&self, handled: &[&str]) -> Vec<String> {
        let ignored_keys = ignored::notices(&self.document, handled);
        self.notices.iter().cloned().chain(ignored_keys).collect()
    }

    /// Keys that have no effect although no notice names them.
    pub fn keys_without_effect(&self) -> Vec<&'static str> {
        ignored::without_notice(&self.document)
    }

    /// Ignored keys for which netd has a label.
    pub fn keys_with_labels(&self) -> Vec<&'static str> {
        ignored::with_labels(&self.document)
    }

    /// A single stack file with the same meaning.
    pub fn to_json(&self) -> Value {
        let mut document = self.document.clone();
        if self.interpolated {
            interpolation::escape(&mut document);
        }
        document
    }

    /// [`StackFile::to_json`] as YAML.
    pub fn to_yaml(&self) -> String {
        yaml::write(&self.to_json())
    }

    /// Builds the requests that deploy the files under the name `stack`. This reads the files of secrets and
    /// configs.
    pub fn requests(&self, stack: &str) -> Result<Requests> {
        requests::build(Namespace {
            stack,
            document: &self.document,
        })
    }

    /// Returns the services' `depends_on`, which Docker's client ignores. The names may be unknown, or form a cycle.
    pub fn dependencies(&self, stack: &str) -> Vec<Dependency> {
        let mut dependencies = Vec::new();
        for (key, service) in entries(&self.document["services"]) {
            dependencies.extend(items(&service["depends_on"]).iter().map(|other| Dependency {
                service: service_name(stack, key),
                on: service_name(stack, text(other)),
                condition: Condition::Started,
                required: true,
                restart: false,
            }));
        }
        dependencies
    }
}

/// Parses YAML whose top level must be a mapping.
fn parse_mapping(content: &[u8]) -> Result<Value> {
    let document = yaml::parse(content)?;
    if document.as_str().is_some_and(|text| text.contains(":\u{a0}")) {
        refuse!("top-level object must be a mapping; replace the no-break spaces after its colons");
    }
    if !document.is_object() {
        refuse!("top-level object must be a mapping");
    }
    Ok(document)
}

/// Returns the absolute directory of a file. It resolves `..`, but no symbolic links.
pub fn folder_of(file: &Path, variables: &Variables) -> Result<PathBuf> {
    Ok(paths::resolve(&working_directory(variables)?.join(file), "..").into())
}

/// Returns the working directory. It prefers `$PWD`, as Go does, so that bind sources keep the symbolic links
/// by which the user got there.
fn working_directory(variables: &Variables) -> Result<PathBuf> {
    let real = std::env::current_dir().map_err(|e| paths::io_error("stat", Path::new("."), &e))?;
    let is_same = |path: &PathBuf| path.is_absolute() && path.canonicalize().is_ok_and(|path| path == real);
    Ok(variables.get("PWD").map(PathBuf::from).filter(is_same).unwrap_or(real))
}
