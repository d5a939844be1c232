//! Saves the state of a failed storm, before its lab is removed.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use lab::Lab;

const COLLECT: &str = "set +e; cd $1; exec >state.txt 2>&1
    for command in 'netctl status' 'netctl cluster members' 'netctl cluster ca show' 'netctl task ls' \
        'netctl endpoint ls' 'netctl events --since 24h --no-follow' 'netctl status -o json' 'docker ps -a' \
        'ps -ef' 'ip address' 'ss -tuanp' 'nsenter --net=/run/netd/tunnel wg'; do
        echo \"# $command\"; timeout 5 $command
    done
    mkdir saved; cp state/*.json saved; true";

/// Returns a folder with every log, each node's view of the cluster, the jobs' starts, and the last recording.
pub(super) fn save(lab: &Lab) -> Result<PathBuf> {
    std::thread::scope(|scope| {
        for node in lab.nodes() {
            scope.spawn(|| node.script(COLLECT, &[&node.folder().to_string_lossy()]));
        }
    });
    let name = lab.folder().file_name().context("the lab's folder has no name")?;
    let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::create_dir_all(&folder)?;
    // cp names the files that it cannot copy. The rest is still of use.
    Command::new("cp").arg("-aT").arg(lab.folder()).arg(&folder).status()?;
    Ok(folder)
}
