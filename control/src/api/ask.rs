//! Natural-language questions. [`orca_diagnose::ask`] computes findings from the data that the caller may read. If a
//! language model is configured, it summarizes them. Also generates service files from descriptions.

mod prompts;

use std::sync::Arc;

use orca_config::generate::Draft;
use orca_config::toml::{SourceFile, render};
use orca_config::{generate, toml};
use orca_diagnose::ask::{self, Facts, QUESTION_LENGTH_MAX, cite, prompt};
use orca_model::diagnosis::ask::AskResult as Diagnosis;
use orca_model::id::Label;
use orca_model::state::State;
use orca_wire::message::client::{
    Ask, AskResponse, Conversation, Generate, Generated, ModelExplanation, Refused, Response,
};

use self::prompts::{Basis, compose_generation, compose_question};
use super::doctor;
use super::health::{self, LogWait};
use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, stale};
use crate::llm::{Model, ModelError};
use crate::refusal::invalid_request;

/// The number of attempts that a model has to write a valid file.
const ATTEMPTS_MAX: u32 = 3;

/// The reason why a model produced no service file.
#[derive(Debug, thiserror::Error)]
enum GenerationError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("its file was refused {ATTEMPTS_MAX} times, at last for this: {last_problem}")]
    InvalidFile { last_problem: String },
}

pub async fn ask(core: &Arc<Core>, caller: &Caller, ask: Ask) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
    let Ask { question, conversation: before, without_model } = ask;
    check_length(&question)?;

    // The request is served from this node's local, possibly outdated state, so only that problem is reported.
    if stale::is_active() {
        let response = AskResponse { answer: stale::diagnosis(core), explanation: None, model_error: None };
        return Ok(Response::AskResponse(Box::new(response)));
    }

    let (diagnosis, turns) = match before {
        Some(Conversation { answer: diagnosis, turns }) => (diagnosis, turns),
        None => (diagnose(core, caller, &question).await?, Vec::new()),
    };

    let state = core.raft.state();
    let mut response = AskResponse { answer: diagnosis, explanation: None, model_error: None };
    if let Some(ai) = state.settings.ai.as_ref().filter(|_| !without_model) {
        let summarizing = async {
            let model = Model::open(ai, &state, &core.vault).await?;
            summarize(&model, &response.answer, &question, &turns).await
        };
        match summarizing.await {
            Ok(explanation) => response.explanation = Some(explanation),
            Err(error) => response.model_error = Some(format!("{}: {error}", ai.model)),
        }
    }

    Ok(Response::AskResponse(Box::new(response)))
}

fn check_length(text: &str) -> Result<(), Refused> {
    if text.len() > QUESTION_LENGTH_MAX {
        return Err(invalid_request(
            format!("a question can have at most {QUESTION_LENGTH_MAX} bytes"),
            Some("ask in fewer words"),
        ));
    }
    Ok(())
}

/// Examines all data that the caller may read.
async fn diagnose(core: &Core, caller: &Caller, question: &str) -> Result<Diagnosis, Refused> {
    let disk = health::probe_disk(core).await;
    let overview = core.overview().await?;

    let is_visible = |project: Option<&_>| match project {
        Some(project) => caller.can_see(overview.state.owner(project)),
        None => caller.projects.is_none(),
    };
    let now = monotonic_now();
    let scope = health::visible_scope(caller);
    let evaluation = health::evaluate_scope(core, &overview, scope, disk, LogWait::Interactive).await;

    let mut facts = Facts::of(overview.view(now), &overview.waiting, evaluation, is_visible);
    if caller.projects.is_none() {
        facts.findings = doctor::local_findings(core);
    } else {
        facts.events.retain(|event| !overview.state.is_of_earlier_project(event));
    }

    Ok(ask::ask(&facts, question))
}

/// The model's summary of the findings, with citations for each claim.
async fn summarize(
    model: &Model,
    diagnosis: &Diagnosis,
    question: &str,
    turns: &[(String, String)],
) -> Result<ModelExplanation, ModelError> {
    let request = compose_question(&prompt::evidence(diagnosis), turns, question, model.context_tokens());
    let text = model.complete(request).await?;
    Ok(ModelExplanation { model: model.name().to_owned(), claims: cite::claims(&text, diagnosis.evidence.len()) })
}

pub async fn generate(core: &Core, caller: &Caller, generate: Generate) -> ApiResult {
    let Generate { description, project, without_model } = generate;
    core.authorize(caller, Verb::Plan, Object::Project(&project))?;
    check_length(&description)?;

    let draft = generate::draft(&description, &project);
    let state = core.raft.state();
    let Some(ai) = state.settings.ai.as_ref().filter(|_| !without_model) else {
        return draft_response(draft, None);
    };

    let reason = match generate_with_model(core, &state, &description, &project, &draft).await {
        Ok(generated) => return Ok(Response::Generated(generated)),
        Err(error) => error.to_string(),
    };
    draft_response(draft, Some(format!("{}: {reason}", ai.model)))
}

/// The response for a draft generated from templates.
fn draft_response(draft: Draft, model_error: Option<String>) -> ApiResult {
    let Draft { file, notes } = draft;
    let Some(file) = file else {
        let hint =
            "name what should run, for example \"postgres and a web app on example.com\"; `orca init` lists templates";
        let reason = model_error.map(|reason| format!("; {reason}")).unwrap_or_default();
        return Err(invalid_request(format!("nothing in this is known{reason}"), Some(hint)));
    };
    Ok(Response::Generated(Generated { file, notes, model: None, model_error }))
}

/// Requests a file from the model, and then corrections for as long as the parser rejects it.
async fn generate_with_model(
    core: &Core,
    state: &State,
    description: &str,
    project: &Label,
    draft: &Draft,
) -> Result<Generated, GenerationError> {
    let ai = state.settings.ai.as_ref().expect("the caller checked that a model is configured");
    let model = Model::open(ai, state, &core.vault).await?;

    let mut request = compose_generation(description, Basis::Draft(draft.file.as_deref()), model.context_tokens());
    let mut last_error = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let reply = model.complete(request).await?;
        let file = SourceFile { name: "service.toml".to_owned(), text: generate::extract_file(&reply) };
        match toml::project(&file, project) {
            Ok(parsed) if !parsed.services.is_empty() => {
                let notes = generate::steps(&parsed);
                return Ok(Generated {
                    file: file.text,
                    notes,
                    model: Some(model.name().to_owned()),
                    model_error: None,
                });
            }
            Ok(_) => last_error = "the file has no service".to_owned(),
            Err(problems) => last_error = problems.iter().map(|problem| render(problem, &file.text, false)).collect(),
        }

        let basis = Basis::Rejected { file: &file.text, errors: &last_error };
        request = compose_generation(description, basis, model.context_tokens());
    }

    let last_problem = last_error.lines().next().unwrap_or_default().to_owned();
    Err(GenerationError::InvalidFile { last_problem })
}
