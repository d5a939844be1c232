//! Renders what a program's `--help` shows as Markdown.

use clap::{Arg, ArgAction, Command};

use crate::table::{Table, code, escape};

/// Describes a program and all its visible subcommands. A global flag is listed only where it is declared.
pub fn describe_program(program: Command) -> String {
    let mut program = program.disable_help_subcommand(true);
    program.build();

    let mut paragraphs = Vec::new();
    describe_command(&program, &[], &mut paragraphs);
    paragraphs.join("\n\n")
}

/// Appends the section of `command`, and then those of its subcommands. `parents` begins with the program.
fn describe_command(command: &Command, parents: &[&Command], paragraphs: &mut Vec<String>) {
    let path = [parents, &[command]].concat();
    let title = Vec::from_iter(path.iter().map(|part| part.get_name())).join(" ");
    paragraphs.push(format!("#{} {title}", "#".repeat(path.len())));

    if let Some(about) = command.get_long_about().or(command.get_about()) {
        paragraphs.push(as_sentence(&about.to_string()));
    }

    let subcommands = Vec::from_iter(command.get_subcommands().filter(|sub| !sub.is_hide_set()));
    if !command.is_subcommand_required_set() {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage:").lines().map(str::trim);
        paragraphs.push(code_block(usage));
    }
    if !subcommands.is_empty() {
        paragraphs.push(link_subcommands(&title, &subcommands));
    }

    describe_arguments(command, parents, paragraphs);
    if let Some(text) = command.get_after_help() {
        paragraphs.extend(text.to_string().split("\n\n").map(describe_closing_paragraph));
    }

    for subcommand in subcommands {
        describe_command(subcommand, &path, paragraphs);
    }
}

fn link_subcommands(title: &str, subcommands: &[&Command]) -> String {
    let anchor = title.replace(' ', "-");
    let names = subcommands.iter().map(|subcommand| subcommand.get_name());
    let links = Vec::from_iter(names.map(|name| format!("[{name}](#{anchor}-{name})")));
    format!("Commands: {}.", links.join(", "))
}

/// Appends a table for each group of arguments, in the order of `--help`.
fn describe_arguments(command: &Command, parents: &[&Command], paragraphs: &mut Vec<String>) {
    let mut arguments = Vec::from_iter(command.get_arguments().filter(|arg| is_listed(arg, parents)));

    let mut headings = vec![None];
    for arg in &arguments {
        if !headings.contains(&arg.get_help_heading()) {
            headings.push(arg.get_help_heading());
        }
    }

    // Only positional arguments have an index.
    arguments.sort_by_key(|arg| (arg.get_index().unwrap_or(usize::MAX), arg.get_display_order()));
    for heading in headings {
        let group = Vec::from_iter(arguments.iter().filter(|arg| arg.get_help_heading() == heading));
        if group.is_empty() {
            continue;
        }

        let mut table = Table::new([heading.unwrap_or("Arguments and options"), "Meaning"]);
        for arg in group {
            table.add_row([&describe_syntax(arg), &describe_meaning(arg)]);
        }
        paragraphs.push(table.to_string().trim_end().to_owned());
    }
}

fn is_listed(arg: &Arg, parents: &[&Command]) -> bool {
    let mut arguments_of_parents = parents.iter().flat_map(|parent| parent.get_arguments());
    let is_inherited = arg.is_global_set() && arguments_of_parents.any(|other| other.get_id() == arg.get_id());
    let is_built_in = matches!(arg.get_action(), ArgAction::Help | ArgAction::Version);
    !arg.is_hide_set() && !is_inherited && !is_built_in
}

fn describe_syntax(arg: &Arg) -> String {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let short = short.map(|letter| format!("-{letter}"));
    code(short.into_iter().chain([arg.to_string()]))
}

/// Returns the argument's help, followed by its possible values, its default and its environment variable.
fn describe_meaning(arg: &Arg) -> String {
    let mut sentences = Vec::new();
    if let Some(help) = arg.get_long_help().or(arg.get_help()) {
        sentences.push(as_sentence(&help.to_string()));
    }

    if arg.get_action().takes_values() {
        let mut values = Vec::new();
        for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
            let help = value.get_help().map(|help| format!(" ({help})")).unwrap_or_default();
            values.push(format!("`{}`{}", value.get_name(), escape(&help)));
        }
        if !values.is_empty() && !arg.is_hide_possible_values_set() {
            sentences.push(format!("Values: {}.", values.join(", ")));
        }

        let defaults = arg.get_default_values();
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            let defaults = defaults.iter().map(|value| value.display());
            sentences.push(format!("Default: {}.", code(defaults)));
        }
    }

    if let Some(variable) = arg.get_env() {
        sentences.push(format!("Variable: `{}`.", variable.display()));
    }
    sentences.join(" ")
}

/// Renders a paragraph of `after_help`. One that begins with "Example" has a command on each further line.
fn describe_closing_paragraph(paragraph: &str) -> String {
    let Some((title @ ("Example:" | "Examples:"), examples)) = paragraph.split_once('\n') else {
        return escape(paragraph);
    };

    // A remark follows its command after several spaces. As a comment, it can be pasted along with the command.
    let lines = examples.lines().map(|line| {
        let line = line.trim();
        match line.split_once("  ") {
            Some((_, padded_remark)) => {
                let remark = padded_remark.trim_start();
                format!("{}# {remark}", &line[..line.len() - remark.len()])
            }
            None => line.to_owned(),
        }
    });
    format!("{title}\n\n{}", code_block(lines))
}

fn code_block(lines: impl Iterator<Item = impl Into<String>>) -> String {
    let lines: Vec<String> = lines.map(Into::into).collect();
    format!("```\n{}\n```", lines.join("\n"))
}

/// Restores the final full stop, which clap removes from a doc comment.
fn as_sentence(help: &str) -> String {
    let full_stop = if help.ends_with('.') { "" } else { "." };
    format!("{}{full_stop}", escape(help))
}
