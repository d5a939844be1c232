//! `netctl doctor`: shows netd's report, or checks this host itself if netd is down.
//!
//! The checks are in the package `netd-doctor`. A [`Finding`] is the result of one check on one node.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use clap::Args;
use model::{
    ApiError, Code,
    api::{DoctorReport, DoctorVerdict, Done, Finding},
    hint::is_command,
};
use netd_client::{Client, Target};
use netd_config::Config;
use netd_doctor::{Check, assign_to_node, host};

use crate::{
    CommandResult,
    context::Context,
    output::{self, Format, Output, Tone, counted, paint},
};

const DEFAULT_CONFIG_PATH: &str = "/etc/netd/config.toml";
/// A netd that does not answer `healthz` within this time hangs.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than all steps of an examination in which nodes keep falling silent.
const REPORT_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of nodes that the host's checks assume while netd cannot tell.
const ASSUMED_NODES: usize = 1;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  netctl doctor
  netctl doctor --node n2 -o wide
  netctl doctor --fix

The exit status is 0 if no check has failed, 4 if netd cannot be reached, and 5 if a check has failed.")]
pub(crate) struct DoctorArgs {
    /// Examine only this node, the local one, and the network between them; may be repeated.
    #[arg(long, value_name = "NODE", value_parser = parse_node_name)]
    node: Vec<String>,
    /// Apply the safe fixes: raise the kernel's limits of neighbours and connections, and protect the state folder. It
    /// opens no port, changes no device or clock, starts nothing and deletes nothing.
    #[arg(long)]
    fix: bool,
    /// netd's configuration, read only while netd is down. Default: /etc/netd/config.toml, if it exists.
    #[arg(long, env = "NETD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

fn parse_node_name(text: &str) -> Result<String, &'static str> {
    let valid = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "@._-".contains(c));
    if valid {
        Ok(text.to_owned())
    } else {
        Err("use a host name, or an id such as @2")
    }
}

pub(crate) async fn run(context: &Context, args: DoctorArgs) -> CommandResult {
    let client = context.client.clone().with_timeout(ALIVE_TIMEOUT);
    let is_local_root = matches!(client.target(), Target::Unix(_)) && nix::unistd::geteuid().is_root();
    let (findings, code) = match client.get::<Done>("/v1/healthz").await {
        Ok(_) => (
            examine_through_netd(&client.with_timeout(REPORT_TIMEOUT), &args).await?,
            Code::Degraded,
        ),
        Err(e) if e.code == Code::Unreachable && is_local_root => (examine_locally(&e, &args), e.code),
        Err(e) => return Err(e),
    };

    let report = netd_doctor::report(findings);
    let failed = report
        .findings
        .iter()
        .filter(|finding| finding.verdict == DoctorVerdict::Failed);
    let mut failed: Vec<String> = failed.map(|finding| format!("{}\n", finding.check)).collect();
    failed.dedup();
    match context.out.format {
        Format::Name => output::stdout(&failed.concat())?,
        _ => context.out.print_result(&render(&report, context.out), "", &report)?,
    }

    if failed.is_empty() {
        Ok(())
    } else {
        // The report is printed already, so the error only sets the exit code.
        Err(ApiError::new(code, "", ""))
    }
}

/// Fetches netd's findings. With `--fix`, has each node fix what it can, and then examines again.
async fn examine_through_netd(client: &Client, args: &DoctorArgs) -> Result<Vec<Finding>, ApiError> {
    let path = match args.node.join(",").as_str() {
        "" => "/v1/doctor".to_owned(),
        nodes => format!("/v1/doctor?nodes={nodes}"),
    };
    let findings = client.get::<DoctorReport>(&path).await?.findings;
    let fixable: BTreeMap<_, _> = findings
        .iter()
        .filter(|finding| finding.fixable)
        .map(|finding| (finding.node_id, finding))
        .collect();
    if !args.fix || fixable.is_empty() {
        return Ok(findings);
    }

    let mut outcomes = Vec::new();
    for (node, finding) in fixable {
        let client = node.map_or_else(|| client.clone(), |id| client.with_header("netd-node", &id.to_string()));
        match client.post::<DoctorReport>("/v1/doctor/fix", &Done {}).await {
            Ok(report) => outcomes.extend(report.findings),
            Err(e) => outcomes.push(Finding {
                verdict: DoctorVerdict::Skipped,
                reason: format!("not fixed: {}", e.message),
                fix: e.hint,
                fixable: false,
                ..finding.clone()
            }),
        }
    }
    outcomes.extend(client.get::<DoctorReport>(&path).await?.findings);
    Ok(outcomes)
}

