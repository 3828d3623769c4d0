//! Snapshots of each view on an 80-column terminal, and tests of the key bindings.
//!
//! Most tests start with the sample cluster [`shop`], type keys with [`press`], and compare the screen with [`check`].
//! The model does no I/O: a key returns the [`Intent`]s that the application would execute, and a test supplies the
//! cluster's responses as [`ModelUpdate`]s. The snapshot in `help_lists_only_permitted_actions` explains the keys.
//!
//! The sample has the nodes `n1` to `n3`, of which `n2` is unreachable, and four services: `blog/front` has no
//! replicas, `shop/api` is healthy, `shop/web` is being updated, and `shop/worker` keeps crashing.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod operations;
mod world;

use expect_test::{Expect, expect};
use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCheck, HealthFinding, HealthSeverity};
use orca_model::event::EventKind;
use orca_model::id::{Generation, ReplicaId, ServiceName};
use orca_model::postgres::standby::Mode;
use orca_model::postgres::status::{DatabaseRole, StandbyStatus};
use orca_model::state::Role;
use orca_model::status::NodeCondition;
use orca_presentation::Change;
use orca_tui::{
    CertificateRow, CurrentUser, DisplayOptions, Intent, Load, LogRow, LogSelector, Model, ModelUpdate, Page,
    SecretRow, Stream,
};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::style::Color;
use ratatui::text::Line;
use world::{NOW, date, event, seconds_ago, shop};

fn name(text: &str) -> ServiceName {
    text.parse().unwrap()
}

/// The list of services of [`shop`] on a terminal of 80 by 24, with `blog/front` selected.
fn model(role: Role) -> Model {
    let mut model = Model::new(DisplayOptions { colour: false, format_date: date }, NOW);
    model.resize(80, 24);
    model.apply_update(ModelUpdate::CurrentUser(CurrentUser { name: "alice".to_owned(), role }));
    model.apply_update(ModelUpdate::Status(shop()));
    model
}

/// Types each character of `keys`. `<enter>`, `<esc>`, `<tab>`, `<down>`, `<pgdn>` and `<^d>` stand for special keys.
fn press(model: &mut Model, keys: &str) -> Vec<Intent> {
    let mut intents = Vec::new();
    let mut rest = keys;
    while let Some(c) = rest.chars().next() {
        let special = rest.strip_prefix('<').and_then(|rest| rest.split_once('>'));
        let key = match special {
            Some((word, after)) => {
                rest = after;
                match word {
                    "enter" => KeyEvent::from(KeyCode::Enter),
                    "esc" => KeyEvent::from(KeyCode::Esc),
                    "tab" => KeyEvent::from(KeyCode::Tab),
                    "down" => KeyEvent::from(KeyCode::Down),
                    "pgdn" => KeyEvent::from(KeyCode::PageDown),
                    other => {
                        let letter = other.strip_prefix('^').and_then(|letter| letter.chars().next());
                        KeyEvent::new(KeyCode::Char(letter.expect(other)), KeyModifiers::CONTROL)
                    }
                }
            }
            None => {
                rest = &rest[c.len_utf8()..];
                KeyEvent::from(KeyCode::Char(c))
            }
        };

        intents.extend(model.press(key));
    }

    intents
}

/// Resizes the terminal and returns its contents. Each row starts with `|`.
fn render(model: &mut Model, width: u16, height: u16) -> String {
    model.resize(width, height);
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| orca_tui::draw(model, frame)).unwrap();

    let buffer = terminal.backend().buffer();
    let mut text = String::new();
    for y in 0..height {
        // Without the `|`, `expect!` would strip the left margin of the screen as indentation.
        let mut row = String::from("|");
        let mut covered_cells = 0;
        for x in 0..width {
            let symbol = buffer[(x, y)].symbol();
            // A wide character covers the cell behind it.
            if covered_cells > 0 {
                covered_cells -= 1;
                continue;
            }
            covered_cells = unicode_width::UnicodeWidthStr::width(symbol).saturating_sub(1);
            row.push_str(symbol);
        }
        text.push_str(row.trim_end());
        text.push('\n');
    }

    text
}

