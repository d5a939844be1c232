//! `netctl cluster inspect` and `update`: the cluster's settings, as pairs of key and value.
//!
//! netd validates the values. netctl only replaces the paths of certificate files by their content, because
//! netd may run on another host.

use std::collections::BTreeMap;

use clap::Args;
use model::{
    ApiError, Code,
    api::{ChangeAnswer, ClusterUpdate, ClusterView, CustodyView, SettingView},
};

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    context::{Context, ListArgs, WaitArgs},
    input,
    output::{self, Column, Format, Table, cell, column, wide},
    wait,
};

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Settings and their new values.
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_setting)]
    set: Vec<(String, String)>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Reads `KEY=VALUE`.
pub(crate) fn parse_setting(text: &str) -> Result<(String, String), BadArgument> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(BadArgument::with_advice(text, "is not KEY=VALUE", "use node-grace=30s")),
    }
}

/// Prepares settings for a request: unique keys, with certificate files inlined. Warns of an unknown DNS provider.
pub(crate) fn prepare_settings(pairs: Vec<(String, String)>) -> Result<BTreeMap<String, String>, ApiError> {
    let mut settings = BTreeMap::new();
    for (key, value) in pairs {
        let value = match key.as_str() {
            "external-ca" => inline_signer_certificates(&value)?,
            "acme-ca" => inline_acme_roots(value)?,
            _ => value,
        };
        if settings.insert(key.clone(), value).is_some() {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{key} is given twice"),
                format!("{key}=VALUE once"),
            ));
        }
    }

    let provider = settings.get("acme-dns-provider");
    if let Some(warning) = provider.and_then(|code| super::dns_providers::find_warning(code)) {
        output::stderr(&format!("warning: {warning}\n"));
    }
    Ok(settings)
}

/// Replaces each `cacert=PATH` in a value of `external-ca` by `cacert=PEM`.
///
/// Signers are separated by `;`, and the options of each by `,`.
fn inline_signer_certificates(value: &str) -> Result<String, ApiError> {
    let mut signers = Vec::new();
    for signer in value.split(';') {
        let mut options = Vec::new();
        for option in signer.split(',') {
            options.push(match option.strip_prefix("cacert=") {
                Some(path) if !path.starts_with("-----BEGIN") => format!("cacert={}", read_certificate(path)?.trim()),
                _ => option.to_owned(),
            });
        }
        signers.push(options.join(","));
    }
    Ok(signers.join(";"))
}

fn read_certificate(path: &str) -> Result<String, ApiError> {
    let invalid = |e: &dyn std::fmt::Display| {
        ApiError::new(
            Code::Invalid,
            format!("the certificate {path} cannot be read: {e}"),
            "external-ca=url=https://ca.example.net/sign,cacert=/etc/ssl/ca.pem",
        )
    };
    input::read_pem(path).map_err(|e| invalid(&e))
}

/// Replaces a path in `acme-ca` by the file's certificates. An empty value, `system` and PEM stay as they
/// are.
fn inline_acme_roots(value: String) -> Result<String, ApiError> {
    let path = value.trim();
    if path.is_empty() || path.eq_ignore_ascii_case("system") || path.contains("-----BEGIN") {
        return Ok(value);
    }

    let invalid = |why: &dyn std::fmt::Display| {
        ApiError::new(
            Code::Invalid,
            format!("acme-ca cannot take {path}: {why}"),
            "name a file with certificates in PEM, or system",
        )
    };
    let pem = input::read_pem(path).map_err(|e| invalid(&e))?;
    if pem.contains("PRIVATE KEY") || !pem.contains("BEGIN CERTIFICATE") {
        return Err(invalid(&"it must hold certificates, and no key"));
    }

    // `cat` joins two files without a line end, or with a byte order mark between them.
    let pem = pem.replace('\u{feff}', "").replace("-----BEGIN", "\n-----BEGIN");
    Ok(Vec::from_iter(pem.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty())).join("\n"))
}

