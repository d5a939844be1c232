//! `netctl cluster upgrade`: shows or finishes the upgrade to a new release.
//!
//! A cluster keeps storing its state in the previous release's *format* until the operator finishes the
//! upgrade. Until then nodes can be downgraded, features that need the new format are refused, and the cluster keeps
//! the previous release's defaults.

use clap::Args;
use model::{
    ApiError, Code,
    api::{ChangeAnswer, FinishUpgrade, UpgradePreview, UpgradeView},
    format::{self, FINISH_COMMAND, PREVIOUS},
};
use serde::Serialize;

use super::settings;
use crate::{CommandResult, context::Context};

const PATH: &str = "/v1/cluster/upgrade";
const PREVIEW_PATH: &str = "/v1/cluster/upgrade/preview";

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// Give the cluster the format of this release, and the safe settings of a new cluster. Afterwards no node can
    /// return to an older release.
    #[arg(long)]
    finish: bool,
    /// Finish with another value for volumes, worker-access, encryption or site-update-order; may be repeated.
    #[arg(long, requires = "finish", value_name = "KEY=VALUE", value_parser = settings::parse_setting)]
    set: Vec<(String, String)>,
}

/// The output of `netctl cluster upgrade -o json`.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    view: UpgradeView,
    #[serde(flatten)]
    preview: UpgradePreview,
}

pub(super) async fn run(cx: &Context, args: UpgradeArgs) -> CommandResult {
    let view: UpgradeView = cx.client.get(PATH).await?;
    if args.finish {
        let set = settings::prepare_settings(args.set)?;
        let answer: ChangeAnswer = cx.client.post(PATH, &FinishUpgrade { set }).await?;
        return cx.out.print_result(&answer.message, &view.release, &answer);
    }

    let preview = if could_be_finished(&view) {
        cx.client.get(PREVIEW_PATH).await?
    } else {
        UpgradePreview::default()
    };
    let report = Report { view, preview };
    cx.out.print_result(&describe(&report), &report.view.format, &report)
}

/// Whether netd is of this release, and its cluster waits for nothing but the operator.
fn could_be_finished(view: &UpgradeView) -> bool {
    !view.finished && view.waits_for.is_empty() && format::is_current_release(&view.release)
}

fn describe(Report { view, preview }: &Report) -> String {
    if view.finished {
        let format = &view.format;
        return format!("the cluster has the format of {format}; there is no upgrade to finish");
    }

    let indented = |lines: &[String]| String::from_iter(lines.iter().map(|line| format!("\n  {line}")));
    let mut text = format!("the upgrade {}", describe_unfinished(view));
    if view.on_hold && !view.waits_for.is_empty() {
        text += &format!("\nthe step to {} waits for:", view.release);
    }
    text += &indented(&view.waits_for);
    if !preview.notices.is_empty() {
        text += &format!("\nwhat changes when you finish:{}", indented(&preview.notices));
    }
    if view.on_hold {
        text += &format!(
            "\nwhile some node runs {PREVIOUS}, finishing gives the cluster only that format; \
             to opt out for single services or nodes, install {PREVIOUS} on one node first, since a hold refuses that"
        );
    }
    text
}

/// Returns the line that `netctl status` shows during an upgrade, or `None` if there is none to finish.
pub(super) async fn reminder(cx: &Context) -> Result<Option<String>, ApiError> {
    match cx.client.get::<UpgradeView>(PATH).await {
        Ok(view) if view.finished => Ok(None),
        Ok(view) if !view.on_hold && could_be_finished(&view) && !view.missing_protections.is_empty() => {
            Ok(Some(format!(
                "to {} is not finished, so {}; \
                 to see what will change: netctl cluster upgrade; then: {FINISH_COMMAND}",
                view.release,
                view.missing_protections.join("; ")
            )))
        }
        Ok(view) => Ok(Some(describe_unfinished(&view))),
        Err(e) if e.code == Code::NoCluster => Ok(None),
        Err(e) => Err(e),
    }
}

/// Continues a sentence that begins with "the upgrade".
fn describe_unfinished(view: &UpgradeView) -> String {
    let UpgradeView { release, format, .. } = view;
    if view.on_hold {
        return format!(
            "from {format} is not finished, so nodes of {release} change nothing; to finish it: {FINISH_COMMAND}"
        );
    }

    let when = if view.waits_for.is_empty() {
        "to finish it".to_owned()
    } else {
        format!("when all nodes run {release}")
    };
    format!("to {release} is not finished, so nodes can still return to {format}; {when}: {FINISH_COMMAND}")
}
