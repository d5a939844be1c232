//! `netctl ui` and `netctl top` on real clusters: by curl and a pipe, in tmux, and in Chromium.
//!
//! One lab has 50 nodes, which two cores can run only with release programs. `PAGE_NODES=10` makes it smaller.
//! `PAGE_SCREENSHOTS` names a directory in which the tests with Chromium save each view.

mod chromium;
mod clusters;
mod server;
mod top;

use anyhow::Context;
use lab::Options;
use tests::{in_cluster, in_lab_with};

#[test]
fn the_server_and_the_pipe() {
    in_cluster("page-server", 1, |lab| {
        let n1 = lab.host("n1")?;
        tests::create_app_network(n1)?;
        clusters::serve(
            n1,
            &format!("web --publish 80 --env KEY={0} --label key={0}", server::PRIVATE),
        )?;
        clusters::load(lab, n1, 80, 20)?;
        server::one_time_links(n1).context("one-time links")?;
        server::token_file(n1, lab.client()?).context("a token file")?;
        top::in_a_pipe(n1).context("top in a pipe")
    });
}

#[test]
#[ignore = "lane operations"]
fn top_in_a_terminal() {
    in_cluster("page-top", 3, |lab| {
        clusters::shop(lab)?;
        top::in_tmux(lab.host("n1")?)
    });
}

#[test]
#[ignore = "lane operations"]
fn chromium_at_three_nodes() {
    in_cluster("page-three", 3, |lab| {
        lab.trust_workers()?;
        clusters::shop(lab)?;
        chromium::run(lab, lab.host("n2")?, "three_nodes.js")
    });
}

#[test]
#[ignore = "lane operations"]
fn chromium_at_fifty_nodes() {
    // From 10 on, for a machine that is too small or busy.
    let nodes = std::env::var("PAGE_NODES").map_or(50, |n| n.parse().unwrap());
    let options = Options {
        nodes,
        ..Options::default()
    };
    in_lab_with("page-fifty", options.without_ipv6(), |lab| {
        clusters::company(lab)?;
        chromium::run(lab, lab.host("n1")?, "fifty_nodes.js")
    });
}

#[test]
#[ignore = "lane operations"]
fn chromium_at_thirty_routes_of_the_real_caddy_and_the_real_node() {
    tests::in_lab("page-routes", 1, |lab| {
        crate::docker_https::traffic::thirty_routes(lab)?;
        chromium::run(lab, lab.host("n1")?, "routes.js")
    });
}
