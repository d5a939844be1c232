//! Splits a load's instructions among the kernel's functions, by sampling with perf.

use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::mesh::Side;

/// About 10,000 samples, at a prime distance and without idle time. `/tmp` is the guest's own.
const SCRIPT: &str = r#"perf record -q -a -B -N --synth=no --no-bpf-event -e cpu-clock:I -c 20011 -o /tmp/profile -- \
        nsenter -t "$1" -n "$2" load "$3" --to "$4" --duration 0.2 >/dev/null
    perf report -q -i /tmp/profile --stdio --kallsyms /proc/kallsyms --sort symbol"#;

/// Prints each function's part of `total`, the instructions of one operation.
pub(super) fn print(side: &Side, load: &str, total: f64) -> anyhow::Result<()> {
    let client = side.lab.client()?;
    let output = Command::new("sh")
        .args([
            "-ec",
            SCRIPT,
            "sh",
            &client.init_pid().to_string(),
            &client.tool(),
            load,
            &side.target,
        ])
        .stderr(Stdio::inherit())
        .output()
        .context("running perf")?;
    ensure!(output.status.success(), "perf ended with {}", output.status);
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let [share, "[k]", function, ..] = Vec::from_iter(line.split_whitespace())[..] {
            let percent: f64 = share.trim_end_matches('%').parse().context("reading perf's report")?;
            eprintln!("    {:8.0} {function}", total * percent / 100.0);
        }
    }
    Ok(())
}
