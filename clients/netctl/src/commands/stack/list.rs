//! `netctl stack ls`, `services` and `ps`.
//!
//! netd stores no object for a stack, so these commands read all services and group them by their stack
//! label.

use std::collections::BTreeMap;

use model::{
    ApiError, Code,
    api::{ServiceView, TaskView},
};
use serde::Serialize;

use super::inventory::stack_of;
use crate::{
    CommandResult,
    commands::service,
    context::{Context, ListArgs},
    output::{Cell, Column, Table, Tone, cell, column},
    wait::service_progress,
};

const COLUMNS: &[Column] = &[column("NAME"), column("SERVICES"), column("HEALTHY")];

/// A row of `stack ls`. `healthy` and `wanted` count the tasks of all its services.
#[derive(Default, Serialize)]
struct Summary<'a> {
    name: &'a str,
    services: usize,
    healthy: usize,
    wanted: usize,
}

pub(super) async fn print_stacks(cx: &Context, list: &ListArgs) -> CommandResult {
    let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    let mut stacks = BTreeMap::new();
    for view in &services {
        if let Some(name) = stack_of(&view.service.spec.labels) {
            let stack = stacks.entry(name).or_insert(Summary {
                name,
                ..Summary::default()
            });
            let tasks = service_progress(view, &[]);
            stack.services += 1;
            stack.healthy += tasks.ready;
            stack.wanted += tasks.wanted;
        }
    }

    let mut table = Table::new(COLUMNS);
    for (name, stack) in &stacks {
        let tone = if stack.healthy == stack.wanted {
            Tone::Good
        } else {
            Tone::Warn
        };
        let health = Cell::toned(format!("{}/{}", stack.healthy, stack.wanted), tone);
        table.row(name, vec![cell(name), cell(stack.services), health], stack);
    }
    cx.out.print_table(&table, &list.filter)
}

pub(super) async fn print_services(cx: &Context, stack: &str, list: &ListArgs) -> CommandResult {
    cx.out
        .print_table(&service::table(&services_of(cx, stack).await?), &list.filter)
}

pub(super) async fn print_tasks(cx: &Context, stack: &str, list: &ListArgs) -> CommandResult {
    let mut tasks: Vec<TaskView> = Vec::new();
    let services = services_of(cx, stack).await?;
    for view in &services {
        tasks.extend(cx.tasks_of(&view.name).await?);
        tasks.extend(service::attached_backends(view));
    }
    cx.out.print_table(&service::tasks_table(&tasks), &list.filter)?;

    // No row shows a slot that waits for its data, or the data that a task has left behind.
    for trouble in services.iter().filter_map(ServiceView::trouble) {
        crate::output::stderr(&format!("warning: {trouble}\n"));
    }
    let notes = crate::commands::volume::notes_on_left_data(cx, |name| services.iter().any(|view| view.name == *name));
    crate::output::stderr(&notes.await);
    Ok(())
}

/// Returns the services of a stack. Fails if it has none.
async fn services_of(cx: &Context, stack: &str) -> Result<Vec<ServiceView>, ApiError> {
    let mut services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    services.retain(|view| stack_of(&view.service.spec.labels) == Some(stack));
    if services.is_empty() {
        let message = format!("nothing found in stack: {stack}");
        return Err(ApiError::new(Code::NotFound, message, "netctl stack ls"));
    }
    Ok(services)
}
