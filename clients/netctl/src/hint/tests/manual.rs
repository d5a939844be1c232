//! Tests that netctl accepts every command that the manual prints.

use clap::error::ErrorKind;
use model::Code;

use super::*;

/// Their verbs only talk to netd, so they can run until they miss its socket.
const HARMLESS: [&str; 4] = ["service", "network", "node", "task"];

/// The code of a page: each line of a block with `true`, and each quotation in the prose with `false`.
fn code(page: &str) -> Vec<(String, bool)> {
    let (mut out, mut fenced) = (Vec::new(), false);
    for line in page.replace("\\\n", " ").lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if fenced || (line.starts_with("    ") && !line.contains('`')) {
            out.push((line.to_owned(), true));
        } else {
            let quotations = line.split('`').skip(1).step_by(2);
            out.extend(quotations.map(|text| (text.replace("\\|", "|"), false)));
        }
    }
    out
}

/// The words of a line as a shell splits them, without its comment. Quotes may span the rest of the line.
fn shell_words(line: &str) -> Vec<String> {
    let (mut out, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in line.chars() {
        match (quote, c) {
            (None, '#') if word.is_none() => break,
            (None, '\'' | '"') => (quote, word) = (Some(c), word.or(Some(String::new()))),
            (None, ' ') => out.extend(word.take()),
            (Some(open), _) if open == c => quote = None,
            _ => word.get_or_insert_default().push(c),
        }
    }
    out.extend(word);
    out
}

/// The arguments of each netctl in a line.
fn invocations(line: &str) -> Vec<Vec<String>> {
    let words = shell_words(line);
    let commands = words.split(|word| word.starts_with(['|', '&', '>', '<']));
    let arguments = |command: &[String]| {
        let is_prefix = |word: &&String| word.ends_with(['#', '$']) || *word == "sudo";
        let mut words = command.iter().skip_while(is_prefix);
        (words.next()? == "netctl").then(|| words.cloned().collect())
    };
    commands.filter_map(arguments).collect()
}

/// Says why netctl would exit with 2. Prose may name a verb or a flag without its arguments.
async fn refusal(words: &[String], is_whole: bool) -> Option<String> {
    let is_pattern = |word: &String| word.contains("...") || word.contains('[') || word.starts_with('$');
    // `main` takes --write-man before it parses the rest. An arrow belongs to a diagram.
    if words
        .iter()
        .any(|word| is_pattern(word) || word == "--write-man" || word == "->")
    {
        return None;
    }
    let mut cli = match parse(words) {
        Ok(cli) => cli,
        Err(e) => {
            let is_partial = matches!(
                e.kind(),
                ErrorKind::MissingRequiredArgument
                    | ErrorKind::MissingSubcommand
                    | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            ) || e.to_string().contains("a value is required");
            let is_bad_value = matches!(e.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue);
            let has_placeholder = words.iter().any(|word| word.split([':', '=', '/']).any(is_placeholder));
            let is_fine = e.exit_code() == 0 || (is_partial && !is_whole) || (is_bad_value && has_placeholder);
            return (!is_fine).then(|| e.to_string());
        }
    };
    let is_harmless = words.first().is_some_and(|noun| HARMLESS.contains(&noun.as_str()));
    // `--build` and `--push` would call the Docker engine of the machine that runs this test.
    let reads_or_waits =
        |word: &String| ["--build", "--env-file", "-f", "--follow", "--push", "--watch"].contains(&word.as_str());
    if !is_whole || !is_harmless || words.iter().any(|word| is_placeholder(word) || reads_or_waits(word)) {
        return None;
    }
    cli.common.socket = "/dev/null/netd.sock".parse().unwrap();
    let error = crate::commands::run(cli).await.err()?;
    (error.code == Code::Invalid).then_some(error.message)
}

#[tokio::test]
async fn every_command_of_the_manual_is_one() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let pages = ["", "docs", "docs/guides", "docs/reference", "docs/design"]
        .map(|folder| std::fs::read_dir(root.join(folder)).unwrap());
    let pages = pages.into_iter().flatten().map(|entry| entry.unwrap().path());
    let (mut seen, mut bad) = (0, Vec::new());
    for page in pages.filter(|path| path.extension().is_some_and(|end| end == "md")) {
        for (line, is_whole) in code(&std::fs::read_to_string(&page).unwrap()) {
            for words in invocations(&line) {
                seen += 1;
                if let Some(why) = refusal(&words, is_whole).await {
                    bad.push(format!("{}: {}\n{why}", page.display(), line.trim()));
                }
            }
        }
    }
    assert!(seen > 200, "only {seen} commands were found");
    assert!(bad.is_empty(), "{} of {seen}:\n{}", bad.len(), bad.join("\n"));
}
