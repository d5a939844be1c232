//! `PROGRAM --write-man DIR`: writes a manual page for the program and for each of its verbs.

use std::{fs, io, path::Path, process::exit};

use clap::{Command, CommandFactory};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

/// Writes the pages into `DIR/man<section>` and exits if the command line requests them. Otherwise returns.
pub fn answer<Cli: CommandFactory>(section: &str) {
    let mut words = std::env::args_os().skip(1);
    let Some(folder) = words.next().filter(|flag| flag == "--write-man").and(words.next()) else {
        return;
    };
    let folder = Path::new(&folder).join(format!("man{section}"));
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    if let Err(e) = fs::create_dir_all(&folder).and_then(|()| write_pages(&command, section, &folder)) {
        eprintln!("error: cannot write manual pages to {}: {e}", folder.display());
        exit(1);
    }
    exit(0);
}

fn write_pages(command: &Command, section: &str, folder: &Path) -> io::Result<()> {
    let man = Man::new(command.clone().after_help(None::<&str>))
        .section(section)
        // An empty date would vanish from the title line, and the next words would take its place.
        .date("\"\"")
        .source(concat!("netd ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    last_sections(command).to_writer(&mut page)?;
    fs::write(folder.join(man.get_filename()), page)?;
    let mut verbs = command.get_subcommands().filter(|verb| !verb.is_hide_set());
    verbs.try_for_each(|verb| write_pages(verb, section, folder))
}

/// clap_mangen would fill the lines of the examples into one paragraph.
fn last_sections(command: &Command) -> Roff {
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
