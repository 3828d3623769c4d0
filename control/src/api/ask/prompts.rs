//! Composes the prompts of `orca ask` and `orca generate`, with as much detail as the model's context has room for.

use orca_config::generate::{self, Reference};
use orca_diagnose::ask::prompt::RULES;

use crate::llm::{Message, Prompt, estimate_tokens};

/// The room for an explanation, and the least room for a file.
const RESPONSE_TOKENS: usize = 800;
/// The evidence that earlier exchanges cannot displace.
const EVIDENCE_TOKENS_MIN: usize = 400;
/// The number of earlier exchanges sent to the model.
const EXCHANGES_MAX: usize = 8;
/// The first errors of a file. The next round reports the others.
const ERRORS_TOKENS_MIN: usize = 150;
const ERRORS_TOKENS_MAX: usize = 400;

/// The file from which a model starts.
#[derive(Debug, Clone, Copy)]
pub enum Basis<'a> {
    Draft(Option<&'a str>),
    /// The model's previous file, and the parser's errors.
    Rejected {
        file: &'a str,
        errors: &'a str,
    },
}

/// The evidence gets the room that the question and the latest exchanges leave.
pub fn compose_question(
    evidence: &str,
    exchanges: &[(String, String)],
    question: &str,
    context_tokens: usize,
) -> Prompt {
    let instructions = Message::system(format!("{RULES}\n\n{evidence}"));
    let mut messages = vec![instructions.with_tokens_min(estimate_tokens(RULES) + EVIDENCE_TOKENS_MIN)];

    let mut history_tokens = 0;
    for (earlier_question, reply) in exchanges.iter().rev().take(EXCHANGES_MAX) {
        let exchange = [Message::user(earlier_question), Message::assistant(reply)];
        let exchange = exchange.map(|message| message.with_tokens_max(context_tokens / 12));
        history_tokens += exchange.iter().map(Message::tokens).sum::<usize>();
        if history_tokens > context_tokens / 5 {
            break;
        }
        messages.splice(1..1, exchange);
    }

    let question = if question.trim().is_empty() { "What is wrong in the cluster now?" } else { question };
    messages.push(Message::user(question).with_tokens_max(context_tokens / 4));
    Prompt { messages, response_tokens: RESPONSE_TOKENS }
}

/// The most detailed prompt that fits, or else the smallest. A description or a file is never truncated, because the
/// result would lack services without notice.
pub fn compose_generation(description: &str, basis: Basis<'_>, context_tokens: usize) -> Prompt {
    for reference in [Reference::Complete, Reference::Short] {
        let prompt = compose_with_reference(description, basis, reference);
        if prompt.tokens() <= context_tokens {
            return prompt;
        }
    }

    match basis {
        Basis::Draft(file) => {
            let file = file.map(remove_comments);
            compose_with_reference(description, Basis::Draft(file.as_deref()), Reference::Short)
        }
        // The errors have hints, which replace the reference.
        Basis::Rejected { file, errors } => {
            let file = remove_comments(file);
            compose_with_reference(description, Basis::Rejected { file: &file, errors }, Reference::Omitted)
        }
    }
}

fn compose_with_reference(description: &str, basis: Basis<'_>, reference: Reference) -> Prompt {
    let mut messages = vec![Message::system(generate::rules(reference))];
    let file = match basis {
        Basis::Draft(file) => {
            messages.push(Message::user(generate::request(description, file)));
            file.unwrap_or_default()
        }
        Basis::Rejected { file, errors } => {
            let request = format!("Orca refuses this file. Correct it, and answer with the whole file:\n\n{errors}");
            messages.push(Message::user(description));
            messages.push(Message::assistant(format!("```toml\n{file}```")));
            messages.push(Message::user(request).with_tokens_min(ERRORS_TOKENS_MIN).with_tokens_max(ERRORS_TOKENS_MAX));
            file
        }
    };

    // The response repeats the file. The estimate for TOML is high enough to leave room for additions.
    Prompt { messages, response_tokens: estimate_tokens(file).max(RESPONSE_TOKENS) }
}

/// Removes blank lines, comment lines and aligned comments. Multi-line strings are kept as they are.
fn remove_comments(file: &str) -> String {
    let mut text = String::new();
    let mut is_in_string = false;
    for line in file.lines() {
        let code = line.split("  # ").next().unwrap_or(line).trim_end();
        if is_in_string {
            text.extend([line, "\n"]);
        } else if !code.is_empty() && !code.starts_with('#') {
            text.extend([code, "\n"]);
        }
        is_in_string ^= (line.matches("\"\"\"").count() + line.matches("'''").count()) % 2 == 1;
    }
    text
}

