//! Steps for encrypted clusters, and a recording of the lab's wire.

use std::{path::PathBuf, time::Duration};

pub use lab::wireguard::{kernel_has_wireguard, provide_wireguard, start_wireguard_go};
use lab::{Host, Lab, Process, eventually};
use model::api::EncryptionView;

/// Text that stories put into their payloads.
pub const MARKER: &str = "secret-marker";
/// Longest wait for a switch or a repair.
pub const SWITCHED: Duration = Duration::from_secs(100);

/// `value` is `on` or `off`.
pub fn set_encryption(manager: &Host, value: &str) -> anyhow::Result<()> {
    manager
        .netctl(&format!(
            "cluster update encryption={value} --timeout {}s",
            SWITCHED.as_secs()
        ))?
        .ok()?;
    Ok(())
}

pub fn encryption_of(host: &Host) -> anyhow::Result<EncryptionView> {
    Ok(serde_json::from_str(&crate::managers::fresh(host, "/v1/encryption")?)?)
}

/// Sends one UDP datagram `count` times.
pub fn send_bytes(host: &Host, netns: Option<&str>, to: &str, bytes: &[u8], count: usize) -> anyhow::Result<()> {
    let hex = Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat();
    let sent: usize = host
        .sh_in(netns, &format!("lab-tool send --to {to} --hex {hex} -n {count}"))?
        .json()?;
    anyhow::ensure!(
        sent == count,
        "{} sent {sent} of {count} datagrams to {to}",
        host.name()
    );
    Ok(())
}

/// Records every packet on the lab's switch, except those of clients at a node's own port 80.
pub struct Wire<'a> {
    lab: &'a Lab,
    file: PathBuf,
    _tcpdump: Process,
}

impl Wire<'_> {
    pub fn record(lab: &Lab) -> anyhow::Result<Wire<'_>> {
        const FILTER: &str = "not (port 80 and (src and dst net 198.18.0.0/24 or src and dst net fd18::/64))";
        let file = lab.switch().folder().join("wire.pcap");
        let line = format!(
            "tcpdump -i br0 -Z root -s 2000 -B 16384 --immediate-mode -U -w {} {FILTER}",
            file.display()
        );
        let mut tcpdump = lab.switch().spawn("wire", &Vec::from_iter(line.split(' ')))?;
        tcpdump.line("listening on", SWITCHED)?;
        Ok(Wire {
            lab,
            file,
            _tcpdump: tcpdump,
        })
    }

    /// Ends the recording, and counts [`MARKER`] in it.
    pub fn markers(self) -> anyhow::Result<usize> {
        Ok(self.read_complete()?.matches(MARKER).count())
    }

    /// Counts the recorded packets that match a filter of tcpdump. Call it after the traffic has ended.
    pub fn packets(&self, filter: &str) -> anyhow::Result<usize> {
        self.read_complete()?;
        // tcpdump fails at a last packet that is half written, but has listed all others by then.
        let file = self.file.display().to_string();
        let listed = self
            .lab
            .switch()
            .run(&["tcpdump", "-Z", "root", "-nqr", &file, filter])?;
        Ok(listed.stdout.lines().count())
    }

    /// Waits until the file has all packets so far, and returns it as text.
    fn read_complete(&self) -> anyhow::Result<String> {
        const END: &str = "end-of-recording";
        let mut text = String::new();
        eventually("the recording to be complete", SWITCHED, || {
            send_bytes(self.lab.client()?, None, &self.lab.switch().at(9), END.as_bytes(), 1)?;
            text = String::from_utf8_lossy(&std::fs::read(&self.file)?).into_owned();
            Ok(text.contains(END))
        })?;
        Ok(text)
    }
}
