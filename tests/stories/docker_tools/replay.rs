//! Sends the requests of a list, and checks fields of the answers. `requests.txt` explains its format.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use lab::Lab;
use serde_json::Value;
use tests::docker_api;

#[derive(Default)]
struct Replay {
    variables: BTreeMap<String, String>,
    answer: Value,
}

pub(crate) fn run(lab: &Lab, list: &str) -> anyhow::Result<()> {
    let (mut replay, mut failures) = (Replay::default(), Vec::new());
    for node in lab.nodes() {
        replay
            .variables
            .insert(node.name().to_owned(), node.address().to_string());
    }
    for (number, line) in (1..).zip(list.lines()) {
        let results = match line.chars().next() {
            None | Some('#') => continue,
            Some(' ') => line.split_whitespace().map(|check| replay.check(check)).collect(),
            Some(_) => vec![replay.send(lab, line)],
        };
        let errors = results.into_iter().filter_map(Result::err);
        failures.extend(errors.map(|e| format!("line {number}: {e:#}")));
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

impl Replay {
    fn expand(&self, text: &str) -> String {
        self.variables.iter().fold(text.to_owned(), |text, (name, value)| {
            text.replace(&format!("<{name}>"), value)
        })
    }

    fn send(&mut self, lab: &Lab, line: &str) -> anyhow::Result<()> {
        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs() + 1;
        let line = self.expand(line).replace("<now>", &now.to_string());
        let words: Vec<&str> = line.splitn(5, ' ').collect();
        let [host, wanted, method, target, body @ ..] = &words[..] else {
            bail!("{line} is no request");
        };
        let body: Option<Value> = body.first().map(|text| serde_json::from_str(text)).transpose()?;
        let escape = |target: String, c: char| target.replace(c, &format!("%{:X}", u32::from(c)));
        let target = "{}[]\"".chars().fold((*target).to_owned(), escape);
        let status;
        (status, self.answer) = docker_api::request(lab.host(host)?, method, &target, body.as_ref())?;
        ensure!(status.to_string() == *wanted, "{status} {}", self.answer);
        Ok(())
    }

    fn check(&mut self, check: &str) -> anyhow::Result<()> {
        let check = self.expand(check);
        let (path, test) = check.split_at(check.find(['=', '~', '#', '>', ':']).unwrap_or(check.len()));
        let found = select(&self.answer, path);
        let first = found.first().with_context(|| format!("{path} is an empty list"))?;
        let all = |test: &dyn Fn(&str) -> bool| found.iter().all(|value| test(value));
        let is_present = |value: &str| !["", "null"].contains(&value);
        let is_address = |value: &str| value.parse::<IpAddr>().is_ok();
        let holds = match test.split_at_checked(1) {
            None => all(&is_present),
            Some(("=", wanted)) => all(&|value| value == wanted),
            Some(("~", wanted)) => found.iter().any(|value| value.contains(wanted)),
            Some(("#", count)) => found.len() == count.parse::<usize>()?,
            Some((":", "ip")) => all(&is_address),
            Some((":", "cidr")) => all(&|value| {
                value
                    .split_once('/')
                    .is_some_and(|(address, length)| is_address(address) && length.parse::<u8>().is_ok())
            }),
            Some((">", name)) => {
                self.variables.insert(name.to_owned(), first.clone());
                is_present(first)
            }
            Some(_) => bail!("{test} is no test"),
        };
        ensure!(holds, "{check}: found {found:?}");
        Ok(())
    }
}

fn select(answer: &Value, path: &str) -> Vec<String> {
    let mut found = vec![answer];
    for key in path.split('/').filter(|key| !key.is_empty()) {
        let children = found.into_iter().flat_map(|value| match value {
            Value::Array(items) if key == "*" => items.iter().collect(),
            _ => vec![&value[key]],
        });
        found = children.collect();
    }
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    found.into_iter().map(text).collect()
}
