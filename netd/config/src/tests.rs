use super::*;

fn load(text: &str, env: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let dir = std::env::temp_dir().join(format!("netd-config-{}-{:p}", std::process::id(), text));
    std::fs::write(&dir, text).unwrap();
    let r = Config::load(Some(&dir), env.iter().map(|(a, b)| (a.to_string(), b.to_string())));
    std::fs::remove_file(&dir).unwrap();
    r
}

#[test]
fn environment_wins_over_the_file() {
    let c = load(
        "[datapath]\nport = 4790\n[cluster]\nnode_grace = \"3s\"",
        &[("NETD_DATAPATH__PORT", "4791"), ("NETD_NODE__NAME", "a")],
    )
    .unwrap();
    assert_eq!(c.datapath.port, 4791);
    assert_eq!(c.cluster.node_grace, Duration::from_secs(3));
    assert_eq!(c.node.name.as_deref(), Some("a"));
}

/// `main` prints an error with its causes.
#[test]
fn an_error_is_told_once() {
    for (text, part) in [
        ("[node", "line 1, column 6"),
        ("[datapath]\nport = \"x\"", "expected u16"),
    ] {
        let e = anyhow::Error::from(load(text, &[]).unwrap_err());
        let told = format!("{e:#}");
        assert_eq!(told.matches(part).count(), 1, "{told}");
        assert!(!told.contains("README"), "{told}");
    }
}

#[test]
fn no_error_quotes_a_secret() {
    for (line, part) in [
        ("join = ['token://a/NETD1-hush' 'b']", "line 2, column 32"),
        ("join = ['ü'] hush", "line 2, column 14"),
        ("announce = “token://a/NETD1-hush", "line 2, column"),
        ("NETD1-hush", "line 2, column"),
        ("NETD1-hush = 1", "unknown field"),
        ("join = 'token://a/NETD1-hush'", "cluster.join"),
        ("join = 'token://a/netd1–a hush'", "it takes"),
        ("node_grace = 'NETD1-hush'", "is not a time"),
        ("announce = 'etcd://me:hush@a/b'", "cluster.announce"),
        ("join = ['a']\ntoken_file = 'NETD1-hush'", "No such file"),
    ] {
        let error = match load(&format!("[cluster]\n{line}\n[node]\nstate_dir = '/nowhere'"), &[]) {
            Ok(config) => config.token_file_error(netd_identity::read_token).unwrap(),
            Err(error) => error,
        };
        let message = model::error::chain(&error);
        assert!(message.contains(part) && !message.contains("hush"), "{line}: {message}");
    }
}

#[test]
fn what_is_unknown_or_wrong_is_refused_by_name() {
    for (text, env, part) in [
        ("[datapath]\nprot = 1", None, "prot"),
        ("[what]\na = 1", None, "what"),
        ("[cluster]\nnode_grace = \"fast\"", None, "fast"),
        ("[datapath]\nmode = \"lvs\"", None, "lvs"),
        ("[datapath]\nflows = 100", None, "datapath.flows"),
        ("[datapath]\nflows = \"many\"", None, "a number of flows"),
        (
            "",
            Some(("NETD_DATAPATH__LOOKUP_CELLS", "999999999")),
            "datapath.lookup_cells",
        ),
        ("[dns]\nhost_listen = \"0.0.0.0:53\"", None, "dns.host_listen"),
        ("[dns]\naddress = \"10.0.0.1\"", None, "dns.address"),
        ("", Some(("NETD_DATAPATH__PROT", "1")), "prot"),
        ("[node", None, "configuration"),
    ] {
        let e = load(text, env.as_slice()).unwrap_err().to_string();
        assert!(e.contains(part), "{text}: {e}");
    }
}

#[test]
fn a_file_reads_the_same_however_it_was_saved() {
    let text = "# Müller\n[datapath]\nport = 4790   # ours\n\n[node]\nname = 'a'\n";
    let want = load(text, &[]).unwrap();
    let windows = text.replace('\n', "\r\n");
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let path = std::env::temp_dir().join(format!("netd-config-saved-{}", std::process::id()));
    for saved in [
        [b"\xef\xbb\xbf", windows.as_bytes()].concat(),
        [b"\xff\xfe".to_vec(), utf16].concat(),
    ] {
        std::fs::write(&path, saved).unwrap();
        assert_eq!(Config::load(Some(&path), std::iter::empty()).unwrap(), want);
    }
    std::fs::write(&path, b"[node]\nname = 'M\xfcller'").unwrap();
    let e = anyhow::Error::new(Config::load(Some(&path), std::iter::empty()).unwrap_err());
    std::fs::remove_file(&path).unwrap();
    assert!(format!("{e:#}").contains("line 2 is not UTF-8"), "{e:#}");
}

#[test]
fn pasted_blanks_and_quotes_read_like_plain_ones() {
    let want = load("[node]\nname = 'a'\nstate_dir = '/Bob’s\u{a0}disk'", &[]).unwrap();
    for name in [
        "name\u{a0}=\u{a0}\"a\"",
        "\u{3000}name\u{202f}=\u{2009}'a'\u{a0}# Bob's",
        "\u{feff}name\u{200b} = 'a'",
        "name = “a”",
        "name = „a“",
        "name = “a\"",
        "name = ‘a’",
    ] {
        let text = format!("[node]\u{a0}\n{name}\nstate_dir = \"/Bob’s\u{a0}disk\"");
        assert_eq!(load(&text, &[]).unwrap(), want, "{name}");
    }
    let e = anyhow::Error::new(load("[node]\u{a0}\n\nname = “a", &[]).unwrap_err());
    assert!(format!("{e:#}").contains("line 3"), "{e:#}");
}

