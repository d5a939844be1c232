//! The page's server, asked by curl.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Process, eventually};

/// The value of a service's variable and label.
pub(crate) const PRIVATE: &str = "not-for-browsers";
const LIMIT: Duration = Duration::from_secs(30);

/// Starts `netctl ui`, and returns the link that it prints.
pub(crate) fn start(host: &Host, name: &str, flags: &[&str]) -> Result<(Process, String)> {
    let mut server = host.spawn(name, &[&["netctl", "ui"], flags].concat())?;
    let link = server.line("http://", LIMIT)?.trim().to_owned();
    Ok((server, link))
}

/// Returns the head and body of an answer with the wanted status. `request` holds arguments of curl.
fn expect(status: u16, host: &Host, token: &str, request: &str) -> Result<String> {
    let header = format!("Authorization: Bearer {token}");
    let curl = ["curl", "-sSi", "--noproxy", "*", "-H", &header];
    let answer = host
        .run(&Vec::from_iter(curl.into_iter().chain(request.split(' '))))?
        .ok()?
        .stdout;
    ensure!(
        answer.starts_with(&format!("HTTP/1.1 {status}")),
        "{request}: wanted {status}, got {answer}"
    );
    Ok(answer)
}

pub(crate) fn one_time_links(node: &Host) -> Result<()> {
    let (server, link) = start(node, "ui", &[])?;
    let (url, token) = link.split_once("#token=").context("the link has no token")?;
    ensure!(url.starts_with("http://127.0.0.1:"), "{url}");
    let (overview, session) = (format!("{url}overview"), format!("-XPOST {url}session"));
    let page = expect(200, node, "", url)?;
    ensure!(page.contains("content-security-policy: default-src 'none'"), "{page}");
    expect(401, node, "", &overview)?;
    expect(401, node, token, &overview)?;
    expect(401, node, "wrong", &session)?;

    let answer = expect(200, node, token, &session)?;
    let key = answer.rsplit('"').nth(1).context("the answer has no key")?;
    expect(401, node, token, &session)?;
    eventually("a second link", LIMIT, || {
        Ok(server.output().matches("#token=").count() == 2)
    })?;

    let data = expect(200, node, key, &overview)?;
    ensure!(node.netctl("status -o json")?.stdout.contains(PRIVATE));
    ensure!(
        data.contains("web.1") && !data.contains(PRIVATE) && !data.contains("lab-tool"),
        "{data}"
    );
    expect(404, node, key, &format!("{url}v1/services"))?;
    expect(405, node, key, &format!("-XPUT {overview}"))?;
    expect(421, node, key, &format!("-H Host:other.example {overview}")).map(drop)
}

pub(crate) fn token_file(node: &Host, client: &Host) -> Result<()> {
    const TOKEN: &str = "0123456789abcdefghijklmn+/";
    let listen = format!("--listen {}", node.at(7780));
    let flags = format!("{listen} --token-file /run/token --host ops.example");
    for (prepare, flags, why) in [
        ("true", &listen, "needs a token file"),
        ("true", &flags, "cannot be read"),
        ("echo short > /run/token", &flags, "24 to 512"),
        (
            "echo $1 > /run/token; chmod 644 /run/token",
            &flags,
            "open to all users",
        ),
    ] {
        node.script(prepare, &[TOKEN])?.ok()?;
        let refusal = node.netctl(&format!("ui {flags}"))?;
        ensure!(refusal.code == 2 && refusal.stderr.contains(why), "{}", refusal.all());
    }
    node.sh("chmod 600 /run/token")?.ok()?;
    let (server, url) = start(node, "ui-shared", &Vec::from_iter(flags.split(' ')))?;
    expect(401, client, "wrong", &format!("{url}overview"))?;
    expect(200, client, TOKEN, &format!("-XPOST {url}session"))?;
    expect(200, client, TOKEN, &format!("-H Host:ops.example {url}overview"))?;
    let log = server.output();
    ensure!(log.contains("unencrypted") && !log.contains(TOKEN), "{log}");
    Ok(())
}
