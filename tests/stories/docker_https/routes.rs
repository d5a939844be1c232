//! Routes by path, with each of their options, and their moves between services.

use std::fs;

use anyhow::{Result, ensure};
use lab::{Host, Lab, Tool};
use tests::https::{Pebble, self_signed, set_names};

use super::{
    QUARTER, cluster, expect_answer, ok,
    under_load::{lost_nothing, start},
};

/// A part of a response, for the arguments of curl.
type Expectation<'a> = (&'a str, &'a str);

const PASSWORD: &str = "s3{env.PATH}cret";

fn story_file(name: &str) -> String {
    format!("{}/stories/docker_https/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Creates a service that runs `echo.js` with these `arguments`.
pub(super) fn create_echo(host: &Host, name: &str, arguments: &str) -> Result<()> {
    let program = format!("{} {} {arguments}", Tool::Node.find()?, story_file("echo.js"));
    ok(host, &format!("service create {name} --network app -- {program}")).map(drop)
}

fn expect_all(lab: &Lab, pebble: &Pebble, expectations: &[Expectation<'_>]) -> Result<()> {
    for (words, wanted) in expectations {
        expect_answer(lab, &pebble.root, &format!("-gi --path-as-is {words}"), wanted)?;
    }
    Ok(())
}

fn expect_refusal(host: &Host, line: &str, cause: &str) -> Result<()> {
    let output = host.netctl(line)?;
    ensure!(
        !output.success() && output.all().contains(cause),
        "{line}: {}",
        output.all()
    );
    Ok(())
}

fn the_longest_prefix_of_whole_segments_wins(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    ok(n1, "service publish api https://shop.test/api=8080 --strip-prefix -d")?;
    ok(n1, "service publish site https://shop.test/api/docs=8080")?;
    expect_refusal(n1, "service publish site https://shop.test/API/=8080", "--move")?;
    let hint = "netctl service publish site https://shop.test/new --password-secret staff";
    expect_refusal(n1, "service publish site shop.test/new --password-secret staff", hint)?;
    expect_all(
        lab,
        pebble,
        &[
            ("https://shop.test/api/a%2Fb?c=1", "api got /a%2Fb?c=1\n"),
            ("https://shop.test/api", "api got /\n"),
            ("https://shop.test/api/https://b.test/a", "api got /https:/b.test/a\n"),
            (
                "https://shop.test/api/https:%2F%2Fb.test",
                "api got /https:%2F%2Fb.test\n",
            ),
            ("https://shop.test/api/", "<x-forwarded-prefix: /api>"),
            ("https://shop.test/apiary", "site got /apiary\n"),
            ("https://shop.test/api/docs/1", "site got /api/docs/1\n"),
            ("https://shop.test/api/../x", "HTTP/2 400"),
            ("https://shop.test/api/%2e%2e/x", "HTTP/2 400"),
            ("https://shop.test/.well-known/security.txt", "site got /.well-known/"),
        ],
    )
}

fn a_client_cannot_claim_another_origin(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let client = lab.client()?;
    let claims = "-H X-Real-IP:192.0.2.1 -H X_Real_IP:192.0.2.1 -H Forwarded:for=192.0.2.1 \
                  -H X-Forwarded-For:192.0.2.1 -H X_Forwarded_For:192.0.2.1 -H X-Forwarded-Host:192.0.2.1";
    let seen = client.sh(&format!("curl -sS --cacert {} {claims} https://shop.test", pebble.root))?;
    let seen = seen.ok()?.stdout;
    ensure!(!seen.contains("192.0.2.1"), "{seen}");
    ensure!(seen.contains(&format!("<x-real-ip: {}>", client.v4())), "{seen}");

    expect_all(
        lab,
        pebble,
        &[
            (
                &format!("--resolve shop.test:443:[{}] https://shop.test", n1.v6()),
                &format!("<forwarded: for=\"[{}]\";host=\"shop.test\";proto=https>", client.v6()),
            ),
            ("-H X-Forwarded-Proto:https http://shop.test/", "308"),
        ],
    )
}

fn redirects_keep_the_rest_of_the_url(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    ok(
        n1,
        "service publish site https://shop.test/old --redirect shop.test/{env.PATH} -d",
    )?;
    ok(
        n1,
        "service publish site https://shop.test/out --redirect other.test -d",
    )?;
    ok(n1, "service publish site https://www.shop.test --redirect shop.test")?;
    expect_refusal(
        n1,
        "service publish site https://shop.test --redirect www.shop.test",
        "circle",
    )?;
    expect_all(
        lab,
        pebble,
        &[
            ("https://www.shop.test", "location: https://shop.test/\r"),
            ("https://www.shop.test/a?b=1", "location: https://shop.test/a?b=1\r"),
            ("https://shop.test/old?b", "location: https://shop.test/{env.PATH}?b\r"),
            ("https://shop.test/old/a", "location: https://shop.test/{env.PATH}/a\r"),
            (
                "https://shop.test/out%2F@a.test",
                "location: https://other.test/@a.test\r",
            ),
        ],
    )
}

fn passwords_and_headers_are_data(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let users = n1.folder().join("users");
    fs::write(
        &users,
        format!("ann:{PASSWORD}\r\n{{env.HOME}}:other\r\nbob:'quoted'\r\n"),
    )?;
    ok(n1, &format!("secret create staff {}", users.display()))?;
    let publish = "service publish site https://shop.test/admin=8080";
    expect_refusal(n1, &format!("{publish} --password-secret ann:typed"), "existing secret")?;
    ok(
        n1,
        &format!(
            "{publish} --password-secret staff --header X-Note:{{env.PATH}} --header X-Powered-By: --header Cache-Control:max-age=60"
        ),
    )?;
    let preview =
        "service update api --dry-run --label-add netd.https=shop.test/y=8080 --label-add netd.https.password";
    expect_refusal(n1, &format!("{preview}=absent"), "existing secret")?;
    ok(n1, &format!("{preview}=staff"))?;
    expect_refusal(n1, "secret rm staff", "in use by: site")?;

    let as_ann = format!("-u ann:{PASSWORD} -H X-Forwarded-User:bob https://shop.test/admin/a");
    expect_all(
        lab,
        pebble,
        &[
            ("https://shop.test/admin", "www-authenticate: Basic"),
            ("-u ann:wrong https://shop.test/admin", "www-authenticate: Basic"),
            ("-u ann:wrong https://shop.test/admin", "x-note: {env.PATH}\r"),
            ("-u nobody:wrong https://shop.test/admin", "HTTP/2 401"),
            ("https://shop.test/ADMIN/", "HTTP/2 401"),
            ("https://shop.test/admin;x/users", "HTTP/2 400"),
            ("https://shop.test/;x/admin", "HTTP/2 400"),
            ("https://shop.test/;%2Fx/admin/users", "HTTP/2 400"),
            ("https://shop.test/;%0A/admin", "HTTP/2 400"),
            ("https://shop.test/admin/users;x", "HTTP/2 401"),
            ("https://shop.test/cart;x/admin", "site got /cart;x/admin"),
            ("https://shop.test//%61dmin", "HTTP/2 401"),
            ("-u {env.HOME}:other https://shop.test/admin", "site got /admin"),
            (&as_ann, "<x-forwarded-user: ann>"),
            (&as_ann, "cache-control: max-age=60\r"),
            (&as_ann, "x-note: {env.PATH}\r"),
        ],
    )?;
    let seen = lab
        .client()?
        .sh(&format!("curl -gsSi --cacert {} {as_ann}", pebble.root))?;
    ensure!(
        !seen.stdout.contains("authorization")
            && !seen.stdout.contains("x-powered-by")
            && seen.stdout.matches("x-note:").count() == 1,
        "{}",
        seen.all()
    );

    let refused = format!(
        "curl -sSi --cacert {} -u ann:wrong https://shop.test/admin",
        pebble.root
    );
    let seen = lab.client()?.sh(&refused)?.ok()?;
    ensure!(!seen.stdout.contains("cache-control"), "{}", seen.all());

    let claim = format!(
        "curl -sS --cacert {} -H X-Forwarded-User:ann https://shop.test",
        pebble.root
    );
    let seen = lab.client()?.sh(&claim)?.ok()?;
    ensure!(!seen.stdout.contains("x-forwarded-user"), "{}", seen.all());

    let everything = "netctl service inspect site -o json; netctl https ls -o json; netctl service logs netd-proxy; \
                      docker exec $(docker ps -q -f name=netd-proxy) cat /run/proxy/_caddy.json";
    let everything = n1.script(everything, &[])?.all() + &n1.netd_log()?;
    ensure!(
        everything.contains("http_basic") && !everything.contains("cret\""),
        "{everything}"
    );
    ensure!(!everything.contains(PASSWORD), "{everything}");
    Ok(())
}

/// Expects the secret `staff`. No other request uses this route, so Go has no idle connection, on which it would repeat
/// a request by itself.
fn an_unanswered_get_has_one_more_try(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let options = "--strip-prefix --password-secret staff --header X-Note:1 --header Cache-Control:max-age=60";
    let warnings = n1
        .netctl(&format!("service publish api https://shop.test/x=8080 {options}"))?
        .ok()?
        .stderr;
    ensure!(warnings.contains("quotes or a comment in line 3"), "{warnings}");

    let requests = [
        ("", "x/get/drop/1", 200),
        ("-I", "head/drop/1", 200),
        ("--http1.1", "older/drop/1", 200),
        ("", "always/drop/2", 502),
        ("-X GET -d body --http2 -H Content-Length:", "frames/drop/1", 502),
        ("-X POST", "post/drop/1", 502),
        ("-X GET -d body", "body/drop/1", 502),
        (
            "-X GET -d body --http1.1 -H Transfer-Encoding:chunked",
            "chunks/drop/1",
            502,
        ),
        ("-u ann:wrong", "stranger/drop/0", 401),
    ];
    for (flags, path, status) in requests {
        let curl = format!("curl -gsSi -m 20 --cacert {} -u ann:{PASSWORD} {flags}", pebble.root);
        let response = lab.client()?.sh(&format!("{curl} https://shop.test/x/{path}"))?.ok()?;
        let seen = response.stdout.to_lowercase();
        ensure!(
            seen.split(' ').nth(1) == Some(status.to_string().as_str()),
            "{path}: {seen}"
        );
        ensure!(seen.matches("x-note:").count() == 1, "{path}: {seen}");
        ensure!(seen.contains("cache-control") == (status == 200), "{path}: {seen}");
        ensure!(!seen.contains("content-type: text/plain\r"), "{path}: {seen}");
        if status == 200 && flags.is_empty() {
            ensure!(seen.contains(&format!("api got /{path}\n")), "{seen}");
            ensure!(
                seen.contains("<x-forwarded-user: ann>") && !seen.contains("authorization"),
                "{seen}"
            );
        }
    }

    // The figures of a route come from these lines.
    lab::eventually("one line for each request", super::SOON, || {
        let log = ok(n1, "https logs -o wide")?;
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("route=shop.test/x ")));
        ensure!(lines.len() == requests.len(), "{lines:#?}");
        for (line, (_, path, status)) in lines.iter().zip(requests) {
            ensure!(line.contains(path) && line.contains(&format!(" {status} ")), "{line}");
            ensure!(line.contains("error=") == (status != 200), "{line}");
        }
        Ok(true)
    })?;

    // `status` would report the route as failing.
    ok(n1, "service unpublish https://shop.test/x -d").map(drop)
}

fn the_upstream_speaks_grpc_or_tls(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    ok(
        n1,
        "service publish api https://shop.test/test.Echo=9000 --upstream h2c -d",
    )?;
    ok(n1, "service publish api https://shop.test/tls=8443 --upstream tls")?;
    expect_all(
        lab,
        pebble,
        &[
            ("https://shop.test/tls", "api got /tls"),
            ("https://shop.test/tls", "<host: shop.test>"),
        ],
    )?;

    // Each stream lasts longer than the proxy reuses a connection.
    let call = format!(
        r#"for call in 1 2 3; do (echo '{{"text":"ping"}}'; sleep 2; echo '{{"text":"ping"}}') |
           {} -cacert {} -import-path {} -proto echo.proto -d @ shop.test:443 test.Echo/Talk; done"#,
        Tool::Grpcurl.find()?,
        pebble.root,
        story_file(""),
    );
    let answers = lab.client()?.script(&call, &[])?.all();
    println!("grpcurl: {} of 6 messages came back", answers.matches("ping").count());
    ensure!(
        answers.matches("ping").count() == 6 && !answers.contains("ERROR"),
        "{answers}"
    );
    Ok(())
}

fn a_site_without_tasks_answers_at_once(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    ok(n1, "service scale api=0")?;
    lab::eventually("status 503", super::SOON, || {
        expect_all(lab, pebble, &[("-m 1 https://shop.test/api", "HTTP/2 503")]).map(|()| true)
    })?;
    ok(n1, "service scale api=1")?;
    lab::eventually("the task", super::SOON, || {
        expect_all(lab, pebble, &[("https://shop.test/api", "api got /")]).map(|()| true)
    })
    .map(drop)
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_routes_by_path_for_curl_and_the_real_grpcurl() {
    tests::in_lab("https-routes", 1, |lab| {
        let (n1, pebble) = (lab.host("n1")?, cluster(lab, QUARTER)?);
        set_names(lab.client()?, &format!("{} shop.test www.shop.test", n1.v4()))?;
        let own = self_signed(n1, "api", "DNS:localhost")?;
        create_echo(n1, "site", "")?;
        create_echo(n1, "api", &format!("{own}.key {own}.pem"))?;
        ok(n1, "service publish site https://shop.test=8080")?;

        the_longest_prefix_of_whole_segments_wins(lab, n1, &pebble)?;
        a_client_cannot_claim_another_origin(lab, n1, &pebble)?;
        redirects_keep_the_rest_of_the_url(lab, n1, &pebble)?;
        passwords_and_headers_are_data(lab, n1, &pebble)?;
        an_unanswered_get_has_one_more_try(lab, n1, &pebble)?;
        the_upstream_speaks_grpc_or_tls(lab, n1, &pebble)?;
        a_site_without_tasks_answers_at_once(lab, n1, &pebble)?;
        ok(n1, "status").map(drop)
    });
}

/// Returns a stack file with these services, of which `holder` has the route. Each starts slowly.
fn stack_file(services: &[&str], holder: &str) -> String {
    let mut file = "services:\n".to_owned();
    for name in services {
        let label = if *name == holder {
            "netd.https: shop.test=8080"
        } else {
            ""
        };
        file += &format!(
            "  {name}:\n    image: echo:1\n    init: true\n    deploy: {{labels: {{{label}}}}}\n    \
             command: [sh, -c, 'sleep 2; exec node /echo.js']\n    configs: [{{source: echo, target: /echo.js}}]\n"
        );
    }
    file + &format!("configs:\n  echo: {{file: {}}}\n", story_file("echo.js"))
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_loses_nothing_when_a_route_moves_to_the_real_node() {
    tests::in_lab("https-moves", 1, |lab| {
        let (n1, pebble) = (lab.host("n1")?, cluster(lab, QUARTER)?);
        set_names(lab.client()?, &format!("{} shop.test", n1.v4()))?;
        create_echo(n1, "next", "")?;
        ok(n1, "service publish web https://shop.test --header X-Kept:yes")?;

        let to_next = "service publish next https://shop.test";
        expect_refusal(n1, &format!("{to_next}=81 --move --timeout 2s"), "has not moved")?;
        ok(n1, "service update web --allow-from 198.18.0.0/15")?;
        expect_refusal(n1, &format!("{to_next} --move"), "without the allow list")?;
        ok(n1, "service update web --allow-from all")?;

        let websocket = start(lab, &pebble.root, "websocket")?;
        for service in ["next", "web", "next"] {
            let load = start(lab, &pebble.root, "load")?;
            let kept = start(lab, &pebble.root, "reconnecting")?;
            ok(n1, &format!("service publish {service} https://shop.test --move"))?;
            expect_all(
                lab,
                &pebble,
                &[("https://shop.test", service), ("https://shop.test", "x-kept: yes")],
            )?;
            lost_nothing(&format!("a move to {service}"), load)?;
            lost_nothing("the same on connections that are kept alive", kept)?;
        }
        lost_nothing("a WebSocket through three moves", websocket)?;

        n1.import_image("echo:1", &[&Tool::Node.find()?], &[])?;
        let path = n1.folder().join("stack.yml");
        let deploy = |services: &[&str], holder: &str| {
            fs::write(&path, stack_file(services, holder))?;
            ok(
                n1,
                &format!("stack deploy --resolve-image never --prune -c {} shop", path.display()),
            )?;
            expect_all(lab, &pebble, &[("https://shop.test", &format!("shop_{holder} got"))])
        };
        ok(n1, "service publish web https://shop.test/keeps-the-proxy=8080 -d")?;
        ok(n1, "service unpublish https://shop.test")?;
        deploy(&["blue"], "blue")?;

        let load = start(lab, &pebble.root, "load")?;
        deploy(&["blue", "green"], "green")?;
        deploy(&["blue", "green"], "blue")?;
        deploy(&["renamed", "green"], "renamed")?;
        lost_nothing("two moves and a rename in a stack", load).map(drop)
    });
}