#[test]
fn what_netd_starts_with_may_be_wrong_all_the_same() {
    let faults = |text: &str| -> Vec<String> {
        let config = load(&format!("{text}\n[node]\nstate_dir = \"/nowhere\"\n"), &[]).unwrap();
        let token = config.token_file_error(netd_identity::read_token);
        config.faults().iter().chain(&token).map(ToString::to_string).collect()
    };
    for good in [
        "",
        "[log]\nlevel = \"info,netd::gossip=debug\"",
        "[log]\nlevel = \"netd=trace,netd_manager,warn\"",
        "[log]\nlevel = \"WARN\"",
    ] {
        assert_eq!(faults(good), [""; 0], "{good}");
    }
    for (text, part) in [
        ("[log]\nlevel = \"loud\"", "log.level is \"loud\""),
        ("[log]\nlevel = \"info,netd=loud\"", "log.level"),
        (
            "[cluster]\njoin = [\"a\"]\ntoken_file = \"/nowhere/token\"",
            "cluster.token_file cannot be used: the token file /nowhere/token: No such file",
        ),
    ] {
        let found = faults(text);
        assert!(found.len() == 1 && found[0].contains(part), "{text}: {found:?}");
    }
    let config = load("[node]\nname = \"my host\"", &[]).unwrap();
    assert!(config.faults()[0].to_string().contains("\"my host\""));
}

#[test]
fn nothing_of_ours_is_hidden_by_the_bpffs() {
    let refused = |text: &str, hidden: &str| {
        let e = load(text, &[]).expect_err(text).to_string();
        assert!(e.contains("node.bpffs_dir") && e.contains(hidden), "{text}: {e}");
        assert!(e.contains("use /sys/fs/bpf/netd"), "{text}: {e}");
    };
    // Next to netd's other files: an easy mistake.
    refused(
        "[node]\nbpffs_dir = \"/var/lib/netd/bpf\"",
        "node.state_dir = /var/lib/netd;",
    );
    refused("[node]\nbpffs_dir = \"/run/netd/bpf\"", "node.run_dir = /run/netd;");
    // Below the mount point, however the path is spelled.
    refused(
        "[node]\nstate_dir = \"/run/one/state\"\nbpffs_dir = \"/run//one/./bpf\"",
        "node.state_dir",
    );
    refused("[node]\nbpffs_dir = \"/netd\"", "node.state_dir");
    refused("[node]\nbpffs_dir = \"/\"", "node.state_dir");
    // netd's other directories.
    refused(
        "[cluster]\nlog_dir = \"/fast/log\"\n[node]\nbpffs_dir = \"/fast/bpf\"",
        "cluster.log_dir = /fast/log;",
    );
    refused(
        "[cluster]\ntoken_file = \"/one/token\"\n[node]\nbpffs_dir = \"/one/bpf\"",
        "cluster.token_file",
    );
    refused("[node]\nbpffs_dir = \"/etc/bpf\"", "dns.resolv_conf");

    for good in [
        "",
        // A dedicated mount point is fine.
        "[node]\nbpffs_dir = \"/run/netd/bpf/netd\"",
        // A shared name prefix does not make it the same directory.
        "[node]\nstate_dir = \"/run/one-state\"\nbpffs_dir = \"/run/one/bpf\"",
        // IPVS mounts no bpffs.
        "[datapath]\nmode = \"ipvs\"\n[node]\nbpffs_dir = \"/run/netd/bpf\"",
    ] {
        load(good, &[]).expect(good);
    }
}

#[test]
fn links_lead_to_what_is_hidden() {
    let dir = std::env::temp_dir().join(format!("netd-config-links-{}", std::process::id()));
    std::fs::create_dir_all(dir.join("there")).unwrap();
    std::os::unix::fs::symlink(dir.join("there"), dir.join("link")).unwrap();
    let text = format!(
        "[node]\nstate_dir = \"{0}/there/new/state\"\nbpffs_dir = \"{0}/link/new/bpf\"",
        dir.display()
    );
    let e = load(&text, &[]).map(|_| ()).map_err(|e| e.to_string());
    std::fs::remove_dir_all(&dir).unwrap();
    let e = e.expect_err("the same folder by another name");
    assert!(e.contains("node.state_dir"), "{e}");
}

#[test]
fn the_packaged_file_is_valid_with_all_lines_enabled() {
    let packaged = include_str!("../../../dist/config.toml");
    let enabled: String = (packaged.lines().filter(|line| !line.starts_with("# ")))
        .flat_map(|line| [line.trim_start_matches('#'), "\n"])
        .collect();
    load(&enabled, &[]).unwrap();
}

#[test]
fn the_error_of_a_malformed_url_hides_its_token() {
    for (line, shown) in [
        ("join = ['token://h/ NETD1-pin-secret']", "\"token://h/ ...\""),
        ("join = ['token://h/NETD1\u{2011}pin\u{2011}secret']", "\"...\""),
        ("join = ['netd1:x']", "\"netd1:x\""),
        ("announce = 'token://netd1-pin-secret@h'", "\"...\""),
    ] {
        let text = format!("[cluster]\ntoken_file = '/etc/netd/token'\n{line}");
        let error = load(&text, &[]).unwrap_err().to_string();
        assert!(error.contains(shown) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn an_endless_file_is_refused() {
    let error = crate::read_toml(std::path::Path::new("/dev/zero")).unwrap_err();
    assert!(model::error::chain(&error).contains("larger than 1 MiB"), "{error:?}");
}
