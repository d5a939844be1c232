//! `netd --check` judges the settings without starting anything.

use std::process::Command;

#[test]
fn check_names_the_setting_that_is_wrong() {
    let file = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("check-{}.toml", std::process::id()));
    for (text, wrong) in [
        ("", None),
        ("[log]\r\nlevel = 'info,netd::gossip=debug' # comment", None),
        ("name = 'my host'", Some("node.name")),
        ("[log]\nlevel = 'loud'", Some("log.level")),
        (
            "[cluster]\njoin = ['198.18.0.1']\ntoken_file = '/dev/null'",
            Some("cluster.token_file"),
        ),
    ] {
        std::fs::write(&file, format!("\u{feff}[node]\nstate_dir = '/nowhere'\n{text}\n")).unwrap();
        let out = Command::new(env!("CARGO_BIN_EXE_netd"))
            .env_clear()
            .args(["--check", "--config"])
            .arg(&file)
            .output()
            .unwrap();
        std::fs::remove_file(&file).unwrap();
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.success(), wrong.is_none(), "{text}: {stderr}");
        assert!(wrong.is_none_or(|key| stderr.contains(key)), "{text}: {stderr}");
    }
}
