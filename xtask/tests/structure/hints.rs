//! A command that a message suggests has no unquoted text, so pasting it runs only what it seems to.
//!
//! This test sees no types. So a value in a command must be a `Word`, or have a name that is kept for safe values.

use crate::packages::{self, repository};
use crate::tokens::{TestCode, is_word, item_length, parse_crate, read_crate};

/// How commands begin, and advice to extend one. Programs whose names occur in prose have their first argument here.
const STARTS: &str = "netctl |netd -|netd-run -|add --|use --|apt |chmod |chown |curl |df |dnf |docker |ethtool |\
    firewall-cmd |fuser |groupadd |ip -|ip addr|ip link|ip route|ip rule|iptables -|journalctl |mkdir |modprobe |mv |\
    nc |ncat |nft |nsenter |rm |ss |ssh |sync -|sysctl -|systemctl |tc -|tc filter show|touch |ufw |umount ";
const PROSE: [&str; 2] = ["netctl is ", "netctl has "];
const ENDS: [&str; 8] = ["\\n", "; ", ", ", ". ", ": ", " (", "`", "   "];

/// Names for numbers, addresses, and types that admit only plain words, such as `Name` and `EndpointId`.
const VALIDATED: &str = "name service network gateway job twin successor former other leftover updated \
    id task endpoint primary me address to peer local port published replicas";
/// Names for the program's own words, and for text whose words are quoted already.
const TRUSTED: &str = "kind noun verb flag flags prefix zone arguments Word quote_words";

/// These published packages cannot use `netd-util`. Their callers and parsers see to the two values that they print.
const PUBLISHED: [&str; 2] = ["netd-model", "netd-client"];

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Whether the end of `text` lies within a command.
fn ends_in_command(text: &str) -> bool {
    let clause_start = ENDS.iter().filter_map(|end| Some(text.rfind(end)? + end.len())).max();
    let clause = &text[clause_start.unwrap_or(0)..];
    let mut starts = STARTS.split('|').flat_map(|start| clause.match_indices(start));
    starts.any(|(at, _)| {
        !clause[..at].ends_with(|c: char| c.is_alphanumeric() || "_./-".contains(c))
            && !PROSE.iter().any(|prose| clause[at..].starts_with(prose))
    })
}

/// Splits the tokens after a format string into its arguments.
fn arguments(tokens: &[String]) -> Vec<Vec<&str>> {
    let tokens = Vec::from_iter(tokens.iter().map(String::as_str));
    let mut rest = tokens.strip_prefix(&[","]).unwrap_or_default();
    let mut found = Vec::new();
    while let length @ 1.. = item_length(rest) {
        found.push(Vec::from_iter(
            rest[..length].iter().copied().filter(|token| *token != ","),
        ));
        rest = &rest[length..];
    }
    found
}

/// Whether `value` is safe. `function` has the tokens of its function so far.
fn is_safe(value: &[&str], function: &[&str]) -> bool {
    let has = |tokens: &[&str]| function.windows(tokens.len()).any(|window| window == tokens);
    let is_constant = |name: &str| name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    match *value {
        [_, "=", ref value @ ..] => is_safe(value, function),
        [call, "(", ..] => is_listed(TRUSTED, call) || call.ends_with("_arguments"),
        [.., "(", ")"] => is_safe(&value[..value.len() - 2], function),
        [.., name] if is_constant(name) || is_listed(TRUSTED, name) => true,
        [name] if has(&["let", name, "=", "Word"]) => true,
        [name] if has(&[name, ":", "&", "str"]) || has(&[name, ":", "String"]) => false,
        [.., name] => is_listed(VALIDATED, name),
        [] => false,
    }
}

/// Returns each unsafe value in the commands of a module, with its format string.
fn unquoted_values(tokens: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for (index, literal) in tokens.iter().enumerate().filter(|(_, token)| token.starts_with('"')) {
        let lines = literal.split("\\\n").map(str::trim_start);
        let text = String::from_iter(lines).replace("{{", "").replace("}}", "");

        let mut position = 0;
        for (at, _) in text.match_indices('{') {
            let name = text[at + 1..].split(['}', ':']).next().unwrap();
            position += usize::from(name.is_empty());
            if !(name.is_empty() || is_word(name)) || !ends_in_command(&text[..at]) {
                continue;
            }

            let arguments = arguments(&tokens[index + 1..]);
            let given = match name {
                "" => arguments.get(position - 1),
                _ => arguments.iter().find(|argument| argument.starts_with(&[name, "="])),
            };
            let value = given.cloned().unwrap_or_else(|| vec![name]);
            let start = tokens[..index].iter().rposition(|token| token == "fn").unwrap_or(0);
            if !is_safe(&value, &Vec::from_iter(tokens[start..index].iter().map(String::as_str))) {
                found.push(format!("{} in {text}", value.concat()));
            }
        }
    }
    found
}

#[test]
fn every_value_in_a_suggested_command_is_quoted() {
    let mut found = Vec::new();
    for package in packages::all() {
        let folder = package.manifest_path.strip_prefix(repository()).unwrap();
        if folder.starts_with("tests") || folder.starts_with("xtask") || PUBLISHED.contains(&package.name.as_str()) {
            continue;
        }
        let is_product = |kind: &String| kind == "lib" || kind == "bin";
        for target in package
            .targets
            .iter()
            .filter(|target| target.kind.iter().any(is_product))
        {
            for module in read_crate(&target.src_path, TestCode::Skip) {
                let file = module.file.strip_prefix(repository()).unwrap().display();
                let values = unquoted_values(&module.tokens);
                found.extend(values.iter().map(|value| format!("{file}: {value}")));
            }
        }
    }
    assert!(
        found.is_empty(),
        "wrap in netd_util::shell::Word:\n{}",
        found.join("\n")
    );
}

#[test]
fn unquoted_text_is_found() {
    for (code, count) in [
        (r#"format!("{host} is full; try: netctl node drain {host}")"#, 1),
        (r#"format!("{}\ndf -h {}", f(a, b), dir.display())"#, 1),
        (r#"fn f(name: &str) { format!("docker stop {name}") }"#, 1),
        (r#"fn f(name: &Name) { format!("netctl service ps {name}") }"#, 0),
        (r#"format!("{}; try: rm {}, or ask {user}", why, Word(path))"#, 0),
        (r#"format!("rm {path}", path = Word(path))"#, 0),
        (r#"let host = Word(host); format!("ssh {host} true")"#, 0),
    ] {
        let modules = parse_crate("src/lib.rs".as_ref(), code, TestCode::Skip);
        assert_eq!(unquoted_values(&modules[0].tokens).len(), count, "{code}");
    }
}
