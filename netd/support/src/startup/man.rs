//! `PROGRAM --write-man DIR`: writes a manual page for the program and for each of its subcommands.

use std::{fs, io, path::Path, process::exit};

use clap::{Command, CommandFactory};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

/// Writes the pages into `DIR/man<section>` and exits if the command line requests them. Otherwise returns.
pub fn write_if_requested<Cli: CommandFactory>(section: &str) {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_none_or(|flag| flag != "--write-man") {
        return;
    }
    let Some(dir) = args.next() else { return };

    let dir = Path::new(&dir).join(format!("man{section}"));
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    if let Err(e) = fs::create_dir_all(&dir).and_then(|()| write_pages(&command, section, &dir)) {
        eprintln!("error: cannot write manual pages to {}: {e}", dir.display());
        exit(1);
    }
    exit(0);
}

/// Writes the page of `command`, and recursively those of its visible subcommands.
fn write_pages(command: &Command, section: &str, dir: &Path) -> io::Result<()> {
    let man = Man::new(command.clone().after_help(None::<&str>))
        .section(section)
        // An empty date would vanish from the title line, and the next words would take its place.
        .date("\"\"")
        .source(concat!("netd ", env!("CARGO_PKG_VERSION")));

    let mut page = Vec::new();
    man.render(&mut page)?;
    render_closing_sections(command).to_writer(&mut page)?;
    fs::write(dir.join(man.get_filename()), page)?;

    let mut subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    subcommands.try_for_each(|subcommand| write_pages(subcommand, section, dir))
}

/// Renders the command's `after_help` as EXAMPLES or NOTES, followed by SEE ALSO.
///
/// clap_mangen would reflow the examples into one paragraph, so indented lines are set in no-fill mode here.
fn render_closing_sections(command: &Command) -> Roff {
    let mut roff = Roff::new();
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let mut lines = text.lines().peekable();
    if lines
        .next_if(|line| matches!(*line, "Example:" | "Examples:"))
        .is_some()
    {
        roff.control("SH", ["EXAMPLES"]);
    } else if !text.is_empty() {
        roff.control("SH", ["NOTES"]);
    }

    for line in lines {
        match line.strip_prefix("  ") {
            Some(example) => roff.control("nf", []).text([roman(example)]).control("fi", []),
            None if line.is_empty() => roff.control("PP", []),
            None => roff.text([roman(line)]),
        };
    }

    roff.control("SH", ["SEE ALSO"]);
    roff.text([roman("netctl(1), netd(8), netd-run(8), /usr/share/doc/netd")]);
    roff
}
