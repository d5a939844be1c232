//! The Compose files on the command line.

use std::path::PathBuf;

use clap::Args;
use model::{ApiError, Code};
use netd_compose::{Options, Requests, StackFile};

use crate::{
    Run,
    context::Context,
    output::{Format, stderr, stdout},
};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// Compose file, or - for standard input; may be repeated, and later files override earlier ones.
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    compose_file: Vec<PathBuf>,
}

impl Files {
    fn load(&self, skip_interpolation: bool) -> Result<StackFile, ApiError> {
        let variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
            .collect();
        StackFile::load(
            &self.compose_file,
            &Options {
                variables,
                skip_interpolation,
                keep_port_addresses: true,
            },
        )
        .map_err(refused)
    }

    pub(super) fn print(&self, cx: &Context, skip_interpolation: bool) -> Run {
        let file = self.load(skip_interpolation)?;
        match cx.out.format {
            Format::Json => cx.out.one("", &file.to_json()),
            Format::Name => Ok(()),
            _ => stdout(&file.to_yaml()),
        }
    }

    /// Also prints the notices about ignored keys.
    pub(super) fn requests(&self, stack: &str) -> Result<Requests, ApiError> {
        let file = self.load(false)?;
        for notice in file.notices() {
            stderr(&format!("{notice}\n"));
        }
        for key in file.keys_without_effect() {
            stderr(&format!("note: the key {key} has no effect in a stack\n"));
        }
        file.requests(stack).map_err(refused)
    }
}

fn refused(error: netd_compose::Error) -> ApiError {
    ApiError::new(Code::Invalid, error.to_string(), "")
}
