//! The output of `ask`: the language model's text if there is any, the causes with their fixes, and the numbered
//! evidence.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::diagnosis::ask::{AskResult, Cause, Claim, Confidence, Evidence, Kind};
use orca_wire::message::client::AskResponse;

use crate::output::Screen;
use crate::output::text::{Text, TextStyle};
use crate::time;

/// Older times are shown with their date.
const CLOCK_TIME_AGE_MAX: Duration = Duration::from_secs(12 * 60 * 60);

/// The causes and the evidence are included only in the first response of a conversation.
pub fn render_response(screen: &Screen, response: &AskResponse, is_first: bool) -> Vec<Text> {
    let AskResponse { answer, explanation, model_error: _ } = response;
    let mut lines = Vec::new();
    if let Some(explanation) = explanation {
        lines.extend(paragraphs(&explanation.claims));
        if explanation.claims.iter().any(|claim| claim.is_unsupported) {
            lines.push(Text::styled(TextStyle::Dim, "[?] cites no evidence: check it before you rely on it"));
        }
        lines.extend(is_first.then(Text::new));
    }
    if !is_first {
        return lines;
    }

    // The model's text cites the original numbers.
    let answer = if explanation.is_some() { answer.clone() } else { without_repeated_evidence(answer.clone()) };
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

/// Removes the evidence that only repeats the sentence of its cause, and numbers the rest again.
fn without_repeated_evidence(mut answer: AskResult) -> AskResult {
    let AskResult { causes, evidence, .. } = &mut answer;
    evidence.retain(|item| {
        let is_repeated = |cause: &Cause| cause.evidence.contains(&item.number) && cause.text.contains(&item.text);
        item.at.is_some() || item.kind == Kind::Log || !causes.iter().any(is_repeated)
    });

    let new_numbers: SortedMap<u32, u32> = evidence.iter().map(|item| item.number).zip(1..).collect();
    for item in evidence {
        item.number = new_numbers[&item.number];
    }
    for cause in causes {
        cause.evidence = cause.evidence.iter().filter_map(|number| new_numbers.get(number).copied()).collect();
    }
    answer
}

fn paragraphs(claims: &[Claim]) -> Vec<Text> {
    let mut lines = Vec::new();
    let mut line = Text::new();
    for claim in claims {
        if line.width() > 0 {
            line = line.append(TextStyle::Plain, " ");
        }
        line = line.append(TextStyle::Plain, &claim.text);
        line = match claim.is_unsupported {
            true => line.append(TextStyle::Yellow, " [?]"),
            false => line.append(TextStyle::Cyan, format!(" {}", citation(&claim.cites))),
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
    let confidence = match cause.confidence {
        Confidence::Certain => Text::new(),
        Confidence::Likely => Text::styled(TextStyle::Yellow, "Likely cause: "),
        Confidence::Possible => Text::styled(TextStyle::Dim, "Possible cause: "),
    };
    let text_style = if number == 1 { TextStyle::Bold } else { TextStyle::Plain };

    let mut line = Text::plain(format!("{number}. ")).concat(confidence).append(text_style, &cause.text);
    if !cause.evidence.is_empty() {
        line = line.append(TextStyle::Cyan, format!(" {}", citation(&cause.evidence)));
    }

    let fix = cause.fix.as_deref().filter(|fix| !fix.is_empty()).unwrap_or("none known");
    vec![line, Text::styled(TextStyle::Cyan, "   fix  ").append(TextStyle::Plain, fix)]
}

fn evidence_line(screen: &Screen, evidence: &Evidence) -> Text {
    let at = evidence.at.map(|at| match screen.now.since(at) < CLOCK_TIME_AGE_MAX {
        true => time::format_time_of_day(at, &screen.zone),
        false => time::format_date_time(at, &screen.zone),
    });
    let at = at.map(|at| format!("{at}  ")).unwrap_or_default();
    let service_prefix = evidence.service.as_ref().map(|service| format!("{service}  ")).unwrap_or_default();
    let style = if evidence.kind == Kind::Log { TextStyle::Dim } else { TextStyle::Plain };

    Text::styled(TextStyle::Cyan, format!("  {:>4} ", format!("[{}]", evidence.number)))
        .append(TextStyle::Dim, at)
        .append(TextStyle::Plain, service_prefix)
        .append(style, &evidence.text)
}

fn citation(numbers: &[u32]) -> String {
    let numbers: Vec<String> = numbers.iter().map(ToString::to_string).collect();
    if numbers.is_empty() { String::new() } else { format!("[{}]", numbers.join(", ")) }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::time::Timestamp;
    use orca_wire::message::client::ModelExplanation;

    use super::*;
    use crate::output::sample::{self, to_plain_text};

    fn evidence(number: u32, kind: Kind, at: Option<Timestamp>, text: &str) -> Evidence {
        Evidence { number, kind, at, service: Some("shop/db".parse().unwrap()), text: text.to_owned() }
    }

    fn sample_result() -> AskResult {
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
                evidence(2, Kind::Observation, None, "next try after 4 s"),
            ],
        }
    }

    #[test]
    fn causes_cite_their_evidence_and_unsupported_claims_are_marked() {
        let mut response = AskResponse { answer: sample_result(), explanation: None, model_error: None };
        let screen = sample::screen();
        expect![[r#"
            1. shop/db: the node's disk is full; shop/api needs it [1, 2]
               fix  free space there

               [1] shop/db  No space left on device
               [2] shop/db  next try after 4 s
        "#]]
        .assert_eq(&to_plain_text(&render_response(&screen, &response, true)));
        let claims =
            orca_diagnose::ask::cite::claims("The disk is full [1]. A gremlin did it.\n\nFree some space [2].", 2);
        response.explanation = Some(ModelExplanation { model: "small".to_owned(), claims });
        expect![[r#"
            The disk is full. [1] A gremlin did it. [?]
            Free some space. [2]
            [?] cites no evidence: check it before you rely on it
        "#]]
        .assert_eq(&to_plain_text(&render_response(&screen, &response, false)));
    }

    #[test]
    fn evidence_that_repeats_an_inferred_cause_is_omitted() {
        let mut answer = sample_result();
        answer.causes[0].confidence = Confidence::Likely;
        answer.evidence[0] = evidence(1, Kind::Node, None, "the node's disk is full");

        let response = AskResponse { answer, explanation: None, model_error: None };
        expect![[r#"
            1. Likely cause: shop/db: the node's disk is full; shop/api needs it [1]
               fix  free space there

               [1] shop/db  next try after 4 s
        "#]]
        .assert_eq(&to_plain_text(&render_response(&sample::screen(), &response, true)));
    }
}
