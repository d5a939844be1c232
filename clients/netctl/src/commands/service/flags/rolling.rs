//! The `--update-*` and `--rollback-*` flags, which say how a service's tasks are replaced in batches.

use std::time::Duration;

use clap::{Args, ValueEnum};
use model::{
    ApiError, ServiceSpec,
    spec::{FailureAction, Order, RollingUpdate},
};

use crate::{bad_argument::BadArgument, context::parse_duration, timestamps::as_millis};

#[derive(Debug, Args)]
#[command(next_help_heading = "Updates and rollbacks")]
pub(super) struct RollingFlags {
    /// Number of tasks to replace at a time; 0: all at once; default: 1.
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u32>,
    /// Delay between batches of an update; default: 0s.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    update_delay: Option<Duration>,
    /// Order of replacement: stop-first drains and stops a task before starting the new one; start-first keeps the
    /// requested number of tasks ready; default: stop-first, but the cluster's site-update-order for a service with an
    /// HTTPS route and without writable data.
    ///
    /// If no node has room for an additional task, netd uses stop-first. The value default unsets the flag.
    #[arg(long, value_name = "ORDER")]
    update_order: Option<OrderArg>,
    /// How long to watch new tasks for failure once they are ready; default: 5s, but 1s between batches after the
    /// first.
    ///
    /// Without this flag, netd also watches all tasks for 5s before the update ends.
    #[arg(long, env = "NETD_UPDATE_MONITOR", value_parser = parse_duration, value_name = "TIME")]
    update_monitor: Option<Duration>,
    /// Fraction of tasks that may fail during an update, 0.0 to 1.0; default: 0.
    #[arg(long, value_parser = parse_permille, value_name = "RATIO")]
    update_max_failure_ratio: Option<u16>,
    /// Action when too many tasks fail during an update: pause, continue or rollback; default: pause.
    #[arg(long, value_name = "ACTION")]
    update_failure_action: Option<ActionArg>,
    /// Like --update-parallelism, for a rollback.
    #[arg(long, value_name = "N")]
    rollback_parallelism: Option<u32>,
    /// Like --update-delay, for a rollback.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    rollback_delay: Option<Duration>,
    /// Like --update-order, for a rollback.
    #[arg(long, value_name = "ORDER")]
    rollback_order: Option<OrderArg>,
    /// Like --update-monitor, for a rollback; default: 1s.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    rollback_monitor: Option<Duration>,
    /// Like --update-max-failure-ratio, for a rollback.
    #[arg(long, value_parser = parse_permille, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<u16>,
    /// Action when too many tasks fail during a rollback: pause or continue; default: pause.
    #[arg(long, value_name = "ACTION")]
    rollback_failure_action: Option<RollbackActionArg>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OrderArg {
    StopFirst,
    StartFirst,
    Default,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ActionArg {
    Pause,
    Continue,
    Rollback,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum RollbackActionArg {
    Pause,
    Continue,
}

impl From<OrderArg> for Order {
    fn from(order: OrderArg) -> Order {
        match order {
            OrderArg::StopFirst | OrderArg::Default => Order::StopFirst,
            OrderArg::StartFirst => Order::StartFirst,
        }
    }
}

impl From<ActionArg> for FailureAction {
    fn from(action: ActionArg) -> FailureAction {
        match action {
            ActionArg::Pause => FailureAction::Pause,
            ActionArg::Continue => FailureAction::Continue,
            ActionArg::Rollback => FailureAction::Rollback,
        }
    }
}

impl From<RollbackActionArg> for FailureAction {
    fn from(action: RollbackActionArg) -> FailureAction {
        match action {
            RollbackActionArg::Pause => FailureAction::Pause,
            RollbackActionArg::Continue => FailureAction::Continue,
        }
    }
}

/// Parses a ratio from 0 to 1 into thousandths: `0.25` gives 250.
fn parse_permille(text: &str) -> Result<u16, BadArgument> {
    let invalid = || BadArgument::with_advice(text, "is not a share from 0.0 to 1.0, in thousandths", "use 0.25");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if !is_number(whole) || !is_number(fraction) || fraction.len() > 3 {
        return Err(invalid());
    }

    let whole: u16 = whole.parse().map_err(|_| invalid())?;
    let fraction: u16 = format!("{fraction:0<3}").parse().map_err(|_| invalid())?;
    let permille = whole.checked_mul(1000).and_then(|w| w.checked_add(fraction));
    permille.filter(|n| *n <= 1000).ok_or_else(invalid)
}

/// Either the `--update-*` or the `--rollback-*` flags.
struct RolloutOverrides {
    parallelism: Option<u32>,
    delay: Option<Duration>,
    order: Option<Order>,
    monitor: Option<Duration>,
    ratio: Option<u16>,
    action: Option<FailureAction>,
}

impl RolloutOverrides {
    fn apply(self, rules: &mut RollingUpdate) {
        rules.parallelism = self.parallelism.unwrap_or(rules.parallelism);
        rules.delay_ms = self.delay.map_or(rules.delay_ms, as_millis);
        rules.order = self.order.unwrap_or(rules.order);
        if let Some(time) = self.monitor {
            rules.watch_for(as_millis(time));
        }
        rules.max_failure_permille = self.ratio.unwrap_or(rules.max_failure_permille);
        rules.failure_action = self.action.unwrap_or(rules.failure_action);
    }
}

impl RollingFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        RolloutOverrides {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            order: self.update_order.map(Order::from),
            monitor: self.update_monitor,
            ratio: self.update_max_failure_ratio,
            action: self.update_failure_action.map(FailureAction::from),
        }
        .apply(&mut spec.update);

        RolloutOverrides {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            order: self.rollback_order.map(Order::from),
            monitor: self.rollback_monitor,
            ratio: self.rollback_max_failure_ratio,
            action: self.rollback_failure_action.map(FailureAction::from),
        }
        .apply(&mut spec.rollback);

        // `order` alone cannot tell a chosen stop-first from the default.
        if let Some(order) = self.update_order {
            spec.update_stops_first = order == OrderArg::StopFirst;
        }
        if let Some(order) = self.rollback_order {
            spec.rollback_stops_first = order == OrderArg::StopFirst;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares() {
        for (text, n) in [
            ("0", 0),
            ("0.0", 0),
            ("1", 1000),
            ("1.0", 1000),
            ("0.25", 250),
            ("0.005", 5),
        ] {
            assert_eq!(parse_permille(text), Ok(n), "{text}");
        }
        for text in ["", ".", "1.1", "2", "-0.1", "0.2500", "a", "0.x", ".5"] {
            assert!(parse_permille(text).is_err(), "{text}");
        }
    }
}
