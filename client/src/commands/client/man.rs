//! `man`: writes the manual pages for the release archive. The command is hidden, because only packagers need it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use clap::Args;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::commands::exit_success;
use crate::exit::Failure;

#[derive(Debug, Clone, Args)]
pub struct ManArgs {
    /// Output directory; created if it does not exist
    pub directory: PathBuf,
}

pub fn run(args: &ManArgs, mut root_command: clap::Command) -> Result<ExitCode, Failure> {
    // Building gives each subcommand the global options and its full name, such as `orca-job-run`.
    root_command.build();
    let directory = &args.directory;
    fs::create_dir_all(directory).and_then(|()| write_pages(&root_command, directory)).map_err(|error| {
        Failure::invalid_input(format!("cannot write the manual pages to {}", directory.display()))
            .with_cause(error.to_string())
    })?;
    exit_success()
}

/// Writes the page of a command and the pages of its visible subcommands.
fn write_pages(command: &clap::Command, directory: &Path) -> io::Result<()> {
    let man = Man::new(command.clone().after_help(None::<&'static str>))
        // An empty date must be quoted, or the source takes its place in the title line.
        .date("\"\"")
        .source(concat!("Orca ", env!("CARGO_PKG_VERSION")))
        .manual("Orca Manual");

    let mut page = Vec::new();
    man.render(&mut page)?;
    help_sections(&command.get_after_help().map(ToString::to_string).unwrap_or_default()).to_writer(&mut page)?;
    fs::write(directory.join(man.get_filename()), page)?;

    let mut visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    visible.try_for_each(|subcommand| write_pages(subcommand, directory))
}

/// Converts the examples, environment variables and exit codes of the help to sections. clap_mangen would join all
/// their lines into one paragraph.
fn help_sections(help: &str) -> Roff {
    let mut roff = Roff::new();
    for block in help.split("\n\n") {
        let Some((heading, body)) = block.split_once(":\n") else { continue };
        roff.control("SH", [heading.to_uppercase().as_str()]);
        roff.control("nf", []);
        for line in body.lines() {
            roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
        roff.control("fi", []);
    }
    roff
}
