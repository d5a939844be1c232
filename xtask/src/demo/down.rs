//! `cargo xtask demo --down [NAME]`: ends labs that `--keep` left.

use std::path::{Path, PathBuf};

use anyhow::bail;

/// Stands for every kept lab.
const ALL: &str = "all";

/// The name of a lab: that of its folder.
pub fn name(folder: &Path) -> String {
    folder
        .file_name()
        .map(|n| n.to_string_lossy().into_owned())
        .unwrap_or_default()
}

/// Ends the lab of that name, or the only one. Somebody else may work in the others.
pub(super) fn end(asked: Option<&str>) -> anyhow::Result<()> {
    for lab in chosen(lab::kept(), asked)? {
        lab::end_kept(&lab)?;
        println!("{} is ended", name(&lab));
    }
    Ok(())
}

fn chosen(kept: Vec<PathBuf>, asked: Option<&str>) -> anyhow::Result<Vec<PathBuf>> {
    let commands = || {
        let each = kept.iter().map(|k| name(k)).chain([ALL.to_owned()]);
        each.map(|n| format!("\n  cargo xtask demo --down {n}"))
            .collect::<String>()
    };
    match (asked, kept.len()) {
        (_, 0) => bail!("no lab was kept; --keep leaves one up"),
        (Some(ALL), _) | (None, 1) => Ok(kept),
        (None, n) => bail!("{n} labs were kept; end one by its name:{}", commands()),
        (Some(asked), _) => match kept.iter().find(|k| name(k) == asked) {
            Some(one) => Ok(vec![one.clone()]),
            None => bail!("no lab {asked} was kept; there is:{}", commands()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_lab_is_ended_and_the_others_stay() {
        let labs = |names: &[&str]| {
            names
                .iter()
                .map(|n| Path::new("/run/netd-lab").join(n))
                .collect::<Vec<_>>()
        };
        let ended = |names: &[&str], asked| chosen(labs(names), asked).map_err(|e| e.to_string());
        assert_eq!(ended(&["demo-1-0"], None), Ok(labs(&["demo-1-0"])));
        assert_eq!(
            ended(&["demo-1-0", "demo-2-0"], Some("demo-2-0")),
            Ok(labs(&["demo-2-0"]))
        );
        assert_eq!(
            ended(&["demo-1-0", "demo-2-0"], Some("all")),
            Ok(labs(&["demo-1-0", "demo-2-0"]))
        );
        for (asked, word) in [(None, "2 labs"), (Some("demo-3-0"), "no lab demo-3-0")] {
            let e = ended(&["demo-1-0", "demo-2-0"], asked).unwrap_err();
            assert!(e.contains(word) && e.contains("--down demo-2-0"), "{e}");
        }
        assert!(ended(&[], None).is_err());
    }
}