pub(crate) async fn inspect(cx: &Context, list: ListArgs) -> CommandResult {
    let view: ClusterView = cx.client.get("/v1/cluster").await?;
    match cx.out.format {
        Format::Json => cx.out.print_object(&view.id, &view),
        _ => {
            if cx.out.format != Format::Name {
                output::stderr(&format!(
                    "cluster {}: nodes {}, managers {}\n",
                    view.id, view.nodes, view.managers
                ));
                // Only managers know of a CA rotation, and only while there is a leader. So an error is ignored.
                if let Ok(custody) = cx.client.get::<CustodyView>("/v1/cluster/custody").await
                    && let Some(line) = crate::commands::identity::describe_rotation(&custody)
                {
                    output::stderr(&format!("{line}\n"));
                }
            }
            cx.out.print_table(&table(&view.table), &list.filter)
        }
    }
}

pub(crate) async fn update(cx: &Context, args: Update) -> CommandResult {
    let body = ClusterUpdate {
        annotations: Default::default(),
        set: prepare_settings(args.set)?,
    };
    let keys: Vec<&str> = body.set.keys().map(String::as_str).collect();
    let changed: ChangeAnswer = cx.client.post("/v1/cluster/update", &body).await?;

    if !args.wait.detach {
        if keys.iter().any(|key| key.starts_with("encryption")) {
            super::encryption::wait_until_settled(cx, &args.wait, changed.revision).await?;
        }
        let owners = Vec::from_iter(body.set.keys().cloned().map(model::api::GuardOwner::Setting));
        wait::until_enforced(cx, &args.wait, changed.revision, &owners).await?;
    }
    cx.out.print_result(&changed.message, &keys.join(" "), &changed)
}

const COLUMNS: &[Column] = &[
    column("KEY"),
    column("VALUE"),
    column("DEFAULT"),
    wide("RANGE"),
    wide("WHAT"),
];

fn table(settings: &[SettingView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for setting in settings {
        // Only `-o json` shows the whole certificate.
        let value = match setting.value.split_once(",cacert=") {
            Some((url, _)) => format!("{url},cacert=..."),
            None if setting.value.contains("-----BEGIN") => "(certificates)".to_owned(),
            None => setting.value.clone(),
        };
        let cells = vec![
            cell(&setting.key),
            cell(value),
            cell(&setting.default),
            cell(&setting.range),
            cell(&setting.help),
        ];
        table.row(&setting.key, cells, setting);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn settings() {
        let mut settings = model::ClusterSettings {
            default_addr_pool6: "fd12:3456:789a::/48".parse().ok(),
            ..Default::default()
        };
        settings.external_ca.push(model::settings::ExternalCa {
            url: "https://ca/sign".into(),
            ca: Some("-----BEGIN CERTIFICATE-----".into()),
        });
        let views = settings.list().into_iter().map(|(key, value)| SettingView {
            key: key.name().to_owned(),
            value,
            default: key.default_text(),
            range: key.range(),
            help: key.help().to_owned(),
        });
        insta::assert_snapshot!(fixture::show(&table(&views.collect::<Vec<_>>())));
    }

    #[test]
    fn each_key_once_and_certificates_by_their_text() {
        let pairs = |v: &[&str]| v.iter().map(|t| parse_setting(t)).collect::<Result<Vec<_>, _>>();
        assert!(pairs(&["node-grace"]).is_err());
        assert!(pairs(&["=3s"]).is_err());
        let twice = pairs(&["node-grace=3s", "node-grace=4s"]).unwrap();
        assert!(
            prepare_settings(twice)
                .unwrap_err()
                .message
                .contains("node-grace is given twice")
        );
        let missing = pairs(&["external-ca=url=https://a,cacert=/nowhere/ca.pem"]).unwrap();
        assert!(
            prepare_settings(missing)
                .unwrap_err()
                .message
                .contains("/nowhere/ca.pem")
        );
        let file = std::env::temp_dir().join(format!("netctl-ca-{}", std::process::id()));
        std::fs::write(&file, "-----BEGIN CERTIFICATE-----\nx\n").unwrap();
        let given = format!("external-ca=url=https://a,cacert={};url=https://b", file.display());
        let got = prepare_settings(pairs(&[&given]).unwrap()).unwrap();
        std::fs::remove_file(&file).unwrap();
        assert_eq!(
            got["external-ca"],
            "url=https://a,cacert=-----BEGIN CERTIFICATE-----\nx;url=https://b"
        );
    }
}
