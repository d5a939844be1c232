//! `netctl setup`: makes a cluster from this host and further ones.
//!
//! [`crate::provision`] plans and does the work. This module shows the plan, asks the user, and adds the
//! floating addresses.

use std::{net::IpAddr, time::Duration};

use model::{ApiError, api::AddressRequest};

use super::{address, node_add, settings};
use crate::{
    CommandResult,
    context::{Context, WaitArgs, parse_duration},
    output::{Format, stderr, stdout},
    provision::{Outcome, Request, Setup, SetupOptions, User},
    terminal,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  netctl setup                                            this host alone
  netctl setup --email me@example.com root@n2 root@n3     three managers, ready for HTTPS
  netctl setup root@n4                                    a further host

Repeat the command after a failure: it plans only what is missing, and keeps what you have changed since.
-o json prints the plan and the outcome as one object, and -q only the ids of the ready nodes.")]
pub(crate) struct SetupArgs {
    #[command(flatten)]
    options: SetupOptions,
    /// Floating address for the cluster, which must be free in the hosts' subnet; may be repeated.
    #[arg(long = "address", value_name = "ADDRESS", value_parser = address::parse_address)]
    addresses: Vec<IpAddr>,
    /// Setting of a new cluster, as for netctl cluster update; may be repeated. Turn autolock on afterwards, so that
    /// you see its key.
    #[arg(long, value_name = "KEY=VALUE", value_parser = settings::parse_setting)]
    set: Vec<(String, String)>,
    /// Apply the plan without asking. Without a terminal, a plan that changes something needs this flag.
    #[arg(short, long)]
    yes: bool,
    /// Only show the plan.
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for each node to join, and then to become ready.
    #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

pub(crate) async fn run(cx: &Context, args: SetupArgs) -> CommandResult {
    let request = Request {
        options: &args.options,
        settings: settings::prepare_settings(args.set)?,
        addresses: &args.addresses,
    };
    let mut user = node_add::Terminal::new(cx);
    let mut setup = Setup::prepare(&cx.client, &request, &mut user).await?;

    let stops_after_plan = args.dry_run || setup.refusal().is_some();
    let asks = !stops_after_plan && !args.yes && !setup.plan().changes_nothing();
    match cx.out.format {
        Format::Table | Format::Wide => stdout(&setup.plan().to_string())?,
        // Scripts parse standard output in the other formats.
        _ if stops_after_plan || asks => stderr(&setup.plan().to_string()),
        _ => {}
    }
    if asks {
        terminal::confirm_plan()?;
    }

    let mut outcome = Outcome::default();
    if stops_after_plan {
        outcome.errors.extend(setup.refusal());
    } else {
        outcome = setup.apply(args.timeout, &mut user).await;
    }

    let mut holders = String::new();
    if !outcome.ready.is_empty() {
        for address in &setup.plan().addresses {
            user.progress(&format!("add the floating address {address} ..."));
            match add_address(cx, *address, args.timeout).await {
                Ok(sentence) => holders += &format!("{sentence}\n"),
                Err(e) => outcome.errors.push(e),
            }
        }
    }

    node_add::print_outcome(cx, setup.plan(), &outcome)?;
    if matches!(cx.out.format, Format::Table | Format::Wide) {
        stdout(&holders)?;
    }
    node_add::combine_errors(&outcome, !stops_after_plan)
}

/// Adds a floating address, and returns a sentence that names its holder.
async fn add_address(cx: &Context, address: IpAddr, timeout: Duration) -> Result<String, ApiError> {
    let changed = address::store(cx, address, &AddressRequest::default()).await?;
    address::wait_for_holder(cx, address, changed.revision, &WaitArgs { detach: false, timeout }).await
}
