//! The README's first cluster: its commands print what it shows.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host, Lab, eventually};
use tests::docker_api::start_daemons;
use tests::{encryption::provide_wireguard, in_lab, ssh::allow_ssh, start_resolver};

const README: &str = include_str!("../../README.md");
const IMAGE: &str = "nginx:1.27";

/// A line such as `n1# netctl status`, and the output below it.
struct Example {
    host: &'static str,
    command: &'static str,
    output: String,
}

fn examples() -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut in_output = false;
    for line in README.lines() {
        let code = line.strip_prefix("    ");
        let prompt = code.and_then(|code| code.split_once("# "));
        if let Some((host @ ("n1" | "n2"), command)) = prompt {
            examples.push(Example {
                host,
                command,
                output: String::new(),
            });
            in_output = true;
        } else if let Some(code) = code.filter(|_| in_output) {
            examples.last_mut().unwrap().output += &format!("{code}\n");
        } else {
            in_output = false;
        }
    }
    examples
}

/// Runs the examples in shells that keep their variables.
struct Session {
    /// Lines that each shell runs first.
    setup: String,
    /// Texts of the README, and what stands for each in the lab.
    replacements: Vec<(&'static str, String)>,
}

impl Session {
    fn in_lab(&self, text: &str) -> String {
        let replace = |text: String, (shown, real): &(&str, String)| text.replace(shown, real);
        self.replacements.iter().fold(text.to_owned(), replace)
    }

    fn run(&self, host: &Host, command: &str) -> Result<String> {
        // netctl writes its progress to standard error. On a terminal it erases those lines.
        let redirect = if command.starts_with("netctl") { "" } else { "2>&1" };
        let script = format!("{}\n{{ {}; }} {redirect}", self.setup, self.in_lab(command));
        Ok(host.script(&script, &[])?.stdout.replace('\r', ""))
    }

    fn compare(&self, example: &Example, printed: &str) -> Result<()> {
        let shown = self.in_lab(&example.output);
        let command = example.command;
        // A first line of dots stands for any beginning.
        let matches = match shown.strip_prefix("...\n") {
            Some(end) => printed.ends_with(end),
            None => printed == shown,
        };
        ensure!(matches, "`{command}` printed\n{printed}\nand not\n{shown}");
        Ok(())
    }
}

fn story(lab: &Lab) -> Result<()> {
    start_resolver(lab)?;
    start_daemons(lab)?;
    allow_ssh(lab.host("n1")?, &lab.nodes()[1..])?;
    let (_, rest) = README.split_once("```yaml\n").context("the README has no stack file")?;
    let (stack, _) = rest.split_once("```").context("the stack file has no end")?;
    for node in lab.nodes() {
        provide_wireguard(node)?;
        node.import_image(IMAGE, &[], &[r#"CMD ["lab-tool", "serve", "--port", "80"]"#])?;
        std::fs::write(node.folder().join("shop.yml"), stack)?;
    }
    let n1 = lab.host("n1")?;
    let client = Engine::V28.programs()?;
    let mut session = Session {
        setup: format!("cd {}; PATH={}:$PATH", n1.folder().display(), client.display()),
        replacements: vec![
            ("netctl setup", "netctl setup --yes".to_owned()),
            ("http://n2", format!("http://{}", lab.host("n2")?.v4())),
            // The lab has no way to Docker Hub.
            ("stack deploy", "stack deploy --resolve-image never".to_owned()),
        ],
    };
    let examples = examples();
    ensure!(examples.len() >= 5, "the README has only {} examples", examples.len());
    let mut deployed = false;
    for example in &examples {
        let host = lab.host(example.host)?;
        if example.command.starts_with("export ") {
            session.setup += &format!("\n{}", example.command);
        } else if deployed {
            // The Docker socket follows the cluster with a short delay.
            eventually(example.command, Duration::from_secs(60), || {
                session.compare(example, &session.run(host, example.command)?)?;
                Ok(true)
            })?;
        } else {
            let printed = session.run(host, example.command)?;
            session.compare(example, &printed)?;
            deployed = example.command.contains("stack deploy");
        }
    }
    Ok(())
}

#[test]
fn the_readmes_commands_print_what_it_shows() {
    in_lab("readme", 3, story);
}
