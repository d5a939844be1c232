//! Switches encryption, and records the wire whenever the managers call it encrypted.

use std::time::Instant;

use anyhow::{Result, ensure};
use model::{api::EncryptionProgress, encryption::EncryptionPhase};
use serde_json::{Value, json};
use tests::encryption::Wire;

use super::schedule::{Track, TunnelChange};
use super::storm::{Storm, TICK, get};

pub(super) struct Tunnel<'a> {
    storm: &'a Storm<'a>,
    /// With the time of its start.
    recording: Option<(Wire<'a>, Instant)>,
}

impl<'a> Tunnel<'a> {
    pub(super) fn new(storm: &'a Storm<'a>) -> Tunnel<'a> {
        Tunnel { storm, recording: None }
    }

    pub(super) fn follow(&mut self, track: &Track<TunnelChange>) -> Result<()> {
        for (at, change) in track {
            while self.storm.second() < *at {
                if self.recording.is_none() && self.is_on().is_ok() {
                    self.record()?;
                }
                self.storm.pause(TICK)?;
            }
            self.apply(*change)?;
        }
        self.record_when_on()
    }

    pub(super) fn apply(&mut self, change: TunnelChange) -> Result<()> {
        let storm = self.storm;
        match change {
            TunnelChange::Encrypt(on) => {
                self.check()?;
                let value = if on { "on" } else { "off" };
                storm.write("POST", "/v1/cluster/update", &json!({"set": {"encryption": value}}))?;
                storm.count(&format!("change: encryption={value}"), 1);
                storm.say(&format!("encryption={value} is answered"));
            }
            TunnelChange::Rekey(node) => {
                let name = storm.lab.nodes()[node].name();
                storm.write("POST", &format!("/v1/nodes/{name}/rekey"), &Value::Null)?;
                storm.count("rotation: a node's WireGuard key", 1);
                storm.say(&format!("Rekey {name} is answered"));
            }
        }
        Ok(())
    }

    fn is_on(&self) -> Result<()> {
        let progress: EncryptionProgress = get(self.storm.manager(), "/v1/cluster/encryption")?;
        ensure!(progress.wanted && progress.phase == EncryptionPhase::On, "{progress:?}");
        Ok(())
    }

    pub(super) fn record_when_on(&mut self) -> Result<()> {
        self.storm.retry("encryption to be on", || self.is_on())?;
        self.record()
    }

    fn record(&mut self) -> Result<()> {
        self.recording = Some((Wire::record(self.storm.lab)?, Instant::now()));
        self.storm.say("the wire is encrypted");
        Ok(())
    }

    /// Ends the recording, if one runs.
    pub(super) fn check(&mut self) -> Result<()> {
        if let Some((wire, start)) = self.recording.take() {
            let markers = wire.markers()?;
            ensure!(
                markers == 0,
                "{markers} markers crossed the encrypted wire; see switch/wire.pcap"
            );
            self.storm.count(
                "check: seconds of encrypted wire without a marker",
                start.elapsed().as_secs(),
            );
        }
        Ok(())
    }
}
