//! The flag `--compose-file`, and the reading of those files by the rules of `docker stack`.
//!
//! With `--spec compose`, the module `compose` reads them instead.

use std::path::PathBuf;

use clap::Args;
use model::{ApiError, Code};
use netd_compose::{Conversion, Options, StackFile, Variables};

use crate::{
    CommandResult,
    context::Context,
    output::{Format, stderr, stdout_data},
};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// Compose file, or - for standard input; may be repeated, and later files override earlier ones. With --spec
    /// compose, the default is compose.yaml with compose.override.yaml.
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    pub(super) compose_file: Vec<PathBuf>,
}

impl Files {
    fn load(&self, skip_interpolation: bool) -> Result<StackFile, netd_compose::Error> {
        StackFile::load(
            &self.compose_file,
            &Options {
                variables: environment_variables(),
                skip_interpolation,
                keep_port_addresses: true,
            },
        )
    }

    /// Prints the merged files, for `stack config`.
    pub(super) fn print(&self, cx: &Context, skip_interpolation: bool) -> CommandResult {
        let file = self.load(skip_interpolation).map_err(invalid_file_error)?;
        match cx.out.format {
            Format::Json => cx.out.print_object("", &file.to_json()),
            Format::Name => Ok(()),
            _ => stdout_data(&file.to_yaml()),
        }
    }

    /// Converts the files to requests, and prints the notices that Docker's client would.
    ///
    /// With `builds`, netctl handles the key `build`, so that gets no notice.
    pub(super) fn convert(&self, stack: &str, builds: bool) -> Result<Conversion, ApiError> {
        let file = self.load(false).map_err(suggest_compose)?;
        let handled: &[&str] = if builds { &["build"] } else { &[] };
        for notice in file.notices_except(handled) {
            stderr(&format!("{notice}\n"));
        }

        let mut notes = Vec::new();
        for key in file.keys_without_effect() {
            notes.push(format!("the key {key} has no effect in a stack without --spec compose"));
        }
        for key in file.keys_with_labels() {
            notes.push(format!(
                "the key {key} needs --spec compose, or netd.{} under deploy.labels",
                key.replace('_', "-")
            ));
        }

        Ok(Conversion {
            requests: file.requests(stack).map_err(suggest_compose)?,
            dependencies: file.dependencies(stack),
            notes,
            ..Conversion::default()
        })
    }
}

/// Converts an error, and suggests `--spec compose` unless the file is unreadable.
///
/// Compose accepts more keys and more forms of them, and reads the variables of `.env`.
fn suggest_compose(cause: netd_compose::Error) -> ApiError {
    let compose_may_help = !cause.is_unusable_input();
    let mut error = invalid_file_error(cause);
    if compose_may_help {
        error.hint = "if the file is written for `docker compose`, add --spec compose".into();
    }
    error
}

pub(super) fn environment_variables() -> Variables {
    std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
        .collect()
}

pub(super) fn invalid_file_error(error: netd_compose::Error) -> ApiError {
    ApiError::new(Code::Invalid, error.to_string(), "")
}
