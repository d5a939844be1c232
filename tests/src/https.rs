//! The real Caddy as the proxy's image, and pebble as the CA on the lab's client.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use lab::{Host, Lab, Process, Tool};
use model::https::DEFAULT_IMAGE;
use serde_json::json;

/// Gives the host Caddy under the name of the official image, which the lab cannot pull.
pub fn import_caddy(host: &Host) -> Result<()> {
    host.import_image(DEFAULT_IMAGE, &[&Tool::Caddy.find()?], &[])
}

/// Writes `NAME.pem` and `NAME.key` into the host's folder, and returns their path without the ending.
pub fn self_signed(host: &Host, name: &str, subject: &str) -> Result<String> {
    let path = format!("{}/{name}", host.folder().display());
    host.sh(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -out {path}.pem \
         -keyout {path}.key -addext subjectAltName={subject} -addext basicConstraints=critical,CA:FALSE"
    ))?
    .ok()?;
    Ok(path)
}

/// Sets the host's `/etc/hosts`. On the client, it stands for the public DNS.
pub fn set_names(host: &Host, lines: &str) -> Result<()> {
    host.script(r#"echo "$1" >/run/hosts; mount --bind /run/hosts /etc/hosts"#, &[lines])
        .map(drop)
}

pub struct Pebble {
    pub process: Process,
    /// The cluster's settings that choose this CA.
    pub settings: String,
    /// The file with the root of the certificates that it issues.
    pub root: String,
    /// The certificate of its own API, as [`self_signed`] returns it.
    pub own: String,
}

impl Pebble {
    pub fn start(lab: &Lab, validity: Duration) -> Result<Pebble> {
        let client = lab.client()?;
        let own = self_signed(client, "pebble", &format!("IP:{}", client.address()))?;
        let (config, root) = (format!("{own}.json"), format!("{own}.root"));
        let settings = json!({"pebble": {
            "listenAddress": client.at(14000),
            "managementListenAddress": client.at(15000),
            "certificate": format!("{own}.pem"),
            "privateKey": format!("{own}.key"),
            "httpPort": 80,
            "certificateValidityPeriod": validity.as_secs(),
        }});
        fs::write(&config, settings.to_string())?;
        let steady = [
            "env",
            "PEBBLE_VA_NOSLEEP=1",
            "PEBBLE_WFE_NONCEREJECT=0",
            "PEBBLE_AUTHZREUSE=0",
        ];
        let process = client.spawn(
            "pebble",
            &[&steady[..], &[&Tool::Pebble.find()?, "-config", &config]].concat(),
        )?;
        let fetch = format!(
            "curl -fsS --cacert {own}.pem -o {root} https://{}/roots/0",
            client.at(15000)
        );
        lab::eventually("pebble", Duration::from_secs(90), || {
            client.sh(&fetch)?.ok().map(|_| true)
        })?;
        let settings = format!("acme-directory=https://{}/dir acme-ca={own}.pem", client.at(14000));
        Ok(Pebble {
            process,
            settings,
            root,
            own,
        })
    }

    /// The orders that it has accepted, and the certificates that it has issued.
    pub fn counts(&self) -> [usize; 2] {
        ["Added order", "Issued certificate"].map(|text| self.process.output().matches(text).count())
    }
}
