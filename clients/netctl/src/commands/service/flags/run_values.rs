//! Parses the values of `--mount`, `--ulimit` and `--host`, in Docker's syntax.

use std::net::IpAddr;

use model::spec::{Mount, MountKind, Ulimit};

use super::placement::parse_size;
use crate::bad_argument::BadArgument;

const MOUNT_KEYS: &str = "type, source, target, readonly, bind-propagation, tmpfs-size, tmpfs-mode, volume-nocopy, \
    bind-nonrecursive, tmpfs-exec, volume-subpath, volume-driver, volume-opt or volume-label";

/// Why the value of `--mount` is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadMount {
    #[error("write it as type={kind},source={from},target={target}")]
    ShortForm {
        kind: &'static str,
        from: String,
        target: String,
    },
    #[error("it has no target; add target=/data")]
    NoTarget,
    #[error("a quote is not closed")]
    OpenQuote,
    #[error("{key} is true or false, not {value:?}")]
    NotBoolean { key: String, value: String },
    #[error("the type {0:?} is not bind, volume or tmpfs")]
    UnknownType(String),
    #[error(transparent)]
    Option(#[from] BadArgument),
}

/// Parses options such as `type=bind,source=/srv,target=/data,readonly`.
pub(crate) fn parse_mount(text: &str) -> Result<Mount, BadMount> {
    // The short form of `docker run -v` is refused, with its translation.
    if !text.contains('=')
        && let Some((source, rest)) = text.split_once(':')
    {
        let kind = if source.contains('/') { "bind" } else { "volume" };
        return Err(BadMount::ShortForm {
            kind,
            from: source.to_owned(),
            target: rest.replace(':', ","),
        });
    }

    let mut mount = Mount::default();
    for field in split_fields(text)? {
        let (key, value) = field.split_once('=').unwrap_or((&field, ""));
        set_mount_option(&mut mount, &key.trim().to_ascii_lowercase(), value)?;
    }
    if mount.target.is_empty() {
        Err(BadMount::NoTarget)
    } else {
        Ok(mount)
    }
}

/// Splits at the commas outside of double quotes (RFC 4180).
fn split_fields(text: &str) -> Result<Vec<String>, BadMount> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut quoted = false;

    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.next_if_eq(&'"').is_some() => field.push(c),
            '"' => quoted = !quoted,
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            _ => field.push(c),
        }
    }

    fields.push(field);
    if quoted { Err(BadMount::OpenQuote) } else { Ok(fields) }
}

fn set_mount_option(mount: &mut Mount, key: &str, value: &str) -> Result<(), BadMount> {
    let lower = value.to_ascii_lowercase();
    let parse_bool = || match lower.as_str() {
        "" | "1" | "true" => Ok(true),
        "0" | "false" => Ok(false),
        _ => Err(BadMount::NotBoolean {
            key: key.to_owned(),
            value: value.to_owned(),
        }),
    };
    // The values of `volume-opt` and `volume-label` are pairs themselves.
    let (name, setting) = value.split_once('=').unwrap_or((value, ""));

    match key {
        "type" => mount.kind = parse_mount_kind(&lower)?,
        "source" | "src" => mount.source = value.into(),
        "target" | "dst" | "destination" => mount.target = value.into(),
        "readonly" | "ro" => mount.read_only = parse_bool()?,
        "bind-propagation" => mount.propagation = Some(lower),
        "tmpfs-size" => mount.size = parse_size(value)?,
        "tmpfs-mode" => {
            let mode = u32::from_str_radix(value, 8);
            mount.mode = Some(mode.map_err(|_| BadArgument::with_advice(value, "is not an octal mode", "use 1770"))?);
        }
        "volume-nocopy" => mount.no_copy = parse_bool()?,
        "volume-subpath" => mount.subpath = Some(value.into()),
        "bind-nonrecursive" => mount.non_recursive = parse_bool()?,
        "tmpfs-exec" => mount.exec = parse_bool()?,
        "volume-driver" => mount.driver = Some(value.into()),
        "volume-opt" => drop(mount.driver_options.insert(name.into(), setting.into())),
        "volume-label" => drop(mount.labels.insert(name.into(), setting.into())),
        // Docker ignores it on Linux too.
        "consistency" => {}
        _ => return Err(BadArgument::new(key, format!("is not {MOUNT_KEYS}")).into()),
    }
    Ok(())
}

fn parse_mount_kind(text: &str) -> Result<MountKind, BadMount> {
    match text {
        "bind" => Ok(MountKind::Bind),
        "volume" => Ok(MountKind::Volume),
        "tmpfs" => Ok(MountKind::Tmpfs),
        _ => Err(BadMount::UnknownType(text.to_owned())),
    }
}

pub(crate) fn parse_ulimit(text: &str) -> Result<(String, Ulimit), BadArgument> {
    let parse_limit = |text: &str| {
        if text == "unlimited" {
            Some(-1)
        } else {
            text.parse().ok()
        }
    };
    let parsed = text.split_once('=').and_then(|(name, values)| {
        let (soft, hard) = values.split_once(':').unwrap_or((values, values));
        Some((
            name.to_ascii_lowercase(),
            Ulimit {
                soft: parse_limit(soft)?,
                hard: parse_limit(hard)?,
            },
        ))
    });
    parsed.ok_or_else(|| BadArgument::with_advice(text, "is not NAME=SOFT[:HARD]", "use nofile=1024:4096"))
}

/// A host name and its address. `None` stands for `host-gateway`, the address of the task's host.
pub(crate) type HostEntry = (String, Option<IpAddr>);

pub(crate) fn parse_host(text: &str) -> Result<HostEntry, BadArgument> {
    let parsed = text.split_once([':', '=']).and_then(|(name, address)| match address {
        "host-gateway" => Some((name.to_owned(), None)),
        _ => Some((name.to_owned(), Some(address.trim_matches(['[', ']']).parse().ok()?))),
    });
    parsed.ok_or_else(|| BadArgument::with_advice(text, "is not NAME:ADDRESS", "use db:192.0.2.7"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_forms_are_read() {
        let nfs = parse_mount(r#"src=a,DST=/b,ro,"volume-opt=o=addr=192.0.2.1,rw""#).unwrap();
        assert_eq!((nfs.kind, nfs.read_only), (MountKind::Volume, true));
        assert_eq!(nfs.driver_options["o"], "addr=192.0.2.1,rw");
        assert!(
            parse_mount("/a:/b:ro")
                .unwrap_err()
                .to_string()
                .ends_with("type=bind,source=/a,target=/b,ro")
        );
        for bad in [
            "",
            "src=a",
            "dst=/a,ro=no",
            "dst=/a,type=npipe",
            "\"dst=/a",
            "dst=/a,size=1",
        ] {
            assert!(parse_mount(bad).is_err(), "{bad}");
        }
        assert_eq!(
            parse_host("db=[2001:db8::1]").unwrap(),
            parse_host("db:2001:db8::1").unwrap()
        );
        assert_eq!(parse_ulimit("core=-1").unwrap().1, Ulimit { soft: -1, hard: -1 });
    }
}
