//! The output of `ask`: the model's text if there is any, the causes with their fixes, and the numbered evidence.

use std::time::Duration;

use orca_model::diagnosis::ask::{Cause, Claim, Confidence, Evidence, Kind};
use orca_wire::message::client::AskResponse;

use crate::moment;
use crate::output::Screen;
use crate::output::text::{Text, TextStyle};

/// Older times are shown with their date.
const CLOCK_TIME_AGE_MAX: Duration = Duration::from_secs(12 * 60 * 60);

/// The causes and the evidence are included only in the first response of a conversation.
pub fn render_response(screen: &Screen, response: &AskResponse, is_first: bool) -> Vec<Text> {
    let AskResponse { answer, explanation, model_failed: _ } = response;
    let mut lines = Vec::new();
    if let Some(explanation) = explanation {
        lines.extend(paragraphs(&explanation.claims));
        if explanation.claims.iter().any(|claim| claim.is_unsupported) {
            lines.push(Text::of(TextStyle::Dim, "[?] cites no evidence: check it before you rely on it"));
        }
        lines.extend(is_first.then(Text::new));
    }
    if !is_first {
        return lines;
    }

    if answer.causes.is_empty() {
        lines.push(Text::plain(&answer.summary));
    }
    lines.extend(answer.causes.iter().enumerate().flat_map(|(index, cause)| cause_lines(index + 1, cause)));
    if !answer.evidence.is_empty() {
        lines.push(Text::new());
        lines.extend(answer.evidence.iter().map(|evidence| evidence_line(screen, evidence)));
    }
    lines
}

fn paragraphs(claims: &[Claim]) -> Vec<Text> {
    let mut lines = Vec::new();
    let mut line = Text::new();
    for claim in claims {
        if line.width() > 0 {
            line = line.and(TextStyle::Plain, " ");
        }
        line = line.and(TextStyle::Plain, &claim.text);
        line = match claim.is_unsupported {
            true => line.and(TextStyle::Yellow, " [?]"),
            false => line.and(TextStyle::Cyan, format!(" {}", citation(&claim.cites))),
        };
        if claim.ends_paragraph {
            lines.push(std::mem::take(&mut line));
        }
    }
    lines.extend((line.width() > 0).then_some(line));
    lines
}

/// The first cause is highlighted, because it is usually the only one needed.
fn cause_lines(number: usize, cause: &Cause) -> Vec<Text> {
    let confidence_style = match cause.confidence {
        Confidence::Certain => TextStyle::Red,
        Confidence::Likely => TextStyle::Yellow,
        Confidence::Possible => TextStyle::Dim,
    };
    let text_style = if number == 1 { TextStyle::Bold } else { TextStyle::Plain };

    let mut lines = vec![
        Text::plain(format!("{number}. "))
            .and(text_style, &cause.text)
            .and(TextStyle::Cyan, format!(" {}", citation(&cause.evidence))),
    ];
    let fix = cause.fix.as_deref().filter(|fix| !fix.is_empty()).unwrap_or("none known");
    lines.push(
        Text::of(confidence_style, format!("   {}", cause.confidence))
            .and(TextStyle::Cyan, "  fix  ")
            .and(TextStyle::Plain, fix),
    );
    lines
}

fn evidence_line(screen: &Screen, evidence: &Evidence) -> Text {
    let at = evidence.at.map(|at| match screen.now.since(at) < CLOCK_TIME_AGE_MAX {
        true => moment::clock(at, &screen.zone),
        false => moment::date(at, &screen.zone),
    });
    let at = at.map(|at| format!("{at}  ")).unwrap_or_default();
    let service_prefix = evidence.service.as_ref().map(|service| format!("{service}  ")).unwrap_or_default();
    let style = if evidence.kind == Kind::Log { TextStyle::Dim } else { TextStyle::Plain };

    Text::of(TextStyle::Cyan, format!("  {:>4} ", format!("[{}]", evidence.number)))
        .and(TextStyle::Dim, at)
        .and(TextStyle::Plain, service_prefix)
        .and(style, &evidence.text)
}

fn citation(numbers: &[u32]) -> String {
    let numbers: Vec<String> = numbers.iter().map(ToString::to_string).collect();
    if numbers.is_empty() { String::new() } else { format!("[{}]", numbers.join(", ")) }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::diagnosis::ask::AskResult;
    use orca_model::time::Timestamp;
    use orca_wire::message::client::ModelExplanation;

    use super::*;
    use crate::output::sample::{self, show};

    fn sample_answer() -> AskResult {
        let evidence = |number, kind, at, text: &str| Evidence {
            number,
            kind,
            at,
            service: Some("shop/db".parse().unwrap()),
            text: text.to_owned(),
        };
        AskResult {
            at: Timestamp(0),
            summary: "shop/db: the node's disk is full; shop/api needs it".to_owned(),
            services: vec!["shop/api".parse().unwrap()],
            causes: vec![Cause {
                text: "shop/db: the node's disk is full; shop/api needs it".to_owned(),
                confidence: Confidence::Certain,
                service: Some("shop/db".parse().unwrap()),
                fix: Some("free space there".to_owned()),
                evidence: vec![1, 2],
            }],
            evidence: vec![
                evidence(1, Kind::Log, None, "No space left on device"),
                evidence(2, Kind::Seen, None, "next try after 4 s"),
            ],
        }
    }

    #[test]
    fn causes_cite_their_evidence_and_unfounded_claims_are_marked() {
        let mut response = AskResponse { answer: sample_answer(), explanation: None, model_failed: None };
        let screen = sample::screen();
        expect![[r#"
            1. shop/db: the node's disk is full; shop/api needs it [1, 2]
               certain  fix  free space there

               [1] shop/db  No space left on device
               [2] shop/db  next try after 4 s
        "#]]
        .assert_eq(&show(&render_response(&screen, &response, true)));
        let claims =
            orca_diagnose::ask::cite::claims("The disk is full [1]. A gremlin did it.\n\nFree some space [2].", 2);
        response.explanation = Some(ModelExplanation { model: "small".to_owned(), claims });
        expect![[r#"
            The disk is full. [1] A gremlin did it. [?]
            Free some space. [2]
            [?] cites no evidence: check it before you rely on it
        "#]]
        .assert_eq(&show(&render_response(&screen, &response, false)));
    }
}