/// Looks for the reason why netd does not start.
fn examine_locally(connection_error: &ApiError, args: &DoctorArgs) -> Vec<Finding> {
    let mut findings = vec![Check::NETD.failed(
        &connection_error.message,
        "journalctl -u netd -n 20\nsystemctl restart netd",
    )];
    let file = args
        .config
        .clone()
        .or_else(|| Some(PathBuf::from(DEFAULT_CONFIG_PATH)).filter(|file| file.exists()));
    let config = Config::load(file.as_deref(), std::env::vars()).unwrap_or_else(|e| {
        findings.push(Check::NETD.failed(model::error::chain(&e), ""));
        Config::default()
    });

    if args.fix {
        findings.extend(host::fix(&config, ASSUMED_NODES));
    }
    findings.extend(host::examine(&config, None, ASSUMED_NODES));
    findings.extend(host::firewall::examine(&config, None));
    findings.extend(host::listeners::examine(&config));

    let hostname = || {
        nix::unistd::gethostname()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    assign_to_node(findings, &config.node.name.unwrap_or_else(hostname), None)
}

/// Selects the findings of one check that get a row, each with its text for the column NODE.
///
/// The wide format shows all. Otherwise only those that did not pass are shown, or one row if all passed.
fn rows_of_check(of_check: &[Finding], format: Format) -> Vec<(String, &Finding)> {
    let folds = |finding: &&Finding| finding.verdict == DoctorVerdict::Ok && format != Format::Wide;
    let (mut passed, shown): (Vec<_>, Vec<_>) = of_check.iter().partition(folds);
    if !shown.is_empty() {
        return shown
            .into_iter()
            .map(|finding| (finding.node.clone(), finding))
            .collect();
    }

    passed.dedup_by_key(|finding| finding.node_id);
    match passed.as_slice() {
        [] => Vec::new(),
        [only] => vec![(only.node.clone(), *only)],
        [first, others @ ..] => vec![(format!("{} +{}", first.node, others.len()), *first)],
    }
}

/// Formats the report. It does not use `Table`, which would truncate reasons and fixes.
fn render(report: &DoctorReport, out: Output) -> String {
    let checks = report.findings.chunk_by(|a, b| a.check == b.check);
    let rows: Vec<_> = checks
        .flat_map(|findings| rows_of_check(findings, out.format))
        .collect();
    let width = rows.iter().map(|(node, _)| node.len()).fold("NODE".len(), usize::max);
    let line = |check: &str, verdict: &str, node: &str, text: &str| {
        // Control characters are removed, because the text may come from another node, or name any process.
        format!(
            "{check:10}  {verdict:7}  {node:width$}  {}\n",
            text.replace(char::is_control, " ")
        )
    };

    let mut text = line("CHECK", "VERDICT", "NODE", "REASON");
    for (node, finding) in &rows {
        let (word, tone) = match finding.verdict {
            DoctorVerdict::Ok => ("ok", Tone::Good),
            DoctorVerdict::Fixed => ("fixed", Tone::Good),
            DoctorVerdict::Skipped => ("skipped", Tone::Warn),
            DoctorVerdict::Warning => ("warning", Tone::Warn),
            DoctorVerdict::Failed => ("FAILED", Tone::Bad),
        };
        text += &line(
            &finding.check,
            &paint(&format!("{word:7}"), tone, out.color),
            node,
            &finding.reason,
        );

        for fix in finding.fix.lines() {
            let fix = match finding.verdict {
                DoctorVerdict::Fixed => format!("done: {fix}"),
                _ if is_command(fix) => format!("try on {node}: {fix}"),
                _ => format!("hint: {fix}"),
            };
            text += &line("", "", "", &fix);
        }
    }
    text + "\n" + &summary(&report.findings)
}

fn summary(findings: &[Finding]) -> String {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count() as u64;
    let failures = count(DoctorVerdict::Failed);
    let warnings = count(DoctorVerdict::Warning);

    let mut text = format!("{}, {}", counted(failures, "failure"), counted(warnings, "warning"));
    if let skipped @ 1.. = count(DoctorVerdict::Skipped) {
        text += &format!(", {skipped} skipped");
    }
    if let fixable @ 1.. = findings.iter().filter(|finding| finding.fixable).count() {
        text += &format!("; to mend {fixable} of them: netctl doctor --fix");
    }
    text
}
