//! An emulated arm64 host with 1 GB on the lab's switch.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lab::{Host, Lab, eventually};

/// `cargo xtask test --lane arm64` puts `qemu`, `vmlinuz` and `initrd` here.
const INPUTS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/arm64");
/// As in the script `init`.
pub(super) const ADDRESSES: [&str; 2] = ["198.18.0.50", "[fd18::50]"];
pub(super) const LIMIT: Duration = Duration::from_secs(240);
const STATUS: &str = "exit status ";
const BOOT: &str = r#"
    ip tuntap add tap0 mode tap
    ip link set tap0 master br0 up
    exec "$1/qemu" -M virt -cpu cortex-a76 -accel tcg -m 1024 -nodefaults -display none -serial stdio -no-reboot \
        -kernel "$1/vmlinuz" -initrd "$1/initrd" -append 'console=ttyAMA0 quiet panic=-1 mitigations=off cryptomgr.notests' \
        -netdev tap,id=lab,ifname=tap0,script=no,downscript=no,vhost=off -device virtio-net-device,netdev=lab
"#;

pub(super) struct Guest<'a> {
    client: &'a Host,
}

impl Guest<'_> {
    pub(super) fn boot(lab: &Lab) -> Result<Guest<'_>> {
        ensure!(
            Path::new(INPUTS).join("initrd").is_file(),
            "{INPUTS} has no guest; try: cargo xtask test --lane arm64"
        );
        let mut qemu = lab.switch().spawn("arm", &["sh", "-ec", BOOT, "sh", INPUTS])?;
        qemu.line("the guest is up", LIMIT)?;
        lab.switch().keep(qemu)?;
        let guest = Guest { client: lab.client()? };
        guest.wait_for("true")?;
        Ok(guest)
    }

    /// Returns the output of a script, and fails at its first command that fails.
    pub(super) fn run(&self, script: &str) -> Result<String> {
        let mut shell = self.client.in_network(|| TcpStream::connect((ADDRESSES[0], 2222)))?;
        shell.set_read_timeout(Some(LIMIT))?;
        writeln!(
            shell,
            "(set -e; {script}\n) 2>&1 </dev/null; printf '\\n{STATUS}%s\\n' $?; exit"
        )?;
        let mut output = String::new();
        for line in BufReader::new(shell).lines() {
            let line = line?;
            match line.strip_prefix(STATUS) {
                Some("0") => return Ok(output.trim().to_owned()),
                Some(code) => bail!("arm: {script}: ended with {code}: {output}"),
                None => output += &format!("{line}\n"),
            }
        }
        bail!("arm: {script}: the shell ended: {output}")
    }

    pub(super) fn wait_for(&self, script: &str) -> Result<()> {
        eventually(script, LIMIT, || self.run(script).map(|_| true)).map(drop)
    }

    /// Its log goes to the console, and so to the lab's logs.
    pub(super) fn start(&self, command: &str) -> Result<()> {
        self.run(&format!("setsid env {command} >/dev/console 2>&1 &"))
            .map(drop)
    }
}
