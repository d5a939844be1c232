use std::process::{Child, Command};

use super::*;

const LIMITS: Limits = Limits {
    cpu_milli: 500,
    memory: 16 << 20,
    pids: 4,
};

/// The script starts when `wait` closes its input.
fn start(folder: &Path, script: &str) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec 2>/dev/null; read go; {script}")]);
    let child = command.stdin(std::process::Stdio::piped()).spawn().unwrap();
    write(&folder.join(PROCESSES), &child.id().to_string()).unwrap();
    child
}

#[test]
#[ignore = "needs cgroup v2 in a guest: cargo xtask test --lane ipvs"]
fn version_2_limits_tasks_below_a_cgroup_that_has_processes() {
    assert!(std::env::var_os("NETD_LANE").is_some() && is_unified());
    let folder = Path::new(ROOT).join("unit");
    fs::create_dir(&folder).unwrap();
    let mut daemon = start(&folder, "true");
    let unit = Cgroup::of_process(daemon.id());
    let task = unit.create("task", LIMITS).unwrap();
    assert_eq!(
        Cgroup::of_process(daemon.id()),
        Cgroup::at("/unit"),
        "a restart finds the same parent"
    );

    let folder = folder.join("task");
    let succeeds = |script| start(&folder, script).wait().unwrap().success();
    assert_eq!(fs::read_to_string(folder.join("cpu.max")).unwrap(), "50000 100000\n");
    assert!(succeeds("dd if=/dev/zero of=/dev/null bs=1M count=1") && !task.ran_out_of_memory());
    assert!(!succeeds("dd if=/dev/zero of=/dev/null bs=64M count=1") && task.ran_out_of_memory());
    assert!(succeeds("sleep 600 & sleep 600 &"));
    assert!(!succeeds("sleep 600 & sleep 600 &"));

    let task = unit.create("task", LIMITS).unwrap();
    assert!(!task.ran_out_of_memory() && succeeds("sleep 600 & sleep 600 &"));
    task.remove().unwrap();
    assert_eq!(unit.children(), [LEAF.to_owned()].into());
    assert!(daemon.wait().unwrap().success());
    assert!(Cgroup::at("/absent").supports(LIMITS).is_err());
}
