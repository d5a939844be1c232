//! Completes the closing line of a command that has waited for only some services of a stack.

use model::{ApiError, Name, api::ServiceView};

use super::{inventory::stack_of, report::Report};
use crate::{context::Context, wait};

/// Returns the numbers of healthy and wanted tasks of the stack's other services, and warns of those that lack some.
pub(super) async fn count_tasks(
    cx: &Context,
    was_awaited: impl Fn(&Name) -> bool,
    report: &mut Report,
) -> Result<(usize, usize), ApiError> {
    let mut siblings: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    siblings
        .retain(|view| stack_of(&view.service.spec.labels) == Some(report.stack.as_str()) && !was_awaited(&view.name));
    // The job of a failed step stays only for its logs.
    siblings.retain(|view| !model::is_pre_start_job(&view.service.spec.labels));

    let mut healthy = 0;
    let mut wanted = 0;
    for view in &siblings {
        let tasks = wait::service_progress(view, &[]);
        healthy += tasks.ready;
        wanted += tasks.wanted;
        if tasks.ready >= tasks.wanted {
            continue;
        }

        let name = &view.name;
        let missing = tasks.wanted - tasks.ready;
        report.warn(match wait::awaited_nodes(cx, name).await {
            Ok(Some(awaited)) => wait::describe_awaited(name, tasks.wanted, &awaited),
            _ => model::hint::inline(
                &format!("{name} lacks {missing} of {} tasks", tasks.wanted),
                &format!("netctl service ps {name}"),
            ),
        });
    }
    Ok((healthy, wanted))
}