#[cfg(test)]
mod tests {
    use orca_diagnose::ask::QUESTION_LENGTH_MAX;
    use orca_model::id::Label;

    use super::*;

    const CONTEXT_TOKENS: usize = 4_000;

    /// The texts that are sent. They must leave room for the response.
    #[track_caller]
    fn fit_texts(prompt: Prompt) -> Vec<String> {
        let prompt = prompt.fit(CONTEXT_TOKENS).unwrap();
        let texts: Vec<String> = prompt.messages.into_iter().map(|message| message.content).collect();

        let tokens: usize = texts.iter().map(|text| estimate_tokens(text)).sum();
        assert!(tokens + prompt.response_tokens.max(RESPONSE_TOKENS) < CONTEXT_TOKENS, "{tokens} tokens");
        texts
    }

    fn draft_file(description: &str) -> String {
        generate::draft(description, &Label::new("shop").unwrap()).file.unwrap()
    }

    #[test]
    fn the_largest_question_fits_with_its_rules_evidence_and_latest_exchange() {
        for filler in ["7", " 7", "数", "word "] {
            let long_text = filler.repeat(20_000);
            let exchanges: Vec<_> =
                (0..20).map(|exchange| (format!("exchange {exchange} {long_text}"), long_text.clone())).collect();
            let question = filler.repeat(QUESTION_LENGTH_MAX / filler.len());

            let texts =
                fit_texts(compose_question(&format!("cause {long_text}"), &exchanges, &question, CONTEXT_TOKENS));
            assert!(texts[0].starts_with(&format!("{RULES}\n\ncause ")));
            assert!(texts.len() == 4 && texts[1].starts_with("exchange 19 "), "{}", texts.len());
        }
    }

    #[test]
    fn short_exchanges_are_sent_in_their_order() {
        let exchanges = [("a".to_owned(), "b".to_owned()), ("c".to_owned(), "d".to_owned())];
        assert_eq!(
            fit_texts(compose_question("none", &exchanges, "e", CONTEXT_TOKENS))[1..],
            ["a", "b", "c", "d", "e"]
        );
    }

    #[test]
    fn a_draft_and_its_repair_fit() {
        let errors = "error: unknown key `prot`\n".repeat(500);
        for description in ["redis", "wordpress", "n8n", "postgres, redis, two workers and a web app on example.com"] {
            let file = draft_file(description);
            let last_line = remove_comments(&file).lines().last().unwrap().to_owned();

            let texts = fit_texts(compose_generation(description, Basis::Draft(Some(&file)), CONTEXT_TOKENS));
            assert_eq!(texts[0], generate::rules(Reference::Short));
            assert!(texts[1].starts_with(description) && texts[1].contains(&last_line), "{}", texts[1]);

            let basis = Basis::Rejected { file: &file, errors: &errors };
            let texts = fit_texts(compose_generation(description, basis, CONTEXT_TOKENS));
            assert!(texts[2].contains(&last_line) && texts[3].contains("unknown key"), "{texts:?}");
        }
    }

    #[test]
    fn the_longest_description_fits() {
        let description = "7".repeat(QUESTION_LENGTH_MAX);
        assert_eq!(fit_texts(compose_generation(&description, Basis::Draft(None), CONTEXT_TOKENS))[1], description);
    }

    #[test]
    fn a_draft_that_is_too_large_needs_a_larger_context_which_also_gets_the_complete_reference() {
        let file = draft_file("redis").repeat(20);
        assert!(compose_generation("x", Basis::Draft(Some(&file)), CONTEXT_TOKENS).fit(CONTEXT_TOKENS).is_err());

        let prompt = compose_generation("x", Basis::Draft(Some(&file)), 64_000).fit(64_000).unwrap();
        assert_eq!(prompt.messages[0].content, generate::rules(Reference::Complete));
    }

    #[test]
    fn comments_are_removed_except_in_strings() {
        let file = "# title\n\na = \"b # c\"   # note\nd = \"\"\"\n#!/bin/sh\n\n\"\"\"\n# end\n";
        assert_eq!(remove_comments(file), "a = \"b # c\"\nd = \"\"\"\n#!/bin/sh\n\n\"\"\"\n");
    }
}
