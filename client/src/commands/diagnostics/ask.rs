//! `ask` and `generate`: diagnose the cluster or generate a service.toml from plain-language input.

pub mod output;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_config::generate::{Draft, draft};
use orca_model::id::Label;
use orca_model::spec::ai::Ai;
use orca_wire::message::call;
use orca_wire::message::client::{Ask, AskResponse, Conversation, Generate, Generated};
use serde::Serialize;

use self::output as display;
use crate::commands::project::init;
use crate::commands::{exit_success, open_session};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Text, TextStyle};

/// Longer than any timeout that the server can have for the language model.
const RESPONSE_TIMEOUT: Duration = Ai::TIMEOUT_MAX.saturating_add(Duration::from_secs(20));

#[derive(Debug, Clone, Args)]
pub struct AskArgs {
    /// Question, which can mention services, nodes and domains
    pub question: Vec<String>,
    /// Use only the built-in diagnosis, even if cluster.toml configures a language model
    #[arg(long)]
    pub no_model: bool,
}

#[derive(Debug, Clone, Args)]
pub struct GenerateArgs {
    /// Description of the services to run
    #[arg(required = true)]
    pub description: Vec<String>,
    /// Write the result to this file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Overwrite the file if it exists
    #[arg(long, requires = "file")]
    pub force: bool,
    /// Project name [default: the directory name]
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Use only templates, even if cluster.toml configures a language model
    #[arg(long)]
    pub no_model: bool,
}

pub async fn ask(args: AskArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = open_session(global, global.timeout.or(Some(RESPONSE_TIMEOUT))).await?;
    let mut question = args.question.join(" ");
    let mut conversation: Option<Conversation> = None;

    loop {
        let ask = Ask { question: question.clone(), conversation: conversation.clone(), without_model: args.no_model };
        let response = session.call(call::Ask(Box::new(ask))).await?;
        if output.json {
            output.print_json("answer", &response);
            return exit_success();
        }

        let screen = output.screen(response.answer.at);
        output.print_lines(&display::render_response(&screen, &response, conversation.is_none()));
        if let Some(reason) = &response.model_error {
            output.warn(&format!("this is the built-in answer, because the model did not write one: {reason}"));
        }

        // Only a model can handle follow-up questions.
        let AskResponse { answer, explanation: Some(explanation), .. } = response else { return exit_success() };
        if !output.is_interactive || !output.stdout_is_terminal || output.quiet {
            return exit_success();
        }

        let claims: Vec<String> = explanation.claims.iter().map(|claim| claim.text.clone()).collect();
        let mut turns = conversation.map(|conversation| conversation.turns).unwrap_or_default();
        turns.push((question, claims.join(" ")));
        conversation = Some(Conversation { answer, turns });

        output.print_to_stderr("\nask more, or press Enter to end: ");
        question = match read_line().await {
            Some(line) if !line.trim().is_empty() => line.trim().to_owned(),
            Some(_) | None => return exit_success(),
        };
    }
}

async fn read_line() -> Option<String> {
    let read = orca_task::spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().read_line(&mut line).ok().filter(|read| *read > 0).map(|_| line)
    });
    read.await.ok()?
}

pub async fn generate(args: GenerateArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let description = args.description.join(" ");
    let path = args.file.as_deref();
    let project = match &args.project {
        Some(project) => project.clone(),
        None => init::project_of(path.unwrap_or(Path::new("service.toml")))?,
    };

    let generated = match (args.no_model, open_session(global, global.timeout.or(Some(RESPONSE_TIMEOUT))).await) {
        // Templates need no cluster.
        (true, _) => generate_from_templates(&description, &project)?,
        (false, Err(failure)) if failure.exit == Exit::Unreachable => generate_from_templates(&description, &project)?,
        (false, Err(failure)) => return Err(failure),
        (false, Ok(session)) => {
            let generate = Generate { description, project, without_model: false };
            session.call(call::Generate(generate)).await?
        }
    };

    #[derive(Serialize)]
    struct GenerateOutput<'a> {
        #[serde(flatten)]
        generated: &'a Generated,
        #[serde(rename = "written")]
        written_file: Option<&'a Path>,
    }
    if let Some(path) = path {
        init::write(path, &generated.file, args.force)?;
    }

    if output.json {
        output.print_json("generated", &GenerateOutput { generated: &generated, written_file: path });
        return exit_success();
    }

    match path {
        Some(path) => output.print(&format!("Wrote {}.\n", path.display())),
        None => output.print(&generated.file),
    }
    if let Some(reason) = &generated.model_error {
        output.warn(&format!("this file is made of templates, because the model did not write one: {reason}"));
    }
    for note in &generated.notes {
        output.print_notice(&Text::styled(TextStyle::Dim, "  note  ").append(TextStyle::Plain, note));
    }
    exit_success()
}

fn generate_from_templates(description: &str, project: &Label) -> Result<Generated, Failure> {
    let Draft { file, notes } = draft(description, project);
    let Some(file) = file else {
        return Err(Failure::invalid_input("nothing in this is known").with_fix(
            "name what should run, for example \"postgres and a web app on example.com\"; `orca init` lists templates",
        ));
    };
    Ok(Generated { file, notes, model: None, model_error: None })
}
