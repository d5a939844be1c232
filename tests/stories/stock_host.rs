//! Two emulated hosts as users have them: Debian's kernel, systemd, cgroup v2 and Docker. One form adds AppArmor
//! and ufw, another SELinux, firewalld and NetworkManager. In two more, one guest installs the other, with
//! `netctl node add` or `netctl setup`. In one, both install from a served release. The last has no netd: it records
//! what Swarm does with IPVS and on overlays with IPv6.
//!
//! The steps are the numbered scripts in `tests/host`. They run on the lab's client, and reach the guests by ssh.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, until};
use tests::web_server::serve_site;
use tests::{in_lab, start_resolver};

/// `cargo xtask test --lane host` puts `qemu`, `image` and the packages into each form's folder here.
const INPUTS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/host");
const STEP_LIMIT: Duration = Duration::from_secs(20 * 60);

/// Starts guest number `$2` on the switch, with `$3` MiB and the kernel options `$4`.
/// Its writes go to a file without a name, which ends with QEMU.
const BOOT: &str = r#"
ip tuntap add tap$2 mode tap
ip link set tap$2 master br0 up
exec "$1/qemu" -accel tcg,tb-size=1024 -cpu max,la57=off -smp 1 -m $3 -nodefaults -display none -serial stdio \
    -kernel "$1/image/vmlinuz" -initrd "$1/image/initrd.img" -device virtio-rng-pci \
    -drive "file=$1/image/disk.img,format=raw,if=virtio,cache=unsafe,snapshot=on" \
    -append "root=/dev/vda rw console=ttyS0 quiet mitigations=off no_timer_check systemd.hostname=n$2 $4 \
        systemd.firstboot=off systemd.default_timeout_start_sec=600 systemd.default_device_timeout_sec=600" \
    -netdev tap,id=lab,ifname=tap$2,script=no,downscript=no,vhost=off \
    -device virtio-net-pci,netdev=lab,romfile=,mac=52:54:00:18:00:1$2
"#;

struct Form {
    name: &'static str,
    /// The folder of its steps, below `tests/host`.
    steps: &'static str,
    memory_mib: [&'static str; 2],
    kernel_options: &'static str,
}

impl Form {
    fn inputs(&self) -> String {
        format!("{INPUTS}/{}", self.name)
    }
}

#[test]
#[ignore = "lane host"]
fn netd_serves_beside_apparmor_and_ufw_from_install_to_purge() {
    let form = Form {
        name: "apparmor",
        steps: ".",
        memory_mib: ["2048", "2048"],
        kernel_options: "",
    };
    in_lab("host", 0, |lab| {
        boot_guests(lab, &form)?;
        record_wire(lab)?;
        run_steps(lab, &form)
    });
}

#[test]
#[ignore = "lane host"]
fn netd_serves_beside_selinux_firewalld_and_network_manager() {
    let form = Form {
        name: "selinux",
        steps: "selinux",
        memory_mib: ["1024", "2048"],
        kernel_options: "security=selinux",
    };
    in_lab("selinux", 0, |lab| {
        start_resolver(lab)?;
        boot_guests(lab, &form)?;
        record_wire(lab)?;
        run_steps(lab, &form)
    });
}

#[test]
#[ignore = "lane host"]
fn node_add_installs_a_host_over_ssh() {
    let form = Form {
        name: "ssh",
        steps: "ssh",
        memory_mib: ["2048", "2048"],
        kernel_options: "",
    };
    in_lab("ssh", 0, |lab| {
        start_resolver(lab)?;
        boot_guests(lab, &form)?;
        run_steps(lab, &form)
    });
}

#[test]
#[ignore = "lane host"]
fn setup_keeps_a_database_through_a_reboot() {
    let form = Form {
        name: "setup",
        steps: "setup",
        memory_mib: ["2048", "2048"],
        kernel_options: "",
    };
    in_lab("setup-host", 0, |lab| {
        start_resolver(lab)?;
        boot_guests(lab, &form)?;
        run_steps(lab, &form)
    });
}

#[test]
#[ignore = "lane host"]
fn a_served_release_upgrades_one_host_and_installs_another() {
    let form = Form {
        name: "release",
        steps: "release",
        memory_mib: ["2048", "2048"],
        kernel_options: "",
    };
    in_lab("release", 0, |lab| {
        start_resolver(lab)?;
        boot_guests(lab, &form)?;
        serve_site(lab.client()?)?;
        run_steps(lab, &form)
    });
}

#[test]
#[ignore = "lane host"]
fn swarm_balances_as_stored() {
    let form = Form {
        name: "swarm",
        steps: "swarm",
        memory_mib: ["2048", "2048"],
        kernel_options: "",
    };
    in_lab("swarm", 0, |lab| {
        boot_guests(lab, &form)?;
        run_steps(lab, &form)?;
        tests::behaviours::record_swarm(lab, "balanced,ipv6")
    });
}

fn boot_guests(lab: &Lab, form: &Form) -> Result<()> {
    let inputs = form.inputs();
    ensure!(
        Path::new(&inputs).join("image").is_dir(),
        "{inputs} has no image; try: cargo xtask test --lane host {}",
        form.name
    );
    for (number, memory) in ["1", "2"].into_iter().zip(form.memory_mib) {
        let boot = ["sh", "-ec", BOOT, "sh", &inputs, number, memory, form.kernel_options];
        lab.switch().keep(lab.switch().spawn(&format!("n{number}"), &boot)?)?;
    }
    Ok(())
}

/// Records the packets between the guests in the steps' folder.
fn record_wire(lab: &Lab) -> Result<()> {
    let file = lab.client()?.folder().join("wire.pcap").display().to_string();
    let script =
        r#"exec tcpdump -i br0 -Z root --immediate-mode -s 2000 -U -w "$1" host 198.18.0.11 and host 198.18.0.12"#;
    let mut tcpdump = lab.switch().spawn("wire", &["sh", "-c", script, "sh", &file])?;
    tcpdump.line("listening on", Duration::from_secs(60))?;
    lab.switch().keep(tcpdump)?;
    Ok(())
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("host")
}

fn run_steps(lab: &Lab, form: &Form) -> Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder().join(form.steps))? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "sh"));
    files.sort();
    files
        .iter()
        .try_for_each(|step| run(lab.client()?, &form.inputs(), step))
}

/// Runs a step, and prints its output as it comes.
fn run(client: &Host, inputs: &str, step: &Path) -> Result<()> {
    let name = step.file_stem().context("the step has no name")?.to_string_lossy();
    println!("... {name}");
    let start = Instant::now();
    let [library, step, own] = [&folder().join("steps.bash"), step, client.folder()].map(|p| p.display().to_string());
    let script = r#"INPUTS=$1; cd "$2"; source "$3"; source "$4""#;
    let mut process = client.spawn(&name, &["bash", "-c", script, "step", inputs, &own, &library, &step])?;
    let mut shown = 0;
    let (code, _) = until(&name, STEP_LIMIT, || {
        let (ended, output) = (process.ended(), process.output());
        print!("{}", output.get(shown..).unwrap_or_default());
        shown = output.len();
        Ok(ended)
    })?;
    ensure!(code == 0, "the step {name} ended with {code}");
    println!("{name}: ok, {} s", start.elapsed().as_secs());
    Ok(())
}
