//! The source of a reader: the program that decodes netd's answers with the types of one release.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::read;
use crate::build;

/// The part that all releases share.
const SOURCE: &str = "tests/stories/released_clients/reader.rs";
/// The page with the table of routes: from release 0.6 on, in 0.5, and up to 0.4.
const PAGES_OF_ROUTES: [&str; 3] = ["reference/routes.md", "reference/api.md", "api.md"];
/// The ends of the routes that read a service or its logs, although they take `POST`.
const POSTED_QUERIES: [&str; 2] = ["/logs", "}/preview"];

/// The routes and their types come from the release's manual, which its own tests held against its daemon.
pub(super) fn source(release_sources: &Path) -> anyhow::Result<String> {
    let mut pages = PAGES_OF_ROUTES
        .iter()
        .map(|page| release_sources.join("docs").join(page));
    let page = pages
        .find(|page| page.is_file())
        .context("the release's manual has no page of routes")?;
    let manual = read(&page)?;
    let routes: String = manual.lines().filter_map(route).collect();
    ensure!(!routes.is_empty(), "{} has no table of routes", page.display());

    let import = match private_model(release_sources) {
        Some(_) => "    private_model: netd_private_model;\n",
        None => "",
    };
    Ok(format!(
        "{}\nroutes! {{\n{import}{routes}}}\n",
        read(&build::root().join(SOURCE))?
    ))
}

/// The folder of a release's private model, which has the types of some answers from 0.4 on.
pub(super) fn private_model(release_sources: &Path) -> Option<PathBuf> {
    let folder = release_sources.join("model/private");
    folder.exists().then_some(folder)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_the_present_manual_are_found() {
        let source = source(build::root()).unwrap();
        assert!(source.contains(r#""GET /v1/nodes" => get::<Vec<NodeView>>,"#));
    }
}
