//! Flags for the policies whose default depends on the service.

use clap::{Args, ValueEnum};
use model::{
    ServiceSpec,
    spec::{Behaviour, Order, RestartBackoff, RestartScope, Unplaced},
};

use super::task::LIFECYCLE;

#[derive(Debug, Args)]
#[command(next_help_heading = LIFECYCLE)]
pub(super) struct PolicyFlags {
    /// Whose rules the tasks follow in names, moves and restarts where Swarm's differ; default: netd.
    #[arg(long, alias = "behavior", value_name = "RULES")]
    behaviour: Option<BehaviourArg>,
    /// What follows --restart-max-attempts: node moves the slot to another node, slot leaves it down; default: node.
    #[arg(long, value_name = "SCOPE")]
    restart_scope: Option<ScopeArg>,
    /// Whether the restart delay doubles up to 30s while tasks keep exiting early; default: double.
    #[arg(long, value_name = "HOW")]
    restart_backoff: Option<BackoffArg>,
    /// Whether a task that moves to another node ends before its successor starts; default: start-first, but as
    /// --update-order with a writable volume or bind mount.
    #[arg(long, value_name = "ORDER")]
    move_order: Option<OrderArg>,
    /// Whether a task that must leave its node runs on while no other node can take it; default: keep.
    #[arg(long, value_name = "ACTION")]
    unplaced: Option<UnplacedArg>,
}

/// Declares a flag's values: those of a field, and `default`, which unsets it.
macro_rules! values {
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

values!(BehaviourArg for Behaviour: Netd, Swarm);
values!(ScopeArg for RestartScope: Node, Slot);
values!(BackoffArg for RestartBackoff: Double, Constant);
values!(OrderArg for Order: StopFirst, StartFirst);
values!(UnplacedArg for Unplaced: Keep, Stop);

impl PolicyFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        let fields = &mut spec.fields;
        fields.behaviour = self.behaviour.map_or(fields.behaviour, Into::into);
        fields.restart_scope = self.restart_scope.map_or(fields.restart_scope, Into::into);
        fields.restart_backoff = self.restart_backoff.map_or(fields.restart_backoff, Into::into);
        fields.move_order = self.move_order.map_or(fields.move_order, Into::into);
        fields.unplaced = self.unplaced.map_or(fields.unplaced, Into::into);
    }
}
