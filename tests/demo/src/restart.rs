//! Step 8: kill -9 netd on the ingress node under a transfer.

use std::time::Duration;

use lab::Lab;
use lab::traffic::Transfer;
use tests::{start_fetch, status};

use super::nodes::ms;
use super::show::Show;
use xtask::ui;

/// 48 MB at 8 MB/s: 6 s.
const BYTES: u64 = 48_000_000;
const RATE: u64 = 8_000_000;

pub(super) fn adopt(lab: &Lab, show: &mut Show) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let to = n1.at(80);
    println!("  client# lab-tool fetch --to {to} --octets {BYTES} --rate {RATE} &");
    let mut fetch = start_fetch(client, "fetch", &to, BYTES, RATE)?;
    n1.kill_netd()?;
    println!("  n1# kill -9 netd");
    let fresh = show.tally(client, None, &format!("--to {to} -n 100"))?;
    show.answered("new connections while netd on n1 is dead", &fresh);
    let took = ui::during("netd again", || n1.start_netd())?;
    let transfer: Transfer = ui::during("the transfer", || fetch.report(Duration::from_secs(60)))?;
    println!("    {}", serde_json::to_string(&transfer)?);
    show.expect(
        "bytes lost over kill -9 and restart",
        "0",
        transfer.lost(),
        transfer.lost() == 0 && transfer.error.is_none(),
    );
    show.expect(
        "longest stall of the stream",
        "<= 500 ms",
        format!("{} ms", transfer.longest_gap_ms),
        transfer.longest_gap_ms <= 500,
    );
    show.expect("netd ready again", "<= 5000 ms", ms(took), took.as_secs() < 5);
    let status = status(n1)?;
    let writes = format!("{} in {} reconciles", status.writes.total, status.writes.runs);
    show.expect(
        "kernel writes of the restarted daemon",
        "0",
        writes,
        status.writes.total == 0 && status.writes.runs > 0,
    );
    n1.sees_ready(3, Duration::from_secs(20))?;
    Ok(())
}
