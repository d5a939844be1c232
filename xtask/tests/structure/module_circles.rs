//! No top-level module of a crate imports itself through other modules. The root and test code may import anything.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use crate::packages;
use crate::tokens::{Module, TestCode, is_word, parse_crate, read_crate};

/// For each pair of top-level modules, the imports that lead from the first to the second.
type Graph<'a> = BTreeMap<(&'a str, &'a str), BTreeSet<String>>;

/// A path from the root of the crate, and the name that a `use` of it binds.
type Import<'a> = (Vec<&'a str>, &'a str);

/// Expands the path or `use` tree at the start of `tokens`. Returns the tokens after it.
fn expand<'a>(mut tokens: &'a [String], mut path: Vec<&'a str>, found: &mut Vec<Import<'a>>) -> &'a [String] {
    while let [first, rest @ ..] = tokens {
        match first.as_str() {
            "{" => {
                while tokens[0] == "{" || tokens[0] == "," {
                    tokens = expand(&tokens[1..], path.clone(), found);
                }
                return &tokens[1..];
            }
            "}" => return tokens,
            "crate" => path.clear(),
            "super" => _ = path.pop(),
            "self" => {}
            word if is_word(word) || word == "*" => path.push(word),
            _ => break,
        }
        tokens = rest;
        match tokens {
            [colons, rest @ ..] if colons == "::" => tokens = rest,
            [word, alias, rest @ ..] if word == "as" && is_word(alias) && alias != "crate" && alias != "super" => {
                found.push((path, alias));
                return rest;
            }
            _ => break,
        }
    }
    found.extend(path.last().map(|name| (path.clone(), *name)));
    tokens
}

/// Returns the `use` items of a module. Below the root it adds the paths that begin with `crate` or `super`.
fn imports(module: &Module) -> Vec<Import<'_>> {
    let (mut found, mut tokens) = (Vec::new(), &module.tokens[..]);
    let here = || module.path.iter().map(String::as_str).collect();
    while let [first, second, ..] = tokens {
        tokens = match (first.as_str(), second.as_str()) {
            ("use", _) => expand(&tokens[1..], here(), &mut found),
            ("crate" | "super", "::") if !module.path.is_empty() => expand(tokens, here(), &mut found),
            _ => &tokens[1..],
        };
    }
    found
}

/// Maps each name that the root takes from a top-level module to that module.
fn owners(modules: &[Module]) -> BTreeMap<&str, &str> {
    const ITEMS: [&str; 7] = ["struct", "enum", "trait", "type", "fn", "const", "static"];
    let mut owners = BTreeMap::new();
    for (path, name) in imports(&modules[0]) {
        if let [parent @ .., "*"] = &path[..] {
            let pairs = modules
                .iter()
                .filter(|m| m.path == parent)
                .flat_map(|m| m.tokens.windows(2));
            for item in pairs.filter(|pair| ITEMS.contains(&pair[0].as_str())) {
                owners.entry(item[1].as_str()).or_insert(path[0]);
            }
        } else {
            owners.insert(name, path[0]);
        }
    }
    owners.extend(modules[1..].iter().map(|m| (m.path[0].as_str(), m.path[0].as_str())));
    owners
}

fn graph(modules: &[Module]) -> Graph<'_> {
    let (owners, mut graph) = (owners(modules), Graph::new());
    for module in &modules[1..] {
        let from = module.path[0].as_str();
        let file = module.file.strip_prefix(packages::repository()).unwrap_or(&module.file);
        let mut paths: Vec<_> = imports(module).into_iter().map(|(path, _)| path).collect();
        if paths.contains(&vec!["*"]) {
            // After `use crate::*`, any word may name an item of the root.
            paths.extend(module.tokens.iter().map(|word| vec![word.as_str()]));
        }
        for path in paths {
            if let Some(to) = owners.get(path[0]).filter(|to| **to != from) {
                let import = format!("{} imports crate::{}", file.display(), path.join("::"));
                graph.entry((from, to)).or_default().insert(import);
            }
        }
    }
    graph
}

