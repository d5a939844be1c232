//! `netctl secret` and `netctl config`.
//!
//! Both manage immutable files that the cluster stores and gives to tasks. They have the same verbs and
//! routes, so one implementation serves both, with a [`FileKind`].

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use model::{
    ApiError, Code, Name,
    api::{ChangeAnswer, FileKind, FileName, FileSpec, FileView, Payload},
};

use super::service::Pair;
use crate::{
    CommandResult,
    commands::batch,
    context::{Context, ListArgs},
    output::{Column, Table, cell, column},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Store the content of a file. It cannot change later.
    #[command(
        after_help = "Examples:\n  netctl secret create db_password password.txt\n  netctl config create --template site.conf site.conf.in"
    )]
    Create(Create),
    /// List them, with the services that use them.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  netctl secret ls\n  netctl config ls --filter services=web"
    )]
    Ls(ListArgs),
    /// Show the details as JSON: of a config with its content in base64, of a secret without.
    #[command(after_help = "Examples:\n  netctl secret inspect db_password\n  netctl config inspect site.conf")]
    Inspect {
        /// Name.
        name: FileName,
    },
    /// Remove those that no service uses.
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  netctl secret rm db_password\n  netctl config rm site.conf"
    )]
    Rm {
        /// Names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<FileName>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Up to 64 letters, digits, '-', '_' and '.'.
    name: FileName,
    /// File with the content; - for standard input.
    file: PathBuf,
    /// Label to set; may be repeated.
    #[arg(short, long, value_name = "NAME=VALUE")]
    label: Vec<Pair>,
    /// Expand {{secret "NAME"}}, {{config "NAME"}}, {{env "NAME"}} and fields such as {{.Task.Slot}} for each task.
    #[arg(long)]
    template: bool,
    /// Swarm's form of --template.
    #[arg(long, hide = true, value_parser = ["golang"])]
    template_driver: Option<String>,
}

pub(crate) async fn run(cx: &Context, kind: FileKind, verb: Verb) -> CommandResult {
    let path = |name: &FileName| format!("/v1/{kind}s/{name}");
    match verb {
        Verb::Create(args) => {
            let spec = FileSpec {
                data: read_content(kind, &args.file)?,
                labels: args.label.into_iter().map(|Pair(key, value)| (key, value)).collect(),
                template: args.template || args.template_driver.is_some(),
                ..FileSpec::default()
            };
            let changed: ChangeAnswer = cx
                .client
                .with_header("if-none-match", "*")
                .put(&path(&args.name), &spec)
                .await?;
            cx.out.print_result(&changed.message, &args.name.to_string(), &changed)
        }
        Verb::Ls(list) => {
            let files: Vec<FileView> = cx.client.get(&format!("/v1/{kind}s")).await?;
            cx.out.print_table(&table(&files), &list.filter)
        }
        Verb::Inspect { name } => {
            let view: FileView = cx.client.get(&path(&name)).await?;
            cx.out.print_object(&view.name, &view)
        }
        Verb::Rm { names } => {
            batch::remove_until_refused(&names, async |name| {
                let changed: ChangeAnswer = batch::delete_existing(cx, &kind.to_string(), name).await?;
                cx.out.print_result(&changed.message, &name.to_string(), &changed)
            })
            .await
        }
    }
}

/// Reads a file, or standard input for `-`.
fn read_content(kind: FileKind, file: &Path) -> Result<Payload, ApiError> {
    // One byte more than netd accepts, so that netd refuses a longer file instead of storing a part.
    let limit = kind.max_size() as u64 + 1;
    let mut data = Vec::new();
    let read = if file.as_os_str() == "-" {
        io::stdin().take(limit).read_to_end(&mut data)
    } else {
        File::open(file).and_then(|file| file.take(limit).read_to_end(&mut data))
    };

    // The user may have typed the secret in place of its file, so the error does not repeat the path.
    read.map(|_| Payload(data)).map_err(|e| {
        ApiError::new(
            Code::Invalid,
            format!("cannot read the file with the {kind}: {e}"),
            "name a file, or - for standard input",
        )
    })
}

const COLUMNS: &[Column] = &[column("NAME"), column("TEMPLATE"), column("SERVICES"), column("LABELS")];

fn table(files: &[FileView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for file in files {
        let services: Vec<&str> = file.services.iter().map(Name::as_str).collect();
        let labels: Vec<String> = file
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        let cells = vec![
            cell(&file.name),
            cell(if file.template { "yes" } else { "no" }),
            cell(services.join(",")),
            cell(labels.join(",")),
        ];
        table.row(&file.name, cells, file);
    }
    table
}
