//! An unchanged stack asks its registry once for each tag, and keeps its digests if the registry refuses.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::Lab;
use serde_json::{Map, json};

use super::cluster;

/// Passes requests on to the registry, and prints them. The file `$1` has `slow` or `refuse`, or is empty.
const PROXY: &str = "
import http.client, http.server, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        mode = open(sys.argv[1]).read()
        is_manifest = '/manifests/' in self.path
        print(self.command, self.path, flush=True)
        if mode == 'refuse' and is_manifest:
            return self.send_error(429)
        time.sleep(0.5 if mode == 'slow' and is_manifest else 0)
        registry = http.client.HTTPConnection(sys.argv[2], 5000)
        registry.putrequest(self.command, self.path, skip_host=True)
        for header in self.headers.items():
            registry.putheader(*header)
        registry.endheaders()
        answer = registry.getresponse()
        self.send_response_only(answer.status)
        for header in answer.getheaders():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(answer.read())
    do_HEAD = do_GET
    def log_message(self, *arguments):
        pass
server = http.server.ThreadingHTTPServer(('', 5001), Handler)
print('ready', flush=True)
server.serve_forever()";

const SERVICES: usize = 10;

pub(super) fn story(lab: &Lab) -> Result<()> {
    let image = cluster::form(lab)?.replace(":5000", ":5001");
    let (manager, registry) = (lab.host("n1")?, lab.client()?);
    let mode = lab.folder().join("mode");
    fs::write(&mode, "")?;
    let arguments = [
        "python3",
        "-c",
        PROXY,
        &mode.to_string_lossy(),
        &registry.v4().to_string(),
    ];
    let mut proxy = registry.spawn("proxy", &arguments)?;
    proxy.line("ready", Duration::from_secs(30))?;
    manager.docker_login(&registry.at(5001))?;

    let service = json!({"image": format!("{image}:1")});
    let services = Map::from_iter((0..SERVICES).map(|number| (format!("s{number}"), service.clone())));
    let file = lab.folder().join("stack.json");
    fs::write(&file, json!({"services": services}).to_string())?;
    let deploy = || manager.netctl(&format!("stack deploy --with-registry-auth -c {} shop", file.display()));
    deploy()?.ok()?;
    let before = cluster::generations_and_containers(lab)?;

    fs::write(&mode, "slow")?;
    let earlier_requests = proxy.output().len();
    let began = Instant::now();
    deploy()?.ok()?;
    let requests = proxy.output().split_off(earlier_requests);
    println!(
        "an unchanged deployment took {:.2?}, with these requests:\n{requests}",
        began.elapsed()
    );
    ensure!(requests.matches("/manifests/1").count() == 1, "{requests}");

    fs::write(&mode, "refuse")?;
    let said = deploy()?.ok()?.stderr;
    ensure!(said.contains("keep their digest"), "{said}");
    ensure!(cluster::generations_and_containers(lab)? == before);
    Ok(())
}
