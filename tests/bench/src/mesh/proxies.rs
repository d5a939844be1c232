//! The contenders `haproxy` and `nginx`: a TCP proxy on n1 in front of the server of [`direct`](crate::direct).

use std::fs;

use lab::Host;

use crate::unpack::unpack;

const HAPROXY: [&str; 4] = ["haproxy", "liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1"];
const NGINX: [&str; 2] = ["nginx", "libnginx-mod-stream"];

/// Starts it with one thread and without a log. Returns its address.
pub(super) fn haproxy(host: &Host, server: &str) -> anyhow::Result<String> {
    let (root, at) = (host.folder().join("haproxy"), host.at(81));
    let env = unpack(&HAPROXY, &root)?;
    let root = root.display();
    let config = format!(
        "global\n nbthread 1\n maxconn 1000\n\
         listen web\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n bind {at}\n server s {server}\n"
    );
    fs::write(format!("{root}/conf"), config)?;
    start(
        host,
        "haproxy",
        &format!("{env} {root}/usr/sbin/haproxy -db -f {root}/conf"),
    )?;
    Ok(at)
}

/// Starts it as one process and without a log. Returns its address.
pub(super) fn nginx(host: &Host, server: &str) -> anyhow::Result<String> {
    let (root, at) = (host.folder().join("nginx"), host.at(82));
    let env = unpack(&NGINX, &root)?;
    let root = root.display();
    let config = format!(
        "load_module {root}/usr/lib/nginx/modules/ngx_stream_module.so;\n\
         daemon off;\nmaster_process off;\npid {root}/pid;\nevents {{}}\n\
         stream {{ server {{ listen {at}; proxy_pass {server}; }} }}\n"
    );
    fs::write(format!("{root}/conf"), config)?;
    start(
        host,
        "nginx",
        &format!("{env} {root}/usr/sbin/nginx -e stderr -c {root}/conf"),
    )?;
    Ok(at)
}

fn start(host: &Host, name: &str, line: &str) -> anyhow::Result<()> {
    host.keep(host.spawn(name, &Vec::from_iter(line.split(' ')))?)
}
