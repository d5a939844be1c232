//! The source of a reader: the program that decodes netd's answers with the types of one release.

use std::path::Path;

use super::read;
use crate::build;

/// The part that all releases share.
const SOURCE: &str = "tests/stories/released_clients/reader.rs";
/// The ends of the routes that read a service or its logs, although they take `POST`.
const POSTED_QUERIES: [&str; 2] = ["/logs", "}/preview"];

/// The routes and their types come from the release's manual, which its own tests held against its daemon.
pub(super) fn source(release_sources: &Path) -> anyhow::Result<String> {
    // Releases up to 0.4 keep all pages in one directory.
    let docs = release_sources.join("docs");
    let page = if docs.join("reference").is_dir() {
        "reference/api.md"
    } else {
        "api.md"
    };
    let manual = read(&docs.join(page))?;
    let routes: String = manual.lines().filter_map(route).collect();
    Ok(format!(
        "{}\nroutes! {{\n{routes}}}\n",
        read(&build::root().join(SOURCE))?
    ))
}

/// Translates a row of the table of routes, if it reads a type of `netd-model`.
fn route(row: &str) -> Option<String> {
    let cells: Vec<&str> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
    let ["", route, _summary, _request, answer, _role, _answered_by, ""] = cells[..] else {
        return None;
    };
    let is_posted = POSTED_QUERIES.iter().any(|end| route.ends_with(end));
    let function = match answer.split_once(" of ") {
        _ if is_posted => format!("post::<{answer}>"),
        _ if !route.starts_with("GET /") || answer == "object" => return None,
        Some(("lines", "ResourceUpdate")) => "watch_resource".to_owned(),
        Some(("lines", line)) => format!("watch::<WatchLine<{}>>", line.trim_end_matches("Line")),
        Some((_, item)) => format!("get::<Vec<{item}>>"),
        None => format!("get::<{answer}>"),
    };
    Some(format!("    {route:?} => {function},\n"))
}
