//! The real Caddy as the proxy's image. On the lab's client, pebble as the CA and Knot as the DNS server.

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

/// The external account that pebble knows.
pub const EAB_KEY_ID: &str = "customer-1";
pub const EAB_HMAC_KEY: &str = "bGFiLWtleS1mb3ItZXh0ZXJuYWwtYWNjb3VudC1iaW5kaW5n";
/// The secret of the TSIG key `lab`, with which Knot accepts updates.
pub const TSIG_SECRET: &str = "bGFiK2tleS9mb3IrZHluYW1pYy91cGRhdGVzIT8+Pj4=";

#[derive(Default, Clone, Copy)]
pub struct PebbleOptions {
    /// Whether an account needs an external account binding.
    pub requires_binding: bool,
    /// Whether names are resolved by [`start_knot`]'s server, in place of the client's `/etc/hosts`.
    pub asks_knot: bool,
}

/// Starts Knot on the client as the primary server of the zone `test`, which has `records` and accepts updates.
pub fn start_knot(lab: &Lab, records: &str) -> Result<()> {
    let client = lab.client()?;
    let address = client.v4();
    let directory = client.folder().join("knot");
    fs::create_dir_all(&directory)?;
    let zone = format!("$TTL 1\n@ SOA ns admin 1 60 60 600 1\n@ NS ns\nns A {address}\n{records}\n");
    fs::write(directory.join("test.zone"), zone)?;

    let directory = directory.display();
    let config = format!(
        "server:\n  listen: {address}@53\n  rundir: /run\n\
         log:\n  - target: stdout\n    any: info\n\
         database:\n  storage: {directory}\n\
         key:\n  - id: lab\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
         acl:\n  - id: updates\n    key: lab\n    action: update\n\
         zone:\n  - domain: test\n    storage: {directory}\n    acl: updates\n"
    );
    let config_path = format!("{directory}/knot.conf");
    fs::write(&config_path, config)?;
    client.keep(client.spawn("knot", &[&Tool::Knot.find()?, "-c", &config_path])?)?;

    lab::eventually("Knot", Duration::from_secs(30), || {
        let answer = client.sh(&format!("dig +short +tries=1 @{address} NS test"))?;
        Ok(answer.stdout.contains("ns.test"))
    })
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
        Pebble::start_with(lab, validity, PebbleOptions::default())
    }

    pub fn start_with(lab: &Lab, validity: Duration, options: PebbleOptions) -> Result<Pebble> {
        let client = lab.client()?;
        let own = self_signed(client, "pebble", &format!("IP:{}", client.address()))?;
        let (config, root) = (format!("{own}.json"), format!("{own}.root"));
        let settings = json!({"pebble": {
            "listenAddress": client.at(14000),
            "managementListenAddress": client.at(15000),
            "certificate": format!("{own}.pem"),
            "privateKey": format!("{own}.key"),
            "httpPort": 80,
            "profiles": {"default": {"validityPeriod": validity.as_secs()}},
            "externalAccountBindingRequired": options.requires_binding,
            "externalAccountMACKeys": {EAB_KEY_ID: EAB_HMAC_KEY},
        }});
        fs::write(&config, settings.to_string())?;

        let program = Tool::Pebble.find()?;
        let dns_server = client.at(53);
        let mut command = vec![
            "env",
            "PEBBLE_VA_NOSLEEP=1",
            "PEBBLE_WFE_NONCEREJECT=0",
            "PEBBLE_AUTHZREUSE=0",
            &program,
            "-config",
            &config,
        ];
        if options.asks_knot {
            command.extend(["-dnsserver", &dns_server]);
        }
        let process = client.spawn("pebble", &command)?;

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

    /// Makes pebble ask for an immediate renewal of the certificate that `host` serves for `name`.
    pub fn demand_renewal(&self, lab: &Lab, host: &Host, name: &str) -> Result<()> {
        let client = lab.client()?;
        let fetch = "openssl s_client -connect $1 -servername $2 </dev/null 2>/dev/null | openssl x509";
        let certificate = client.script(fetch, &[&host.at(443), name])?.stdout;
        let window = json!({"suggestedWindow": {"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"}});
        let request = json!({"Certificate": certificate, "ARIResponse": window.to_string()}).to_string();

        let root = format!("{}.pem", self.own);
        let url = format!("https://{}/set-renewal-info/", client.at(15000));
        let output = client.run(&["curl", "-fsS", "--cacert", &root, "-d", &request, &url])?;
        output.ok().map(drop)
    }

    /// How many orders have named the certificate that they replace.
    pub fn replacements(&self) -> usize {
        self.process.output().matches("is a replacement of").count()
    }

    /// The orders that it has accepted, and the certificates that it has issued.
    pub fn counts(&self) -> [usize; 2] {
        ["Added order", "Issued certificate"].map(|text| self.process.output().matches(text).count())
    }
}
