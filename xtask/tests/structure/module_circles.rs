//! No module imports itself through its siblings, at any depth. Their parent and test code may import anything.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use crate::packages;
use crate::tokens::{Module, TestCode, is_word, parse_crate, read_crate};

/// For each pair of sibling modules, the imports that lead from the first to the second.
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

/// The child of `parent` that `path` leads to or through.
fn child_on<'p, T: AsRef<str>>(parent: &Module, path: &'p [T]) -> Option<&'p T> {
    let is_below = parent.path.iter().zip(path).all(|(a, b)| a == b.as_ref());
    path.get(parent.path.len()).filter(|_| is_below)
}

/// Maps each name that `parent` takes from a child to that child.
fn owners<'a>(modules: &'a [Module], parent: &'a Module) -> BTreeMap<&'a str, &'a str> {
    const ITEMS: [&str; 7] = ["struct", "enum", "trait", "type", "fn", "const", "static"];
    let mut owners = BTreeMap::new();
    for (path, name) in imports(parent) {
        let Some(&child) = child_on(parent, &path) else {
            continue;
        };
        if let [source @ .., "*"] = &path[..] {
            let pairs = modules
                .iter()
                .filter(|m| m.path == source)
                .flat_map(|m| m.tokens.windows(2));
            for item in pairs.filter(|pair| ITEMS.contains(&pair[0].as_str())) {
                owners.entry(item[1].as_str()).or_insert(child);
            }
        } else {
            owners.insert(name, child);
        }
    }
    let children = modules.iter().filter_map(|m| child_on(parent, &m.path));
    owners.extend(children.map(|child| (child.as_str(), child.as_str())));
    owners
}

fn graph<'a>(modules: &'a [Module], parent: &'a Module) -> Graph<'a> {
    let owners = owners(modules, parent);
    let in_parent = |name| Vec::from_iter(parent.path.iter().map(String::as_str).chain([name]));
    let mut graph = Graph::new();
    for module in modules {
        let Some(from) = child_on(parent, &module.path).map(String::as_str) else {
            continue;
        };
        let file = module.file.strip_prefix(packages::repository()).unwrap_or(&module.file);
        let mut paths: Vec<_> = imports(module).into_iter().map(|(path, _)| path).collect();
        if paths.contains(&in_parent("*")) {
            // After `use super::*`, any word may name an item of the parent.
            paths.extend(module.tokens.iter().map(|word| in_parent(word.as_str())));
        }
        for path in paths {
            let owner = child_on(parent, &path).and_then(|name| owners.get(name));
            if let Some(to) = owner.filter(|to| **to != from) {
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
fn circles_below(modules: &[Module], parent: &Module) -> String {
    let graph = graph(modules, parent);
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

fn circles(modules: &[Module]) -> String {
    modules.iter().map(|parent| circles_below(modules, parent)).collect()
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
fn a_circle_of_files_in_a_folder_is_found() {
    for import in ["super::d::D", "crate::c::d::D", "super::D", "super::*"] {
        let code = format!("use d::D; mod d {{ use super::e::E; }} mod e {{ use {import}; type E = D; }}");
        assert!(planted(&code).starts_with("d -> e -> d\n"), "{import}");
    }
    assert_eq!(
        planted("use d::D; struct C; mod d { use super::{C, e}; } mod e { use super::C; }"),
        ""
    );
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
