//! Recognizes the questions that Orca cannot answer. It knows current problems and past changes; a response about either
//! would mislead a user who wants a measurement or instructions.

/// Prefixes of words with which a user reports a problem, or requests a verdict.
const HEALTH_PREFIXES: &[&str] = &[
    "alive", "bad", "broke", "cant", "caus", "crash", "dead", "didn", "doesn", "doing", "down", "error", "fail",
    "fehler", "fine", "fix", "going", "hang", "happen", "health", "isn", "issue", "kaputt", "kill", "los", "matter",
    "offline", "ok", "pourquoi", "problem", "slow", "stuck", "timeout", "trouble", "unhealth", "warum", "why", "wieso",
    "wont", "wrong",
];
const HEALTH_WORDS: &[&str] = &["about", "not", "nicht", "state", "status", "up", "well", "working"];
const QUANTITY_WORDS: &[&str] = &["big", "fast", "large", "long", "many", "much", "often", "old", "viel", "viele"];
const STATISTIC_WORDS: &[&str] = &["average", "combien", "cost", "costs", "median", "peak", "percentile", "usage"];
const HOW_TO_WORDS: &[&str] = &["can", "could", "do", "kann", "should", "to", "would"];
const FACT_WORDS: &[&str] = &[
    "how", "où", "quand", "quel", "quelle", "qui", "wann", "welche", "wer", "what", "when", "where", "which", "who",
    "wie", "wo",
];
const COMMAND_WORDS: &[&str] = &[
    "add",
    "create",
    "delete",
    "give",
    "list",
    "make",
    "print",
    "remove",
    "scale",
    "set",
    "show",
    "tell",
    "translate",
    "write",
];
const PAST_WORDS: &[&str] = &["ago", "gestern", "hier", "month", "night", "week", "woche", "yesterday"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Intent {
    /// A current problem, or whether there is one.
    #[default]
    Health,
    /// A problem that may have ended.
    PastHealth,
    Measurement,
    Instructions,
    /// Any other fact, or a command.
    Other,
}

impl Intent {
    /// `words` are in lower case.
    pub fn of(words: &[&str]) -> Intent {
        let is_about_health = words.iter().any(|word| is_health_word(word));
        let requests_reason = has_any(words, &["why", "warum", "wieso", "pourquoi"]);
        if !requests_reason && (has_how(words, QUANTITY_WORDS) || has_any(words, STATISTIC_WORDS) && !is_about_health) {
            return Intent::Measurement;
        }
        if has_how(words, HOW_TO_WORDS) && !is_about_health {
            return Intent::Instructions;
        }

        // "How is the api?" requests a verdict.
        if (starts_with(words, FACT_WORDS) || starts_with(words, COMMAND_WORDS))
            && !is_about_health
            && !has_how(words, &["is", "are", "s", "geht"])
        {
            return Intent::Other;
        }
        if has_any(words, PAST_WORDS) && !has_any(words, &["since", "seit", "depuis", "still"]) {
            Intent::PastHealth
        } else {
            Intent::Health
        }
    }

    /// The response to a question that is not about the present, with the commands that may help.
    pub fn refusal(self) -> Option<&'static str> {
        match self {
            Intent::Health => None,
            Intent::PastHealth => Some(
                "Orca cannot answer this question: it diagnoses only the present, in which it finds no problem; `orca \
                 events` lists past problems, and `orca logs --since` shows past output",
            ),
            Intent::Measurement => Some(
                "Orca cannot answer this question: it does not look up measurements; `orca top` shows current usage, and \
                 `orca tui` and `orca web` have charts",
            ),
            Intent::Instructions => {
                Some("Orca cannot answer this question: it gives no instructions; `orca --help` lists the commands")
            }
            Intent::Other => Some(
                "Orca cannot answer this question: it explains problems and lists changes, as for \"why is api down\" or \
                 \"what changed yesterday\"; `orca status` describes the services",
            ),
        }
    }
}

fn has_any(words: &[&str], vocabulary: &[&str]) -> bool {
    words.iter().any(|word| vocabulary.contains(word))
}

fn starts_with(words: &[&str], vocabulary: &[&str]) -> bool {
    words.first().is_some_and(|word| vocabulary.contains(word))
}

/// Whether "how" is followed by a word of the vocabulary.
fn has_how(words: &[&str], vocabulary: &[&str]) -> bool {
    words.windows(2).any(|pair| ["how", "wie"].contains(&pair[0]) && vocabulary.contains(&pair[1]))
}

fn is_health_word(word: &str) -> bool {
    let is_error_status = word.trim_end_matches('s').parse::<u16>().is_ok_and(|status| (400..600).contains(&status));
    is_error_status || HEALTH_WORDS.contains(&word) || HEALTH_PREFIXES.iter().any(|prefix| word.starts_with(prefix))
}
