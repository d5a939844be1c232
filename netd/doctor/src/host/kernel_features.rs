//! The kernel's features and modules. Its version proves nothing: RHEL 9 calls a much newer kernel 5.14.

use kernel::{fabric::Lack, features, ipvs, sysctl};
use model::{api::Finding, row::Datapath};
use netd_config::Mode;

use crate::check::Check;

pub(super) fn examine(mode: Mode, in_use: Option<Datapath>) -> Vec<Finding> {
    let datapath = in_use.unwrap_or_else(|| match mode {
        Mode::Ipvs => Datapath::Ipvs,
        Mode::Auto if features::lacks(Datapath::Ipvs).is_ok_and(|lacks| lacks.is_empty()) => Datapath::Ipvs,
        Mode::Auto | Mode::Ebpf => Datapath::Ebpf,
    });
    let release = sysctl::read("kernel/osrelease").ok().flatten().unwrap_or_default();
    let mut findings = match features::lacks(datapath) {
        Ok(lacks) => judge(&release, datapath, &lacks),
        Err(e) => vec![Check::KERNEL.unobserved(&e)],
    };
    for what in features::lacks_for_tasks().unwrap_or_default() {
        findings.push(Check::KERNEL.warning(format!("Linux {release} lacks {what}"), "upgrade the kernel"));
    }
    if datapath == Datapath::Ipvs
        && let Ok(abilities) = ipvs::probe()
    {
        let missing = abilities.missing_modules().join(" ");
        if !missing.is_empty() {
            let reason = format!("some values of --lb need modules that this kernel lacks: {missing}");
            findings.push(Check::KERNEL.warning(reason, format!("modprobe -a {missing}")));
        }
    }
    findings
}

fn judge(release: &str, datapath: Datapath, lacks: &[Lack]) -> Vec<Finding> {
    let title = datapath.title();
    let missing = |Lack { what, option, module }: &Lack| {
        let mut fix = match *module {
            "" => format!("use a kernel with {option}"),
            modules => format!("modprobe -a {}", modules.replace(',', "")),
        };
        if *module == "ip_vs" {
            fix += "\nwithout that module, set datapath.mode = \"auto\"";
        }
        Check::KERNEL.failed(
            format!("Linux {release} lacks {what} ({option}), which the {title} data path needs"),
            fix,
        )
    };
    let mut findings: Vec<Finding> = lacks.iter().map(missing).collect();
    if findings.is_empty() {
        findings.push(Check::KERNEL.ok(format!("Linux {release} has the features of the {title} data path")));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_comes_with_its_modules_or_its_option() {
        let lack = |module| Lack {
            what: "x",
            option: "CONFIG_X",
            module,
        };
        for (release, lacks, fix) in [
            ("5.15.0-91-generic", vec![], ""),
            ("5.14.0-503.el9.x86_64", vec![], ""),
            ("6.1.0", vec![lack("a, b")], "modprobe -a a b"),
            ("6.1.0", vec![lack("")], "use a kernel with CONFIG_X"),
        ] {
            assert_eq!(judge(release, Datapath::Ebpf, &lacks)[0].fix, fix);
        }
    }
}
