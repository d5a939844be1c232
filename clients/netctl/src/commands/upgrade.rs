//! `netctl cluster upgrade`

use clap::Args;
use model::{
    ApiError, Code,
    api::{ChangeAnswer, Done, UpgradeView},
    format::FINISH,
};

use crate::{Run, context::Context};

const PATH: &str = "/v1/cluster/upgrade";

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// Let the cluster use the format of this release. Afterwards no node can return to an older release.
    #[arg(long)]
    finish: bool,
}

pub(super) async fn run(cx: &Context, args: UpgradeArgs) -> Run {
    let view: UpgradeView = cx.client.get(PATH).await.map_err(explain_older_netd)?;
    if args.finish {
        let answer: ChangeAnswer = cx.client.post(PATH, &Done {}).await?;
        return cx.out.done(&answer.message, &view.release, &answer);
    }
    let text = if view.finished {
        format!(
            "the cluster has the format of {}; there is no upgrade to finish",
            view.format
        )
    } else {
        let nodes: String = view.waits_for.iter().map(|why| format!("\n  {why}")).collect();
        format!("the upgrade {}{nodes}", summary(&view))
    };
    cx.out.done(&text, &view.format, &view)
}

/// The line of `netctl status` during an upgrade.
pub(super) async fn reminder(cx: &Context) -> Result<Option<String>, ApiError> {
    match cx.client.get::<UpgradeView>(PATH).await {
        Ok(view) => Ok((!view.finished).then(|| summary(&view))),
        Err(e) if matches!(e.code, Code::NotFound | Code::NoCluster) => Ok(None),
        Err(e) => Err(e),
    }
}

fn summary(view: &UpgradeView) -> String {
    let UpgradeView { release, format, .. } = view;
    let when = if view.waits_for.is_empty() {
        "to finish it".to_owned()
    } else {
        format!("when all nodes run {release}")
    };
    format!("to {release} is not finished, so nodes can still return to {format}; {when}: {FINISH}")
}

/// For a route that release 0.4 has added.
pub(super) fn explain_older_netd(e: ApiError) -> ApiError {
    match e.code {
        Code::NotFound => ApiError::new(
            Code::Unsupported,
            "the netd of this node is older than 0.4",
            "upgrade and restart netd on this node",
        ),
        _ => e,
    }
}
