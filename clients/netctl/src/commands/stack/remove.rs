//! `netctl stack rm`

use netd_swarm::{file, network, service};

use super::{
    inventory::Inventory,
    report::{Report, about, fail_with},
};
use crate::{
    Run,
    commands::service::tasks_ended,
    context::{Context, WaitArgs},
    output::stderr,
    progress::Progress,
    wait,
};

pub(super) async fn run(cx: &Context, stacks: &[String], wait: &WaitArgs) -> Run {
    let mut errors = Vec::new();
    for stack in stacks {
        let objects = Inventory::read(&cx.client).await?.only(stack);
        if objects.is_empty() {
            stderr(&format!("Nothing found in stack: {stack}\n"));
            continue;
        }
        let mut report = Report::new(cx, stack);
        match remove(cx, &objects, wait, &mut report).await {
            Ok(()) => report.print(cx, "removed")?,
            Err(error) => errors.push(error),
        }
    }
    fail_with(errors)
}

/// Goes on past a secret, config or network that something else still uses.
pub(super) async fn remove(cx: &Context, objects: &Inventory, wait: &WaitArgs, report: &mut Report) -> Run {
    for info in &objects.services {
        report.add_outcome("service", "removed", service::remove(&cx.client, info).await?);
        super::data::note_adopted(info);
    }
    if !wait.detach && !objects.services.is_empty() {
        // The tasks keep their networks while they drain.
        let mut progress = Progress::new(cx.out);
        wait::everywhere(cx, wait, report.revision, &mut progress).await?;
        for info in &objects.services {
            tasks_ended(cx, &info.name, wait, &mut progress).await?;
        }
    }
    let mut errors = Vec::new();
    for (kind, view) in &objects.files {
        match file::remove(&cx.client, *kind, &view.name, &view.meta.id).await {
            Ok(outcome) => report.add_outcome(kind.noun(), "removed", outcome),
            Err(error) => errors.push(about(kind.noun(), &view.name)(error)),
        }
    }
    for info in &objects.networks {
        match network::remove(&cx.client, info).await {
            Ok(()) => report.add("network", info.name.to_string(), "removed", &[]),
            Err(error) => errors.push(about("network", &info.name)(error)),
        }
    }
    fail_with(errors)
}
