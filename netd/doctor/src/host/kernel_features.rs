//! The kernel's version, features and modules.

use kernel::{fabric::Lack, features, ipvs, sysctl};
use model::{api::Finding, row::Datapath};
use netd_config::Mode;

use crate::check::Check;

const OLDEST: (u32, u32) = (5, 15);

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
    let mut numbers = release.split(['.', '-']).map_while(|n| n.parse::<u32>().ok());
    if numbers
        .next()
        .zip(numbers.next())
        .is_some_and(|version| version < OLDEST)
    {
        let reason = format!(
            "Linux {release} is older than {}.{}, the oldest that netd supports",
            OLDEST.0, OLDEST.1
        );
        findings.push(Check::KERNEL.warning(reason, "upgrade the kernel"));
    }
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
            ("5.4.0", vec![], "upgrade the kernel"),
            ("6.1.0", vec![lack("a, b")], "modprobe -a a b"),
            ("6.1.0", vec![lack("")], "use a kernel with CONFIG_X"),
        ] {
            assert_eq!(judge(release, Datapath::Ebpf, &lacks)[0].fix, fix);
        }
    }
}
