//! Steps that run `netctl trace`.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use model::api::{Hop, HopKind, Trace, TraceOutcome};

/// Runs a trace, and checks that the exit code matches its outcome.
pub fn trace(host: &Host, words: &str) -> anyhow::Result<Trace> {
    let output = host.netctl(&format!("trace {words} -o json"))?;
    let trace: Trace = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    let code = if trace.outcome == TraceOutcome::Failed { 5 } else { 0 };
    ensure!(output.code == code, "{output:?}");
    println!("--- netctl trace {words}\n{}", hops_text(&trace));
    Ok(trace)
}

/// One line for each hop.
pub fn hops_text(trace: &Trace) -> String {
    let line = |hop: &Hop| {
        format!(
            "{:?} {} {:?}: {} {:?}\n",
            hop.kind, hop.node, hop.state, hop.detail, hop.evidence
        )
    };
    trace.hops.iter().map(line).collect()
}

/// Checks that a trace fails at this kind of hop, node and reason, with `text` in its cause.
pub fn trace_fails(host: &Host, words: &str, at: (HopKind, &str, &str), text: &str) -> anyhow::Result<()> {
    let trace = trace(host, words)?;
    let last = trace.hops.last().context("no hops")?;
    let found = (
        last.kind,
        last.node.as_str(),
        last.reason.as_deref().unwrap_or_default(),
    );
    ensure!(
        found == at && last.detail.contains(text),
        "trace {words}: expected {at:?} with {text:?}, got {found:?}:\n{}",
        hops_text(&trace)
    );
    Ok(())
}

/// Checks that a probe is answered and that no hop fails.
pub fn trace_passes(host: &Host, words: &str) -> anyhow::Result<Trace> {
    let trace = trace(host, words)?;
    ensure!(
        trace.outcome == TraceOutcome::Answered,
        "trace {words}:\n{}",
        hops_text(&trace)
    );
    Ok(trace)
}

/// Runs a trace that waits for a real client, and repeats `connect` until it has ended.
pub fn while_connecting<T: Send, U>(
    run_trace: impl FnOnce() -> anyhow::Result<T> + Send,
    connect: impl Fn() -> anyhow::Result<U>,
) -> anyhow::Result<T> {
    std::thread::scope(|scope| {
        let waiting = scope.spawn(run_trace);
        eventually("the trace to see the client", Duration::from_secs(60), || {
            connect()?;
            Ok(waiting.is_finished())
        })?;
        waiting.join().expect("the trace's thread")
    })
}
