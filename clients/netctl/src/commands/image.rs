//! `netctl image`: pushes local images to the nodes without a registry, and lists the pushed ones.
//!
//! The transfer itself is in [`crate::push`].

use clap::Subcommand;
use model::{
    Name,
    api::{ImageList, ImageView},
    pushed_image::short_name,
};

use crate::{
    CommandResult,
    context::{Context, ListArgs},
    output::{Cell, Column, Table, Tone, cell, column, optional_cell, stderr, wide},
    push,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Copy images from this host's Docker into the cluster, and print the names that services use for them.
    #[command(after_help = "Examples:\n  netctl image push shop:1\n  netctl --socket ssh://root@n1 image push shop:1")]
    Push {
        /// Images, as `docker image ls` names them.
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// List the pushed images, and the nodes that have each.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl image ls")]
    Ls(ListArgs),
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Push { images } => {
            for local in images.iter().map(|image| image.trim()) {
                let pushed = push::push_image(cx, local).await?;
                let name = &pushed.image.name;
                cx.out
                    .print_result(&format!("{}, as\n{name}", pushed.sentence(local)), name, &pushed)?;
            }
            Ok(())
        }
        Verb::Ls(args) => {
            let list: ImageList = cx.client.get("/v1/images").await?;
            for gap in &list.gaps {
                stderr(&format!("warning: no list from {gap}\n"));
            }
            cx.out.print_table(&table(&list.images), &args.filter)
        }
    }
}

const COLUMNS: &[Column] = &[
    column("IMAGE"),
    column("CREATED"),
    column("SIZE"),
    column("NODES"),
    column("SERVICES"),
    wide("PLATFORM"),
];

fn table(images: &[ImageView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for view in images {
        let facts = view.facts.as_ref();
        let cells = vec![
            cell(short_name(&view.name)),
            // The first 16 characters of the timestamp end with the minute.
            optional_cell(facts.map(|facts| format!("{:.16}", facts.created))),
            optional_cell(facts.map(|facts| push::format_size(facts.bytes))),
            if view.nodes.is_empty() {
                Cell::toned("none", Tone::Bad)
            } else {
                cell(view.nodes.join(","))
            },
            cell(Vec::from_iter(view.services.iter().map(Name::as_str)).join(",")),
            optional_cell(facts.map(|facts| &facts.platform)),
        ];
        table.row(&view.name, cells, view);
    }
    table
}
