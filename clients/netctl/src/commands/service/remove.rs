//! `netctl service rm`: removes services, and waits until their tasks have drained and stopped.

use model::{
    ApiError, Code, Name,
    api::{ChangeAnswer, EndingTask},
};

use crate::{
    CommandResult,
    commands::batch,
    context::{Context, WaitArgs},
    interrupt,
    progress::Progress,
    wait::{self, Poller},
};

/// Sends all requests before waiting, so that the services stop concurrently.
pub(super) async fn run(cx: &Context, names: &[Name], wait: &WaitArgs) -> CommandResult {
    let mut removed = Vec::new();
    let requests = batch::remove_each(names, async |name| {
        let answer = batch::delete_existing(cx, "service", name).await?;
        removed.push((name.clone(), super::guard_changes::print_warnings(answer)));
        Ok(())
    });
    let mut errors = Vec::from_iter(requests.await.err());

    for (name, changed) in removed {
        errors.extend(wait_and_report(cx, &name, changed, wait).await.err());
    }
    batch::join_errors(errors)
}

async fn wait_and_report(cx: &Context, name: &Name, changed: ChangeAnswer, wait: &WaitArgs) -> CommandResult {
    if !wait.detach {
        let mut progress = Progress::new(cx.out);
        wait::until_applied(cx, wait, changed.revision, &mut progress).await?;
        wait_for_tasks_to_end(cx, name, wait, &mut progress).await?;
    }
    wait::until_service_guarded(cx, wait, changed.revision, name).await?;
    cx.out.print_result(&changed.message, name.as_str(), &changed)
}

/// Waits until a removed service's tasks have stopped. The timeout restarts whenever one stops. Lists tasks on
/// unreachable nodes on standard error instead of waiting for them.
pub(crate) async fn wait_for_tasks_to_end(
    cx: &Context,
    name: &Name,
    args: &WaitArgs,
    progress: &mut Progress,
) -> CommandResult {
    let path = format!("/v1/services/{name}/ending");
    let mut poller = Poller::new(args.timeout);
    let mut fewest = usize::MAX;

    loop {
        let tasks: Vec<EndingTask> = match cx.client.get(&path).await {
            Ok(tasks) => tasks,
            Err(e) if e.retryable && poller.wait().await => continue,
            Err(e) => return Err(e),
        };

        let (awaited, unreachable): (Vec<_>, Vec<_>) = tasks.iter().partition(|task| task.answers);
        if awaited.is_empty() {
            for task in unreachable {
                progress.note(&format!(
                    "note: {} may still run on {}, whose netd does not answer",
                    task.id, task.hostname
                ));
            }
            return Ok(());
        }

        if awaited.len() < fewest {
            fewest = awaited.len();
            poller.extend(args.timeout);
        }
        progress.set_status(&describe_remaining(name, &awaited));
        if !poller.wait().await {
            // Only a timeout suggests that the runner has a fault.
            interrupt::check()?;
            return Err(timeout_error(name, &awaited));
        }
    }
}

/// Formats a line such as `web: 2 tasks still run (web.1 on alpha)`.
fn describe_remaining(name: &Name, tasks: &[&EndingTask]) -> String {
    let first = tasks.first().map(|task| format!(" ({} on {})", task.id, task.hostname));
    let count = match tasks.len() {
        1 => "1 task still runs".to_owned(),
        n => format!("{n} tasks still run"),
    };
    format!("{name}: {count}{}", first.unwrap_or_default())
}

fn timeout_error(name: &Name, tasks: &[&EndingTask]) -> ApiError {
    let host = tasks.first().map(|task| task.hostname.as_str()).unwrap_or_default();
    ApiError::new(
        Code::NotConverged,
        format!(
            "service {name} is removed, but not all of its tasks have ended; {}",
            describe_remaining(name, tasks)
        ),
        format!("on {host}: systemctl status netd-run"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_do_not_end_are_named_with_their_node() {
        let task = |slot: u32, hostname: &str| EndingTask {
            id: format!("web.{slot}").parse().unwrap(),
            node: model::NodeId(1),
            hostname: hostname.into(),
            answers: true,
        };
        let (one, two) = (task(1, "alpha"), task(2, "beta"));
        let name = "web".parse().unwrap();
        assert_eq!(
            describe_remaining(&name, &[&two]),
            "web: 1 task still runs (web.2 on beta)"
        );
        let e = timeout_error(&name, &[&one, &two]);
        assert_eq!(e.code.exit(), 3);
        assert!(e.message.ends_with("web: 2 tasks still run (web.1 on alpha)"), "{e}");
        assert!(e.hint.contains("alpha"), "{e}");
    }
}
