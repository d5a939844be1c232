//! Flags that give secrets and configs to a service.
//!
//! [`FileFlags`] replace a whole list, in `create` and `update`. [`FileListFlags`] change single items in
//! `update`.

use clap::Args;
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{FileKind, FileName},
    spec::FileReference,
};

use crate::bad_argument::BadArgument;

#[derive(Debug, Args)]
#[command(next_help_heading = "Secrets and configs")]
pub(super) struct FileFlags {
    /// Secret that the tasks get as /run/secrets/NAME, or source=NAME,target=PATH,uid=0,gid=0,mode=0444; may be repeated.
    #[arg(long, value_name = "SECRET", value_parser = parse_reference)]
    secret: Vec<FileReference>,
    /// Config that the tasks get as /NAME, or source=NAME,target=PATH,uid=0,gid=0,mode=0444; may be repeated.
    #[arg(long, value_name = "CONFIG", value_parser = parse_reference)]
    config: Vec<FileReference>,
    /// Secret with the credentials of the image's registry; tasks do not see it; '' removes it.
    #[arg(long, value_name = "SECRET")]
    registry_secret: Option<String>,
}

impl FileFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        if !self.secret.is_empty() {
            spec.run_mut().secrets.clone_from(&self.secret);
        }
        if !self.config.is_empty() {
            spec.run_mut().configs.clone_from(&self.config);
        }
        if let Some(name) = &self.registry_secret {
            spec.run_mut().registry_secret = Some(name.clone()).filter(|name| !name.is_empty());
        }
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Secrets and configs")]
pub(crate) struct FileListFlags {
    /// Add a secret, in the form of --secret.
    #[arg(long, value_name = "SECRET", value_parser = parse_reference)]
    secret_add: Vec<FileReference>,
    /// Remove a secret by its name.
    #[arg(long, value_name = "SECRET")]
    secret_rm: Vec<String>,
    /// Add a config, in the form of --config.
    #[arg(long, value_name = "CONFIG", value_parser = parse_reference)]
    config_add: Vec<FileReference>,
    /// Remove a config by its name.
    #[arg(long, value_name = "CONFIG")]
    config_rm: Vec<String>,
}

impl FileListFlags {
    /// Removes references, and then adds the new ones. Fails if one to remove is absent.
    pub(crate) fn apply(&self, service: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let mut run = spec.run().clone();
        for (kind, list, remove, add) in [
            (FileKind::Secret, &mut run.secrets, &self.secret_rm, &self.secret_add),
            (FileKind::Config, &mut run.configs, &self.config_rm, &self.config_add),
        ] {
            if let Some(name) = remove
                .iter()
                .find(|name| list.iter().all(|existing| existing.source != **name))
            {
                return Err(ApiError::new(
                    Code::Invalid,
                    format!("{service} has no {kind} {name}"),
                    format!("netctl service inspect {service}"),
                ));
            }

            list.retain(|existing| !remove.contains(&existing.source));
            for new in add {
                if !list.contains(new) {
                    list.push(new.clone());
                }
            }
        }

        // `run_mut` would add an empty section to a spec that has none.
        if run != *spec.run() {
            *spec.run_mut() = run;
        }
        Ok(())
    }
}

/// Parses `NAME`, or `source=NAME,target=PATH,uid=N,gid=N,mode=OCTAL`.
fn parse_reference(text: &str) -> Result<FileReference, BadArgument> {
    let mut reference = FileReference::default();
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or(("source", part));
        let invalid = || {
            BadArgument::with_advice(
                part,
                "is not valid here",
                "use source=NAME,target=PATH,uid=1000,gid=1000,mode=0400",
            )
        };
        match key {
            "source" | "src" if reference.source.is_empty() => reference.source = value.to_owned(),
            "target" => reference.target = Some(value.to_owned()),
            "uid" => reference.uid = value.parse().map_err(|_| invalid())?,
            "gid" => reference.gid = value.parse().map_err(|_| invalid())?,
            "mode" => reference.mode = Some(u32::from_str_radix(value, 8).map_err(|_| invalid())?),
            _ => return Err(invalid()),
        }
    }

    reference.source.parse::<FileName>()?;
    Ok(reference)
}
