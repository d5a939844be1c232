//! The Compose files on the command line.

use std::path::PathBuf;

use clap::Args;
use model::{ApiError, Code};
use netd_compose::{Conversion, Options, StackFile, Variables};

use crate::{
    Run,
    context::Context,
    output::{Format, stderr, stdout},
};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// Compose file, or - for standard input; may be repeated, and later files override earlier ones.
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    pub(super) compose_file: Vec<PathBuf>,
}

impl Files {
    fn load(&self, skip_interpolation: bool) -> Result<StackFile, netd_compose::Error> {
        StackFile::load(
            &self.compose_file,
            &Options {
                variables: variables(),
                skip_interpolation,
                keep_port_addresses: true,
            },
        )
    }

    pub(super) fn print(&self, cx: &Context, skip_interpolation: bool) -> Run {
        let file = self.load(skip_interpolation).map_err(refused)?;
        match cx.out.format {
            Format::Json => cx.out.one("", &file.to_json()),
            Format::Name => Ok(()),
            _ => stdout(&file.to_yaml()),
        }
    }

    /// Also prints the notices of Docker's client.
    pub(super) fn convert(&self, stack: &str, builds: bool) -> Result<Conversion, ApiError> {
        let file = self.load(false).map_err(suggest_compose)?;
        let handled: &[&str] = if builds { &["build"] } else { &[] };
        for notice in file.notices_except(handled) {
            stderr(&format!("{notice}\n"));
        }
        let ignored = |key| format!("the key {key} has no effect in a stack without --spec compose");
        let labelled = |key: &str| {
            format!(
                "the key {key} needs --spec compose, or netd.{} under deploy.labels",
                key.replace('_', "-")
            )
        };
        let notes = file.keys_without_effect().into_iter().map(ignored);
        Ok(Conversion {
            requests: file.requests(stack).map_err(suggest_compose)?,
            notes: notes.chain(file.keys_with_labels().into_iter().map(labelled)).collect(),
            ..Conversion::default()
        })
    }
}

/// Compose has more keys, more forms of them, and the variables of `.env`. It cannot mend an unreadable file.
fn suggest_compose(cause: netd_compose::Error) -> ApiError {
    let compose_may_help = !cause.is_unusable_input();
    let mut error = refused(cause);
    if compose_may_help {
        error.hint = "if the file is written for `docker compose`, add --spec compose".into();
    }
    error
}

pub(super) fn variables() -> Variables {
    std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
        .collect()
}

pub(super) fn refused(error: netd_compose::Error) -> ApiError {
    ApiError::new(Code::Invalid, error.to_string(), "")
}