/// Compares the screen of a terminal with 80 columns and `height` rows.
fn check(model: &mut Model, height: u16, expect: &Expect) {
    expect.assert_eq(&render(model, 80, height));
}

fn finding(severity: HealthSeverity, cause: &str) -> HealthFinding {
    HealthFinding {
        key: cause.to_owned(),
        code: "test".to_owned(),
        severity,
        services: Vec::new(),
        nodes: Vec::new(),
        cause: cause.to_owned(),
        evidence: Vec::new(),
        fix: None,
        caused_by: None,
        explained: None,
    }
}

/// The rows between the header and the title of the services view.
fn banner_rows(model: &mut Model, height: u16) -> String {
    let frame = render(model, 80, height);
    frame.lines().skip(1).take_while(|row| !row.starts_with("| Services")).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_main_screen_shows_the_current_findings() {
    // The escape sequence must not reach the screen. A check with an unknown outcome is listed after the findings.
    let findings =
        vec![finding(HealthSeverity::Critical, "requests \x1b[2Jfail"), finding(HealthSeverity::Warning, "disk full")];
    let checks = vec![HealthCheck { name: "dns".to_owned(), outcome: CheckOutcome::Unknown, detail: String::new() }];
    let mut model = model(Role::Viewer);

    model.apply_update(ModelUpdate::Health(Some(Health { findings, checks })));
    assert_eq!(banner_rows(&mut model, 24), "| critical  requests fail\n| warning   disk full\n| unknown   dns");

    // A short terminal has room only for the most severe finding.
    assert_eq!(banner_rows(&mut model, 8), "| critical  requests fail\n| 2 more; type :findings");

    // A healthy cluster has no banner.
    model.apply_update(ModelUpdate::Health(Some(Health::default())));
    assert_eq!(banner_rows(&mut model, 24), "");
}

#[test]
fn services_are_listed_with_their_state_and_error() {
    let mut model = model(Role::Deployer);
    check(
        &mut model,
        12,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Services  4
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ○ blog/front    scaled to 0      0/0                ghcr.io/org/blog@01234567…
            | ● shop/api      running          3/3    12.4   10m  myorg/api:1.4.3 v5
            | ◐ shop/web      updating         1/2           11m  ./web.wasm v2
            | ✖ shop/worker   crash-looping    0/1           12s  it exits with code 1 afte…
            |
            |
            |
            |
            | enter open  l logs  d why  s shell  r restart  / filter  : go to  ? help
        "#]],
    );

    // A terminal with 160 columns has room for all columns of the table.
    expect![[r#"
        | main  3 nodes, 4 services  1 unhealthy                                                                                                         alice, deployer
        | Services  4
        | SERVICE         STATE          READY   REQ/S      P99    5XX    CPU   MEMORY   AGE  SOURCE OR ERROR
        | ○ blog/front    scaled to 0      0/0                                                ghcr.io/org/blog@0123456789ab v1
        | ● shop/api      running          3/3    12.4    41 ms      2   0.36    144Mi   10m  myorg/api:1.4.3 v5
        | ◐ shop/web      updating         1/2                           0.36    144Mi   11m  ./web.wasm v2
        | ✖ shop/worker   crash-looping    0/1                                           12s  it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
        |
        | enter open  l logs  d why  s shell  r restart  / filter  : go to  c charts  y toml  ^d remove  ? help
    "#]].assert_eq(&render(&mut model, 160, 9));

    // `S` sorts by state, with the most urgent first.
    press(&mut model, "S");
    check(
        &mut model,
        9,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Services  4
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ✖ shop/worker   crash-looping    0/1           12s  it exits with code 1 afte…
            | ◐ shop/web      updating         1/2           11m  ./web.wasm v2
            | ○ blog/front    scaled to 0      0/0                ghcr.io/org/blog@01234567…
            | ● shop/api      running          3/3    12.4   10m  myorg/api:1.4.3 v5
            |
            | enter open  l logs  d why  s shell  r restart  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn the_details_of_the_selected_row_are_shown_in_full() {
    let mut model = model(Role::Viewer);
    // Select the last row, `shop/worker`, whose error is truncated in the table.
    press(&mut model, "G");
    check(
        &mut model,
        16,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Services  4
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ○ blog/front    scaled to 0      0/0                ghcr.io/org/blog@01234567…
            | ● shop/api      running          3/3    12.4   10m  myorg/api:1.4.3 v5
            | ◐ shop/web      updating         1/2           11m  ./web.wasm v2
            | ✖ shop/worker   crash-looping    0/1           12s  it exits with code 1 afte…
            |
            |
            |
            |
            |
            |
            | why  it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
            | fix  read its last lines for the reason; more with `orca logs shop/worker`
            | enter open  l logs  d why  / filter  : go to  c charts  ? help
        "#]],
    );
}

#[test]
fn replicas_are_listed_for_the_cluster_or_for_one_node() {
    let mut model = model(Role::Viewer);
    press(&mut model, ":replicas<enter>");
    check(
        &mut model,
        12,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Replicas  7
            | REPLICA         NODE        STATE              AGE  ADDRESS OR ERROR
            | shop/api/r1     n1          ready              11m  172.18.0.4:8080
            | shop/api/r2     n2          ready              11m  172.18.0.4:8080
            | shop/api/r3     n3          ready              11m  172.18.0.4:8080
            | shop/web/r4     n2          draining           11m  172.18.0.4:8080
            | shop/web/r5     n1          ready              11m  172.18.0.4:8080
            | shop/web/r6     n3          starting           11m  172.18.0.4:8080
            | shop/worker/r9  n1          backing off        12s  it exits with code 1 afte…
            |
            | enter logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );

    // The second Enter opens the first node, `n1`.
    press(&mut model, ":nodes<enter><enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Replicas on n1  3
            | REPLICA         NODE        STATE              AGE  ADDRESS OR ERROR
            | shop/api/r1     n1          ready              11m  172.18.0.4:8080
            | shop/web/r5     n1          ready              11m  172.18.0.4:8080
            | shop/worker/r9  n1          backing off        12s  it exits with code 1 afte…
            |
            | enter logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn nodes_are_listed_with_their_resources() {
    let mut model = model(Role::Viewer);
    press(&mut model, ":nodes<enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Nodes  3
            | NODE  STATE                ROLE             REPLICAS    CPU        MEMORY FREE
            | n1    alive                server, leads           4    37%        9Gi of 16Gi
            | n2    unreachable for 12s  server                  4      -        9Gi of 16Gi
            | n3    alive                server                  4    37%        9Gi of 16Gi
            |
            | enter replicas  esc back  / filter  : go to  c charts  ? help
        "#]],
    );
}

#[test]
fn a_restarting_node_and_a_cut_off_node_have_the_labels_of_the_cli() {
    let mut nodes = shop().nodes;
    // `n2` has announced a restart. `n3` has lost its connection to the leader, but other nodes still reach it.
    nodes[1].restarting = true;
    nodes[2].condition = NodeCondition::Dead;
    nodes[2].cut_off = true;

    let mut model = model(Role::Viewer);
    model.apply_update(ModelUpdate::Nodes(nodes));
    press(&mut model, ":nodes<enter>jj");

    // `jj` has selected `n3`. Its label is wider than its column, so it is repeated below the table.
    let frame = render(&mut model, 80, 24);
    for expected in ["| n2    restarting ", "| n3    running, no link", "| running, no link to the leader\n"] {
        assert!(frame.contains(expected), "no `{expected}`: {frame}");
    }
}

#[test]
fn running_and_recently_finished_rollouts_are_listed() {
    let mut model = model(Role::Viewer);
    press(&mut model, ":rollouts<enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Rollouts  2
            | SERVICE      STATE          NEW REPLICAS       AGE  STATUS OR RESULT
            | ● shop/api   running        3 replaced        10m…  done in 11.6s; 48,211 req…
            | ◐ shop/web   updating       ■■■■■····· 1/2      4s
            |
            |
            | enter open  l logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn events_are_listed_newest_first_without_duplicates() {
    let mut model = model(Role::Viewer);
    press(&mut model, ":events<enter>");
    // The first argument of `event` is its index, which identifies it. A higher index is newer.
    let deployed = event(7, EventKind::Deployed, Some("shop/api"), "v5: image myorg/api:1.4.3");
    model.apply_update(ModelUpdate::Events(vec![event(3, EventKind::NodeAlive, None, "n1 is back"), deployed.clone()]));

    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Events  2
            | AGE   EVENT               SERVICE                   DETAILS
            | 1m    deployed            shop/api                  v5: image myorg/api:1.4.3…
            | 1m    node-alive                                    n1 is back
            |
            |
            | enter open  l logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );

    // An event repeated after a reconnect is not duplicated.
    let crash = event(9, EventKind::ReplicaExited, Some("shop/worker"), "r9 exited with code 1\x1b[2J");
    model.apply_update(ModelUpdate::Events(vec![deployed, crash]));
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Events  3
            | AGE   EVENT               SERVICE                   DETAILS
            | 1m    replica-exited      shop/worker               r9 exited with code 1
            | 1m    deployed            shop/api                  v5: image myorg/api:1.4.3…
            | 1m    node-alive                                    n1 is back
            |
            | enter open  l logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );

    press(&mut model, "/api<enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Events  1  /api
            | AGE   EVENT               SERVICE                   DETAILS
            | 1m    deployed            shop/api                  v5: image myorg/api:1.4.3…
            |
            |
            |
            | enter open  l logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );
}

/// A secret that these services use.
fn secret(name: &str, used_by: &[&str]) -> SecretRow {
    SecretRow {
        name: name.to_owned(),
        version: 3,
        set_at: seconds_ago(7_200),
        set_by: "alice".to_owned(),
        used_by: used_by.iter().map(|service| self::name(service)).collect(),
        settings: Vec::new(),
    }
}

#[test]
fn secrets_certificates_and_webhooks_are_listed() {
    let mut model = model(Role::Deployer);
    assert_eq!(press(&mut model, ":secrets<enter>"), [Intent::Load(Load::Secrets)]);

    let url = secret("shop/DB_URL", &["shop/api", "shop/worker"]);
    let used_by_settings = SecretRow { settings: vec!["[ai]".to_owned()], ..secret("AI_KEY", &[]) };
    model.apply_update(ModelUpdate::Secrets(vec![url, secret("OLD", &[]), used_by_settings]));
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Secrets  3
            | SECRET       VERSION   SET  BY              USED BY
            | shop/DB_URL        3    2h  alice           shop/api, shop/worker
            | OLD                3    2h  alice           unused
            | AI_KEY             3    2h  alice           [ai]
            |
            | enter service  esc back  / filter  : go to  ? help
        "#]],
    );

    // An event about a secret makes the model load the list again.
    let set = event(11, EventKind::SecretSet, None, "shop/DB_URL");
    assert_eq!(model.apply_update(ModelUpdate::Events(vec![set])), [Intent::Load(Load::Secrets)]);

    press(&mut model, ":certs<enter>");
    model.apply_update(ModelUpdate::Certificates(vec![CertificateRow {
        host: "shop.example.com".to_owned(),
        services: vec![name("shop/api")],
        not_after: Some(NOW + std::time::Duration::from_secs(60 * 86_400)),
        issuer: Line::raw("Let's Encrypt R11"),
        next_step: Line::raw("renews in 30d"),
    }]));

    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Certificates  1
            | HOST                 LEFT  STATUS
            | shop.example.com      60d  renews in 30d
            |
            |
            |
            | enter service  esc back  / filter  : go to  ? help
        "#]],
    );

    model.apply_update(ModelUpdate::Webhooks(vec![operations::webhook()]));
    press(&mut model, ":webhooks<enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Webhooks  1
            | WEBHOOK  TARGET                 LAST  OUTCOME
            | infra    shop                     1m  deployed 2 services
            |
            |
            |
            | enter deliveries  esc back  / filter  : go to  ? help
        "#]],
    );
}

/// Lines that two replicas wrote in turn, one per second until [`NOW`]. Every fifth is from standard error.
/// Each contains control characters, of which the bell is displayed as `�`.
fn log_rows(count: u64) -> Vec<LogRow> {
    let rows = (0..count).map(|number| LogRow {
        at: seconds_ago(count - number),
        replica: ReplicaId(1 + number % 2),
        stream: if number % 5 == 4 { Stream::Err } else { Stream::Out },
        text: format!("\x1b[32mrequest {number}\x1b[0m\tdone\x07\n"),
    });
    rows.collect()
}

#[test]
fn logs_are_followed_until_the_user_scrolls() {
    let mut model = model(Role::Viewer);
    let selector = LogSelector { service: name("shop/api"), replica: None, includes_past_replicas: false };
    assert_eq!(press(&mut model, "/api<enter>l"), [Intent::StreamLogs(selector.clone())]);

    model.apply_update(ModelUpdate::LogLines(selector.clone(), log_rows(30)));
    // Lines for a previous log selector are ignored.
    model.apply_update(ModelUpdate::LogLines(
        LogSelector { includes_past_replicas: true, ..selector.clone() },
        log_rows(1),
    ));
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Logs of shop/api  following
            | r2 | request 25    done�
            | r1 | request 26    done�
            | r2 | request 27    done�
            | r1 | request 28    done�
            | r2 | request 29    done�
            | w wrap  t times  p previous  esc back  / filter  : go to  ? help
        "#]],
    );

    // Scrolling up by two lines pauses the view, so the new lines do not move it. `t` shows the times.
    press(&mut model, "kkt");
    model.apply_update(ModelUpdate::LogLines(selector.clone(), log_rows(3)));
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Logs of shop/api  paused; press G to follow
            | 2026-01-31 14:02:04 r2 | request 23    done�
            | 2026-01-31 14:02:05 r1 | request 24    done�
            | 2026-01-31 14:02:06 r2 | request 25    done�
            | 2026-01-31 14:02:07 r1 | request 26    done�
            | 2026-01-31 14:02:08 r2 | request 27    done�
            | w wrap  t times  p previous  esc back  / filter  : go to  ? help
        "#]],
    );

    // Go to the first line, and filter by the text `request 2`.
    press(&mut model, "g/request 2<enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Logs of shop/api  paused; press G to follow  /request 2
            | 2026-01-31 14:01:43 r1 | request 2    done�
            | 2026-01-31 14:02:01 r1 | request 20    done�
            | 2026-01-31 14:02:02 r2 | request 21    done�
            | 2026-01-31 14:02:03 r1 | request 22    done�
            | 2026-01-31 14:02:04 r2 | request 23    done�
            | w wrap  t times  p previous  esc back  / filter  : go to  ? help
        "#]],
    );

    // `p` restarts the stream to include past replicas, and leaving the view stops it.
    let past_selector = LogSelector { includes_past_replicas: true, ..selector };
    assert_eq!(press(&mut model, "p"), [Intent::StreamLogs(past_selector)]);
    assert_eq!(press(&mut model, "<esc>"), [Intent::StopLogStream]);
}

#[test]
fn long_lines_with_wide_characters_are_truncated_or_wrapped() {
    let mut model = model(Role::Viewer);
    press(&mut model, "l");
    let selector = LogSelector { service: name("blog/front"), replica: None, includes_past_replicas: false };
    let text = format!("日本語のログ {}", "とても長い行です ".repeat(6));
    model.apply_update(ModelUpdate::LogLines(
        selector,
        vec![LogRow { at: NOW, replica: ReplicaId(1), stream: Stream::Out, text }],
    ));

    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Logs of blog/front  following
            | r1 | 日本語のログ とても長い行です とても長い行です とても長い行です とても長…
            |
            |
            |
            |
            | w wrap  t times  p previous  esc back  / filter  : go to  ? help
        "#]],
    );

    press(&mut model, "w");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | Logs of blog/front  following
            | r1 | 日本語のログ とても長い行です とても長い行です とても長い行です
            | とても長い行です とても長い行です とても長い行です
            |
            |
            |
            | w wrap  t times  p previous  esc back  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn a_page_is_scrolled_to_its_end_and_no_further() {
    let mut model = model(Role::Viewer);
    press(&mut model, "<enter>");
    assert_eq!(model.page(), Some(&Page::Service(name("blog/front"))));

    model.set_page_text((1..=30).map(|number| Line::raw(format!("line {number}"))).collect());
    // The terminal has 24 rows until `check` resizes it, of which 21 show the page. Scrolling therefore stops with
    // line 10 at the top and line 30 at the bottom.
    press(&mut model, "<pgdn>");
    check(
        &mut model,
        7,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | line 10
            | line 11
            | line 12
            | line 13
            | line 14
            | enter replicas  l logs  esc back  / filter  : go to  ? help
        "#]],
    );

    press(&mut model, "G");
    check(
        &mut model,
        7,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | line 26
            | line 27
            | line 28
            | line 29
            | line 30
            | enter replicas  l logs  esc back  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn nothing_is_changed_without_confirmation() {
    let mut model = model(Role::Deployer);
    press(&mut model, "/worker<enter>");
    assert_eq!(press(&mut model, "<^d>"), []);
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Services  1  /worker
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ✖ shop/worker   crash-looping    0/1           12s  it exits with code 1 afte…
            |
            |
            | Remove shop/worker and its 1 replica (its volumes are kept)? y/n
            | y yes  n no
        "#]],
    );

    assert_eq!(press(&mut model, "n"), []);
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Services  1  /worker
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ✖ shop/worker   crash-looping    0/1           12s  it exits with code 1 afte…
            |
            |
            | cancelled
            | enter open  l logs  d why  s shell  r restart  / filter  : go to  ? help
        "#]],
    );

    // With `y`, each change is executed. It applies to the selected service unless the command names another.
    let removed = Intent::Change(name("shop/worker"), Change::Remove);
    assert_eq!(press(&mut model, "<^d>y"), [removed]);
    assert_eq!(press(&mut model, "ry"), [Intent::Change(name("shop/worker"), Change::Restart)]);
    assert_eq!(press(&mut model, ":scale 3<enter>y"), [Intent::Change(name("shop/worker"), Change::Scale(3))]);
    assert_eq!(press(&mut model, ":stop api<enter>y"), [Intent::Change(name("shop/api"), Change::Stop)]);

    // A shell needs no confirmation.
    assert_eq!(press(&mut model, "s"), [Intent::Shell(name("shop/worker"), None)]);

    // The server's message is shown verbatim, on as many rows as needed.
    model.apply_update(ModelUpdate::Failed(
        "token alice may not remove services of shop: its role is viewer; ask an administrator for a token with the \
         role deployer"
            .to_owned(),
    ));

    check(
        &mut model,
        10,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Services  1  /worker
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ✖ shop/worker   crash-looping    0/1           12s  it exits with code 1 afte…
            |
            |
            |
            | token alice may not remove services of shop: its role is viewer; ask an
            | administrator for a token with the role deployer
            | enter open  l logs  d why  s shell  r restart  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn commands_are_completed() {
    let mut model = model(Role::Viewer);
    press(&mut model, ":eve");
    check(
        &mut model,
        6,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ○ blog/front    scaled to 0      0/0                ghcr.io/org/blog@01234567…
            | ● shop/api      running          3/3    12.4   10m  myorg/api:1.4.3 v5
            | ◐ shop/web      updating         1/2           11m  ./web.wasm v2
            | :events
        "#]],
    );

    press(&mut model, "<tab><enter>");
    assert!(render(&mut model, 80, 24).contains("Events"));

    // `wor` is completed to `worker`. The one intent starts its log stream, and the view of the logs stays open.
    assert_eq!(press(&mut model, ":logs wor<tab><enter>").len(), 1);

    press(&mut model, ":evnets<enter>");
    check(
        &mut model,
        6,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                           alice, viewer
            | no lines yet
            |
            |
            | unknown command `evnets`: did you mean `events`?
            | w wrap  t times  p previous  esc back  / filter  : go to  ? help
        "#]],
    );

    assert_eq!(press(&mut model, ":q<enter>"), [Intent::Quit]);
}

#[test]
fn help_lists_only_permitted_actions() {
    let mut model = model(Role::Deployer);
    press(&mut model, "?");
    check(
        &mut model,
        28,
        &expect![[r#"
            | main  3 nodes, 4 services  1 unhealthy                         alice, deployer
            | Keys and commands
            | enter             open the selection: a service, then its replicas, then logs
            | esc, q            go back; q quits in the first view
            | j k g G           down, up, first, last; arrows and page keys too
            | /                 filter by text
            | l                 logs of all replicas, or of the selected one
            | p                 logs, including those of past replicas
            | d                 diagnose the service and suggest a fix
            | c                 charts of the service or node; :charts for the cluster
            | s                 open a shell in a replica
            | y                 show the service as deployable TOML; w then saves it
            | r                 restart the service, after confirmation
            | ctrl-d            remove the service, after confirmation
            | N S R P E C M A   sort by name, state, requests, p99, errors, CPU, memory,
            |                   age; repeat to reverse
            | w t               in logs: wrap long lines, show times
            | x X               in jobs: run now, stop the run; X in operations: cancel
            | b B v R           in backups: back up, back up all, drill, restore
            | :services         also :replicas :rollouts :nodes :events :findings :jobs
            | :volumes          also :backups :secrets :certs :webhooks :contexts
            | :operations       the progress of backups, restores and volume moves
            | :logs NAME        also :why :history :charts, or only the name; tab completes
            | :context NAME     connect to another cluster
            | :scale 3          also :restart :redeploy :stop :start :promote :rollback :rm
            | :backup NAME      also :drill :restore :run
            | :q, ctrl-c        quit
            | esc back  / filter  : go to  ? help
        "#]],
    );

    let mut viewer = self::model(Role::Viewer);
    press(&mut viewer, "?");
    let frame = render(&mut viewer, 80, 40);
    assert!(!frame.contains("restart") && !frame.contains("remove"), "{frame}");
}

#[test]
fn a_lost_connection_is_reported_with_its_age() {
    let mut model = model(Role::Viewer);
    // The header shows the time of the first failure, and the reason of the latest one.
    model.apply_update(ModelUpdate::ConnectionLost("no answer in time".to_owned()));
    model.tick(NOW + std::time::Duration::from_secs(21));
    model.apply_update(ModelUpdate::ConnectionLost("nothing listens there".to_owned()));

    check(
        &mut model,
        6,
        &expect![[r#"
            | main  no connection since 14:02:11 (21s): nothing listens there; reconnecting
            | SERVICE         STATE          READY   REQ/S   AGE  SOURCE OR ERROR
            | ○ blog/front    scaled to 0      0/0                ghcr.io/org/blog@01234567…
            | ● shop/api      running          3/3    12.4   10m  myorg/api:1.4.3 v5
            | ◐ shop/web      updating         1/2           12m  ./web.wasm v2
            | enter open  l logs  d why  / filter  : go to  c charts  ? help
        "#]],
    );

    model.apply_update(ModelUpdate::Status(shop()));
    assert!(!render(&mut model, 80, 6).contains("no connection"));
}

#[test]
fn a_selected_row_stays_selected_wherever_it_moves() {
    let mut model = model(Role::Deployer);
    // Select `shop/api`. The target of a restart (`r`, confirmed with `y`) later shows which row is selected.
    press(&mut model, "<down>");

    // The rows around it are replaced. The generations of the updates do not matter in this test.
    let new = world::service("a/first", "redis:7", 1, Vec::new());
    model.apply_update(ModelUpdate::Changed {
        generation: Generation(9),
        services: vec![new],
        removed: vec![name("blog/front")],
    });

    assert_eq!(press(&mut model, "ry"), [Intent::Change(name("shop/api"), Change::Restart)]);
    // When the selected row disappears, the next one is selected.
    model.apply_update(ModelUpdate::Changed {
        generation: Generation(10),
        services: Vec::new(),
        removed: vec![name("shop/api")],
    });

    assert_eq!(press(&mut model, "ry"), [Intent::Change(name("shop/web"), Change::Restart)]);
}

#[test]
fn no_size_is_too_small_and_colours_can_be_disabled() {
    let mut model = model(Role::Deployer);
    let selector = LogSelector { service: name("blog/front"), replica: None, includes_past_replicas: false };
    // The steps open the services, nodes, events, rollouts and help, then the logs without and with wrapping, the page
    // of a service, and a prompt. Drawing them must not panic at any size.
    for keys in [
        "",
        ":nodes<enter>",
        ":events<enter>",
        ":rollouts<enter>",
        "?",
        "<esc><esc><esc><esc>l",
        "w",
        "<esc><enter>",
        "r",
    ] {
        press(&mut model, keys);
        // This gives the view of the logs some lines to draw, if it is open.
        model.apply_update(ModelUpdate::LogLines(selector.clone(), log_rows(9)));
        for width in (1..=30).chain([59, 60, 61, 79, 200]) {
            for height in [1, 2, 3, 4, 5, 7, 8, 24, 60] {
                render(&mut model, width, height);
            }
        }
    }

    // Decline the prompt, and return to the list of services.
    press(&mut model, "n<esc><esc>");
    expect![[r#"
        |main  3 nodes, 4 se…
        |SERVICE     SOURCE …
        |○ blog/fr…  ghcr.io…
        |● shop/api  myorg/a…
        |enter open  ? help
    "#]]
    .assert_eq(&render(&mut model, 20, 5));

    // `model` has disabled colours, so no cell may have one.
    let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
    terminal.draw(|frame| orca_tui::draw(&model, frame)).unwrap();
    let cells = terminal.backend().buffer().content();
    assert!(cells.iter().all(|cell| cell.fg == Color::Reset && cell.bg == Color::Reset));
}

#[test]
fn the_largest_cluster_is_filtered_and_sorted() {
    let mut model = model(Role::Viewer);
    let (service_count, replicas_per_service) = (500, 4);
    model.apply_update(ModelUpdate::Status(world::large(service_count, replicas_per_service)));

    // `R` sorts by requests, and the rest is a filter.
    press(&mut model, "R/project-3/<enter>");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  20 nodes, 500 services                                     alice, viewer
            | Services  20  /project-3/
            | SERVICE                   STATE          READY  SOURCE OR ERROR
            | ● project-3/service-453   running          4/4  ghcr.io/org/service:1.4.2 v3
            | ● project-3/service-303   running          4/4  ghcr.io/org/service:1.4.2 v3
            | ● project-3/service-153   running          4/4  ghcr.io/org/service:1.4.2 v3
            | ● project-3/service-003   running          4/4  ghcr.io/org/service:1.4.2 v3
            | enter open  l logs  d why  / filter  : go to  c charts  ? help
        "#]],
    );

    press(&mut model, ":replicas<enter>G");
    check(
        &mut model,
        8,
        &expect![[r#"
            | main  20 nodes, 500 services                                     alice, viewer
            | Replicas  2,000
            | REPLICA                       STATE             ADDRESS OR ERROR
            | project-9/service-484/r1936   ready             172.18.0.4:8080
            | project-9/service-484/r1937   ready             172.18.0.4:8080
            | project-9/service-484/r1938   ready             172.18.0.4:8080
            | project-9/service-484/r1939   ready             172.18.0.4:8080
            | enter logs  d why  esc back  / filter  : go to  ? help
        "#]],
    );
}

#[test]
fn a_database_shows_its_protection_its_lag_and_the_role_of_its_replica() {
    let mut status = shop();
    status.services.retain(|service| service.name == name("shop/api"));

    // The only remaining service becomes a database with a standby.
    let database = &mut status.services[0];
    database.replicas[0].role = Some(DatabaseRole::Primary);
    database.standby = Some(Box::new(StandbyStatus {
        state: Mode::Protected,
        protected: true,
        failover_possible: Some(true),
        serving: true,
        epoch: 3,
        primary_node: "n1".to_owned(),
        standby_node: Some("n2".to_owned()),
        lag_bytes: Some(0),
        copied_bytes: None,
        switchover_warning: None,
        reason: None,
    }));
    let mut model = model(Role::Viewer);
    model.apply_update(ModelUpdate::Status(status));

    let services = render(&mut model, 80, 24);
    assert!(services.contains("protected: primary on n1, standby on n2, no lag"), "{services}");

    press(&mut model, ":replicas<enter>");
    let replicas = render(&mut model, 80, 24);
    assert!(replicas.contains("ready, primary"), "{replicas}");
}
