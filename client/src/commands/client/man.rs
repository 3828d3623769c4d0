//! `man`: writes the manual pages for the release archive. The command is hidden, because only packagers need it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use clap::Args;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::commands::done;
use crate::exit::Failure;

#[derive(Debug, Clone, Args)]
pub struct ManArgs {
    /// Output directory; created if it does not exist
    pub directory: PathBuf,
}

pub fn run(args: &ManArgs, mut tree: clap::Command) -> Result<ExitCode, Failure> {
    // Building gives each subcommand the global options and its full name, such as `orca-job-run`.
    tree.build();
    let directory = &args.directory;
    fs::create_dir_all(directory).and_then(|()| write_pages(&tree, directory)).map_err(|error| {
        Failure::input(format!("cannot write the manual pages to {}", directory.display())).why(error.to_string())
    })?;
    done()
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
    sections(&command.get_after_help().map(ToString::to_string).unwrap_or_default()).to_writer(&mut page)?;
    fs::write(directory.join(man.get_filename()), page)?;
    command.get_subcommands().filter(|below| !below.is_hide_set()).try_for_each(|below| write_pages(below, directory))
}

/// Converts the examples, environment variables and exit codes of the help to sections. clap_mangen would join all
/// their lines into one paragraph.
fn sections(help: &str) -> Roff {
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
