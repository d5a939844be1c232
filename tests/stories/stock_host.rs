//! Two emulated hosts as users have them: Debian's kernel, systemd, cgroup v2, AppArmor, Docker and ufw.
//!
//! The steps are the numbered scripts in `tests/host`. They run on the lab's client, and reach the guests by ssh.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, until};
use tests::in_lab;

/// `cargo xtask test --lane host` puts `qemu`, `image` and `netd.deb` here.
const INPUTS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/host");
const STEP_LIMIT: Duration = Duration::from_secs(20 * 60);

/// Starts guest number `$2` on the switch. Its writes go to a file without a name, which ends with QEMU.
const BOOT: &str = r#"
ip tuntap add tap$2 mode tap
ip link set tap$2 master br0 up
exec "$1/qemu" -accel tcg,tb-size=1024 -cpu max,la57=off -smp 1 -m 2048 -nodefaults -display none -serial stdio \
    -kernel "$1/image/vmlinuz" -initrd "$1/image/initrd.img" -device virtio-rng-pci \
    -drive "file=$1/image/disk.img,format=raw,if=virtio,cache=unsafe,snapshot=on" \
    -append "root=/dev/vda rw console=ttyS0 quiet mitigations=off no_timer_check systemd.hostname=n$2 \
        systemd.firstboot=off systemd.default_timeout_start_sec=600 systemd.default_device_timeout_sec=600" \
    -netdev tap,id=lab,ifname=tap$2,script=no,downscript=no,vhost=off \
    -device virtio-net-pci,netdev=lab,romfile=,mac=52:54:00:18:00:1$2
"#;

#[test]
#[ignore = "lane host"]
fn netd_serves_on_debian_from_install_to_purge() {
    in_lab("host", 0, |lab| {
        boot_guests(lab)?;
        record_wire(lab)?;
        steps()?.iter().try_for_each(|step| run(lab.client()?, step))
    });
}

fn boot_guests(lab: &Lab) -> Result<()> {
    ensure!(
        Path::new(INPUTS).join("netd.deb").is_file(),
        "{INPUTS} has no package; try: cargo xtask test --lane host"
    );
    for number in ["1", "2"] {
        let boot = ["sh", "-ec", BOOT, "sh", INPUTS, number];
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

fn steps() -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder())? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "sh"));
    files.sort();
    Ok(files)
}

/// Runs a step, and prints its output as it comes.
fn run(client: &Host, step: &Path) -> Result<()> {
    let name = step.file_stem().context("the step has no name")?.to_string_lossy();
    println!("... {name}");
    let start = Instant::now();
    let [library, step, own] = [&folder().join("steps.bash"), step, client.folder()].map(|p| p.display().to_string());
    let script = r#"INPUTS=$1; cd "$2"; source "$3"; source "$4""#;
    let mut process = client.spawn(&name, &["bash", "-c", script, "step", INPUTS, &own, &library, &step])?;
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
