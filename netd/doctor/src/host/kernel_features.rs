//! The check `kernel`: whether netd has the privileges, kernel features and modules that its data path needs.
//!
//! It probes each feature, because the version proves nothing: RHEL 9 calls a much newer kernel 5.14.

use kernel::{features, ipvs, modules::MissingFeature, rights, sysctl};
use model::{
    ApiError, Code,
    api::{DoctorVerdict, Finding},
    problem::Explain,
    row::Datapath,
};
use netd_config::Mode;

use crate::check::Check;

/// Checks the data path `in_use`, or else the one that `mode` would choose.
pub(super) fn examine(mode: Mode, in_use: Option<Datapath>) -> Vec<Finding> {
    if let Err(denial) = rights::check() {
        return vec![Check::KERNEL.problem(&denial.explain())];
    }
    let datapath = in_use.unwrap_or_else(|| expected_datapath(mode));
    [check_required_features(datapath), check_optional_features(datapath)].concat()
}

/// Fails on a host where netd cannot work. It changes nothing, except that the kernel loads modules.
pub fn ensure_usable(mode: Mode) -> Result<(), ApiError> {
    let findings = match rights::check() {
        Ok(()) => check_required_features(expected_datapath(mode)),
        Err(denial) => vec![Check::KERNEL.problem(&denial.explain())],
    };
    match findings
        .into_iter()
        .find(|finding| finding.verdict == DoctorVerdict::Failed)
    {
        Some(failure) => Err(ApiError::new(Code::Unsupported, failure.reason, failure.fix)),
        None => Ok(()),
    }
}

fn expected_datapath(mode: Mode) -> Datapath {
    match mode {
        Mode::Ipvs => Datapath::Ipvs,
        Mode::Auto if features::lacks(Datapath::Ipvs).is_ok_and(|lacks| lacks.is_empty()) => Datapath::Ipvs,
        Mode::Auto | Mode::Ebpf => Datapath::Ebpf,
    }
}

fn kernel_name() -> String {
    format!(
        "Linux {}",
        sysctl::read("kernel/osrelease").ok().flatten().unwrap_or_default()
    )
}

fn missing_feature(linux: &str, datapath: Datapath, feature: &MissingFeature) -> Finding {
    let title = datapath.title();
    let reason = format!(
        "{linux} lacks {} ({}), which the {title} data path needs",
        feature.what, feature.option
    );

    let mut fix = feature.advice();
    if feature.module == "ip_vs" {
        fix += "\nwithout that module, set datapath.mode = \"auto\"";
    }
    Check::KERNEL.failed(reason, fix)
}

fn check_required_features(datapath: Datapath) -> Vec<Finding> {
    let linux = kernel_name();
    let title = datapath.title();
    match features::lacks(datapath) {
        Ok(lacks) if lacks.is_empty() => {
            vec![Check::KERNEL.ok(format!("{linux} has the features of the {title} data path"))]
        }
        Ok(lacks) => lacks
            .iter()
            .map(|feature| missing_feature(&linux, datapath, feature))
            .collect(),
        Err(e) => vec![Check::KERNEL.unobserved(e.explain())],
    }
}

/// Warns of missing features that only some tasks or load-balancing algorithms need.
fn check_optional_features(datapath: Datapath) -> Vec<Finding> {
    let linux = kernel_name();
    let mut findings = Vec::new();
    for feature in features::missing_for_tasks().unwrap_or_default() {
        findings.push(Check::KERNEL.warning(format!("{linux} lacks {}", feature.what), feature.advice()));
    }

    if datapath == Datapath::Ipvs
        && let Ok(abilities) = ipvs::probe()
    {
        for scheduler in abilities.missing_schedulers() {
            let flag = match scheduler.name() {
                "mh" => "maglev",
                same => same,
            };
            let reason = format!("{linux} lacks ip_vs_{scheduler}, so --lb {flag} takes the tasks in turn here");
            findings.push(Check::KERNEL.warning(reason, ipvs::scheduler_advice(scheduler)));
        }
    }
    findings
}