/// Returns the shortest circle that begins with the edge `from -> to`. Its first name is its least one.
fn circle_through<'a>(graph: &Graph<'a>, from: &'a str, to: &'a str) -> Option<Vec<&'a str>> {
    let (mut queue, mut visited) = (VecDeque::from([vec![to]]), BTreeSet::from([to]));
    while let Some(mut way) = queue.pop_front() {
        let last = *way.last()?;
        if last == from {
            let least = (0..way.len()).min_by_key(|i| way[*i])?;
            way.rotate_left(least);
            way.push(way[0]);
            return Some(way);
        }
        let next = graph.keys().filter(|(a, b)| *a == last && visited.insert(b));
        queue.extend(next.map(|(_, b)| [&way[..], &[*b]].concat()));
    }
    None
}

/// Describes the shortest circles with their imports. One wrong import may close dozens, so each is named once.
fn circles(modules: &[Module]) -> String {
    let graph = graph(modules);
    let mut circles: Vec<_> = graph.keys().filter_map(|(a, b)| circle_through(&graph, a, b)).collect();
    circles.sort_by_key(Vec::len);
    let (mut report, mut named) = (String::new(), BTreeSet::new());
    for circle in &circles {
        if circle.windows(2).any(|edge| named.contains(edge)) {
            continue;
        }
        named.extend(circle.windows(2));
        report += &format!("{}\n", circle.join(" -> "));
        for import in circle.windows(2).flat_map(|pair| &graph[&(pair[0], pair[1])]) {
            report += &format!("  {import}\n");
        }
    }
    report
}

#[test]
fn no_package_has_a_circle_of_modules() {
    let targets = packages::all().into_iter().flat_map(|package| package.targets);
    let crates: Vec<_> = targets.map(|t| read_crate(&t.src_path, TestCode::Skip)).collect();
    for file in ["ebpf/prog/datapath/src/maps.rs", "tests/bench/src/raft/etcd.rs"] {
        assert!(
            crates.iter().flatten().any(|m| m.file.ends_with(file)),
            "{file} was not read"
        );
    }
    let report: String = crates.iter().map(|modules| circles(modules)).collect();
    assert!(
        report.is_empty(),
        "modules import each other; move the shared items into a module below them:\n{report}"
    );
}

/// The circles of a crate in which `a` imports `b`, `b` imports `c`, and `c` has the given code.
fn planted(code: &str) -> String {
    let source = format!(
        "pub use a::{{A as Alias, inner::*}}; use c::C; struct Root;
         mod a {{ use crate::b::B; mod inner {{ pub struct Inner; }} }}
         mod b {{ use crate::C; }}
         mod c {{ {code} }}"
    );
    circles(&parse_crate(Path::new("lib.rs"), &source, TestCode::Skip))
}

#[test]
fn a_planted_circle_is_found_with_its_imports() {
    for (code, import) in [
        ("use crate::a;", "a"),
        ("use crate::{c::{self, C as D}, a::{A,},};", "a::A"),
        ("fn f() { crate::a::g::<u8>() }", "a::g"),
        ("mod d { type T = super::super::a::A; }", "a::A"),
        ("use super::Alias;", "Alias"),
        ("use crate::Inner;", "Inner"),
        ("use super::*; type T = Alias;", "Alias"),
        ("struct S { #[cfg(test)] x: u8, y: crate::a::A }", "a::A"),
        ("#[cfg(test)] mod tests; use crate::a;", "a"),
        (r#"fn f<'x>() { g('"', '\'', "//\\", r"\", crate::a::A, "") }"#, "a::A"),
    ] {
        let imports = ["b::B", "C", import].map(|path| format!("  lib.rs imports crate::{path}\n"));
        assert_eq!(
            planted(code),
            format!("a -> b -> c -> a\n{}", imports.concat()),
            "{code}"
        );
    }
}

#[test]
fn the_root_tests_comments_and_strings_close_no_circle() {
    for code in [
        "use crate::Root;",
        "mod a {} mod d { use super::a; }",
        "#[cfg(test)] mod tests { fn f() {} use crate::a; }",
        "#[cfg(test)] fn f<X, Y>() -> crate::a::A {}",
        "// crate::a\n /* crate::a */",
        r##"const S: [&str; 2] = ["\" crate::a", r#"" crate::a"#];"##,
    ] {
        assert_eq!(planted(code), "", "{code}");
    }
}
