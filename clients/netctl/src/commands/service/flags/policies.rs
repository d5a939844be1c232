//! Flags for settings that a spec may leave unset, because their default depends on the service.
//!
//! Such a flag has three cases: omitted keeps the stored value, `default` unsets it, and any other value
//! sets it.

use clap::{Args, ValueEnum};
use model::{
    ServiceSpec,
    data_sharing::SHARE_LABEL,
    spec::{Behaviour, Order, PolicyMode, RestartBackoff, RestartScope, Unplaced, VolumePolicy},
};

use super::task::LIFECYCLE;
use crate::{bad_argument::BadArgument, context::parse_duration, timestamps::as_millis};

#[derive(Debug, Args)]
#[command(next_help_heading = LIFECYCLE)]
pub(super) struct PolicyFlags {
    /// Whose rules the tasks follow in names, moves and restarts where Swarm's differ; default: netd.
    #[arg(long, alias = "behavior", value_name = "RULES")]
    behaviour: Option<BehaviourArg>,
    /// What follows --restart-max-attempts: node moves the slot to another node, slot leaves it down; default: node.
    ///
    /// After such a move, the slot avoids its former node for ten minutes. Only slot allows more than 1,000 attempts,
    /// or a delay or window of more than a day.
    #[arg(long, value_name = "SCOPE")]
    restart_scope: Option<ScopeArg>,
    /// Whether the restart delay doubles up to 30s while tasks keep exiting early; default: double.
    ///
    /// A task exits early if it ends within 10s of its start. With constant, the delay of such a task is at least
    /// 100ms.
    #[arg(long, value_name = "HOW")]
    restart_backoff: Option<BackoffArg>,
    /// Whether a task that moves to another node ends before its successor starts; default: start-first, but as
    /// --update-order with a writable volume or bind mount.
    #[arg(long, value_name = "ORDER")]
    move_order: Option<OrderArg>,
    /// Whether a task that must leave its node runs on while no other node can take it; default: keep.
    #[arg(long, value_name = "ACTION")]
    unplaced: Option<UnplacedArg>,
    /// Whether a task keeps its volumes and binds, and waits for the node that has them (stay, or its other name
    /// stay-all), or goes on elsewhere without the data (move); default: the cluster's setting volumes.
    #[arg(long, value_name = "POLICY")]
    volumes: Option<VolumesArg>,
    /// Let the tasks run beside another service that runs the same program on the same volume or bind mount; sets the
    /// label netd.share-data.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    share_data: Option<bool>,
    /// Stop a task whose node has heard from no leader for this long, and start its successor only after that; 1s to
    /// 1h, or never; default: never.
    #[arg(long, value_name = "TIME", value_parser = parse_cut_off)]
    stop_when_cut_off: Option<CutOffMs>,
    /// Let a task take any time to pass its first health check.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    slow_start: Option<bool>,
    /// Let the tasks read the metrics of all nodes, at 127.0.0.11:9377.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_metrics: Option<bool>,
    /// Whether connections to the tasks need a rule of netctl policy; default: as on each network.
    #[arg(long, value_name = "MODE", ignore_case = true, help_heading = "Policy")]
    policy_in: Option<ModeArg>,
    /// Whether the tasks' own connections need one; default: the strictest mode of their networks.
    #[arg(long, value_name = "MODE", ignore_case = true, help_heading = "Policy")]
    policy_out: Option<ModeArg>,
}

/// The value of `--stop-when-cut-off` in milliseconds. `None` means never.
#[derive(Debug, Clone, Copy)]
struct CutOffMs(Option<u64>);

fn parse_cut_off(text: &str) -> Result<CutOffMs, BadArgument> {
    match text {
        "never" | "default" => Ok(CutOffMs(None)),
        time => Ok(CutOffMs(Some(as_millis(parse_duration(time)?)))),
    }
}

/// Declares a flag's values: those of a field, and `default`, which unsets it.
macro_rules! optional_value_enum {
    ($arg:ident for $field:ident: $($value:ident),+) => {
        #[derive(Debug, Clone, Copy, ValueEnum)]
        enum $arg {
            $($value,)+
            Default,
        }

        impl From<$arg> for Option<$field> {
            fn from(arg: $arg) -> Option<$field> {
                match arg {
                    $($arg::$value => Some($field::$value),)+
                    $arg::Default => None,
                }
            }
        }
    };
}

optional_value_enum!(BehaviourArg for Behaviour: Netd, Swarm);
optional_value_enum!(ScopeArg for RestartScope: Node, Slot);
optional_value_enum!(BackoffArg for RestartBackoff: Double, Constant);
optional_value_enum!(OrderArg for Order: StopFirst, StartFirst);
optional_value_enum!(UnplacedArg for Unplaced: Keep, Stop);
optional_value_enum!(ModeArg for PolicyMode: Off, Audit, Enforce);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum VolumesArg {
    Move,
    Stay,
    StayAll,
    Default,
}

impl PolicyFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        spec.behaviour = self.behaviour.map_or(spec.behaviour, Into::into);
        spec.restart_scope = self.restart_scope.map_or(spec.restart_scope, Into::into);
        spec.restart_backoff = self.restart_backoff.map_or(spec.restart_backoff, Into::into);
        spec.move_order = self.move_order.map_or(spec.move_order, Into::into);
        spec.unplaced = self.unplaced.map_or(spec.unplaced, Into::into);

        if let Some(policy) = self.volumes {
            spec.volumes = match policy {
                VolumesArg::Move => Some(VolumePolicy::Move),
                VolumesArg::Stay | VolumesArg::StayAll => Some(VolumePolicy::Stay),
                VolumesArg::Default => None,
            };
            spec.stay_all = policy == VolumesArg::StayAll;
        }

        spec.stop_when_cut_off_ms = self.stop_when_cut_off.map_or(spec.stop_when_cut_off_ms, |time| time.0);
        spec.policy_in = self.policy_in.map_or(spec.policy_in, Into::into);
        spec.policy_out = self.policy_out.map_or(spec.policy_out, Into::into);
        spec.slow_start = self.slow_start.unwrap_or(spec.slow_start);
        spec.read_metrics = self.read_metrics.unwrap_or(spec.read_metrics);

        // Unlike a stored field, a label also works while an upgrade is not finished.
        if let Some(share_data) = self.share_data {
            spec.labels.insert(SHARE_LABEL.to_owned(), share_data.to_string());
        }
    }
}
