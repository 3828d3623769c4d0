//! Checks that every rule of the diagnosis has a case in `cargo xtask long advice`, or a reason why it has none. The
//! rules are the codes of diagnoses, the kinds of log errors, and the patterns of log lines.

use orca_model::collections::SortedSet;

use super::cases::Case;

const CODES: &str = include_str!("../../../crates/model/src/diagnosis.rs");
const LINE_ERRORS: &str = include_str!("../../../crates/diagnose/src/line.rs");

/// Each reason with its rules: a variant of `Code` or `LineError`, or the start of the cause of a pattern.
const WITHOUT_CASE: &[(&str, &[&str])] = &[
    ("the advice is to wait, or that nothing needs to change", &["Starting", "Removing", "EndedWithEngine"]),
    (
        "the advice is to read the log, or is that of another rule",
        &[
            "Exited",
            "Errors",
            "Slow",
            "ErrorsLogged",
            "Late",
            "ProbeFailing",
            "ProbeExit",
            "Dependency",
            "RolledBack",
            "ScheduleFailed",
            "ReleaseFailed",
            "Refused",
            "Rule",
            "ConnectionClosed",
        ],
    ),
    (
        "it needs a second node, or a change to the machine that runs the tests",
        &[
            "NoNode",
            "NodeUnreachable",
            "NodeDrained",
            "VolumeElsewhere",
            "NoEngine",
            "EngineUnreachable",
            "DiskHangs",
            "DesiredStateNotApplied",
            "RemovedOutside",
            "LocalOnlyDns",
            "PortClosed",
            "LinkBlocked",
            "DnsFailing",
            "ModuleMemory",
            "Unprotected",
            "NoStandbyNode",
            "StandbyUnsuitable",
            "StandbyBypassed",
            "PromotionBlocked",
            "a disk it writes to is full",
            "it reached the node's limit on file watchers",
            "the node's vm.max_map_count",
            "it requires CPU instructions",
            "it was denied permission to listen",
        ],
    ),
    (
        "it needs a registry, a CA, a name server or another external service",
        &[
            "ImageMissing",
            "ImageGone",
            "ImageDenied",
            "RegistryUnreachable",
            "PullFailed",
            "CertificateExpired",
            "CertificateMissing",
            "CertificateNotRenewed",
            "NoSuchHost",
            "Throttled",
            "PeerCertificate",
            "an API key or token",
        ],
    ),
    (
        "the advice is to build another image or module",
        &[
            "WrongArchitecture",
            "ExecFailed",
            "MissingLibrary",
            "ModuleInvalid",
            "OldLibrary",
            "a binary or native module",
            "its database driver",
            "it requires another version of its runtime",
            "it mixes ES modules",
            "a driver, extension or dependency",
        ],
    ),
    (
        "no test image has the software, or the second version of it, that writes the message",
        &[
            "OtherVersion",
            "the data in its volume was written",
            "it rejects the Host header",
            "its data directory is not empty",
            "its data files are corrupt",
            "another process holds a lock",
            "the migration history",
            "it reached PHP's",
            "its application key",
            "a required setting",
        ],
    ),
    (
        "the advice changes the database server, which the cases share",
        &[
            "TooManyClients",
            "its database user",
            "a server requires TLS",
            "the database does not accept",
            "its Redis server",
            "it writes to a database server",
        ],
    ),
    (
        "the advice changes a setting of the application, and none of Orca",
        &[
            "its configuration is invalid",
            "a worker exceeded",
            "it rejects the origin",
            "it rejects request bodies",
            "its document root",
            "its web server's buffer",
            "all connections of its own",
            "all of its workers",
            "it cannot start another process",
            "its database transactions",
            "it keeps using a connection",
        ],
    ),
    (
        "a deploy refuses the fault, so only a race or lost data causes it",
        &["SecretMissing", "TooLong", "VolumeBusy", "RouteHeld", "ModuleMissing"],
    ),
    ("the scenarios of the simulator follow this advice", &["VolumeMissing"]),
    (
        "it needs sustained load, or traffic from another project",
        &["PortLimited", "CpuThrottled", "RequestsRejected", "CallDenied", "AutoscaleLimited"],
    ),
];

pub fn check(cases: &[Case]) {
    let uncovered = rules_without_case(cases);
    let excused: Vec<&str> = WITHOUT_CASE.iter().flat_map(|(_, rules)| rules.iter().copied()).collect();

    let missing = uncovered.iter().filter(|rule| !excused.iter().any(|name| is_named(rule, name)));
    let missing: Vec<&&str> = missing.collect();
    assert!(missing.is_empty(), "add a case to advice/cases.rs, or a reason to WITHOUT_CASE: {missing:?}");

    let obsolete = excused.iter().filter(|name| !uncovered.iter().any(|rule| is_named(rule, name)));
    let obsolete: Vec<&&str> = obsolete.collect();
    assert!(obsolete.is_empty(), "these rules have a case, or do not exist: {obsolete:?}");
}

fn rules_without_case(cases: &[Case]) -> SortedSet<&'static str> {
    let mut rules: SortedSet<&str> = orca_diagnose::rule_causes().collect();
    rules.extend(variants(CODES, "pub enum Code {"));
    rules.extend(variants(LINE_ERRORS, "pub enum LineError {"));

    for case in cases {
        assert!(!case.advice.is_empty() && !case.remedies.is_empty(), "{} follows no advice", case.name);
        let code = case.code.map(|code| format!("{code:?}"));
        rules.retain(|rule| {
            let has_cause = !case.cause.is_empty() && rule.contains(case.cause);
            !has_cause && code.as_deref() != Some(*rule) && case.line_error != Some(*rule)
        });
    }
    rules
}

/// The names of the variants of an enum in Rust source.
fn variants(source: &'static str, declaration: &str) -> impl Iterator<Item = &'static str> + use<> {
    let (_, rest) = source.split_once(declaration).unwrap();
    let lines = rest.lines().take_while(|line| *line != "}").map(str::trim);
    lines.filter(|line| line.starts_with(char::is_uppercase)).filter_map(|line| line.split([',', '(', ' ']).next())
}

fn is_named(rule: &str, name: &str) -> bool {
    rule == name || name.contains(' ') && rule.starts_with(name)
}
