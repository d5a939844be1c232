//! The files of the page, compiled into the program.

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";

/// The URL path, content type and content of each file. The server adds a route for each.
pub(crate) const ASSETS: &[(&str, &str, &str)] = &[
    ("/", HTML, include_str!("../../page/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("../../page/icon.svg")),
    ("/base.css", CSS, include_str!("../../page/base.css")),
    ("/cluster.css", CSS, include_str!("../../page/cluster.css")),
    ("/services.css", CSS, include_str!("../../page/services.css")),
    ("/path.css", CSS, include_str!("../../page/path.css")),
    ("/main.js", JS, include_str!("../../page/main.js")),
    ("/cluster.js", JS, include_str!("../../page/cluster.js")),
    ("/dom.js", JS, include_str!("../../page/dom.js")),
    ("/egress.js", JS, include_str!("../../page/egress.js")),
    ("/feed.js", JS, include_str!("../../page/feed.js")),
    ("/format.js", JS, include_str!("../../page/format.js")),
    ("/https.js", JS, include_str!("../../page/https.js")),
    ("/https.css", CSS, include_str!("../../page/https.css")),
    ("/policy.css", CSS, include_str!("../../page/policy.css")),
    ("/policy.js", JS, include_str!("../../page/policy.js")),
    ("/problems.js", JS, include_str!("../../page/problems.js")),
    ("/keyboard.js", JS, include_str!("../../page/keyboard.js")),
    ("/marks.js", JS, include_str!("../../page/marks.js")),
    ("/networks.js", JS, include_str!("../../page/networks.js")),
    ("/path.js", JS, include_str!("../../page/path.js")),
    ("/services.js", JS, include_str!("../../page/services.js")),
];
