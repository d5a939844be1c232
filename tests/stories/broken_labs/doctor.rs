//! Assertions on the report of `netctl doctor`.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use lab::{Host, until};
use model::api::{DoctorReport, DoctorVerdict, Finding};

pub(crate) const SOON: Duration = Duration::from_secs(60);

/// Returns the exit code and the findings.
pub(crate) fn run(host: &Host, flags: &str) -> Result<(i32, Vec<Finding>)> {
    let output = host.netctl(&format!("doctor -o json {flags}"))?;
    let report: DoctorReport = serde_json::from_str(&output.stdout).with_context(|| output.all())?;
    Ok((output.code, report.findings))
}

/// The findings that blame something. The machine's own disk and neighbour table may earn a warning, and a
/// lab's cluster has only one manager.
fn complaints(findings: &[Finding]) -> Vec<&Finding> {
    let complains = |f: &&Finding| match f.verdict {
        DoctorVerdict::Warning => !["disk", "neighbours", "safety"].contains(&&*f.check),
        verdict => verdict == DoctorVerdict::Failed,
    };
    findings.iter().filter(complains).collect()
}

/// Waits until every check runs and passes.
pub(crate) fn finds_nothing(host: &Host) -> Result<Vec<Finding>> {
    let healthy = until("a clean report", SOON, || {
        let (code, findings) = run(host, "")?;
        let mut wrong = complaints(&findings);
        wrong.extend(findings.iter().filter(|f| f.verdict == DoctorVerdict::Skipped));
        ensure!(code == 0 && wrong.is_empty(), "exit code {code}: {wrong:#?}");
        Ok(Some(findings))
    });
    Ok(healthy?.0)
}

/// Waits until exactly the checks in `blamed` complain, each written as `CHECK NODE`. One of them must fail with `words`.
pub(crate) fn names(host: &Host, blamed: &[&str], words: &str) -> Result<()> {
    names_with(host, "", 5, blamed, words)
}

pub(crate) fn names_with(host: &Host, flags: &str, exit: i32, blamed: &[&str], words: &str) -> Result<()> {
    let (text, took) = until(&format!("the doctor to blame {blamed:?} with {words:?}"), SOON, || {
        let (code, findings) = run(host, flags)?;
        let found = complaints(&findings);
        let subjects: BTreeSet<String> = found.iter().map(|f| format!("{} {}", f.check, f.node)).collect();
        let failed = found
            .iter()
            .filter(|f| f.verdict == DoctorVerdict::Failed && !f.fix.is_empty());
        let text = failed
            .map(|f| format!("{}; {}", f.reason, f.fix))
            .find(|text| text.contains(words));
        let expected: BTreeSet<String> = blamed.iter().map(ToString::to_string).collect();
        ensure!(
            code == exit && subjects == expected && text.is_some(),
            "exit code {code}: {found:#?}"
        );
        Ok(text)
    })?;
    eprintln!("{took:.1?} {blamed:?}: {text}");
    Ok(())
}

pub(crate) fn has(findings: &[Finding], node: &str, verdict: DoctorVerdict, words: &str) -> Result<()> {
    let fits = |f: &Finding| f.node == node && f.verdict == verdict && f.reason.contains(words);
    ensure!(
        findings.iter().any(fits),
        "no {verdict:?} on {node} with {words:?}: {findings:#?}"
    );
    Ok(())
}
