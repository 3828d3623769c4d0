//! The key hints in the footer, and the help view. Both omit the actions that the user's role does not allow.

use orca_model::state::Role;
use ratatui::text::{Line, Span};

use crate::model::{Mode, Model};
use crate::page::Page;
use crate::paint::CYAN;
use crate::view::View;

/// The lowest role, the keys or command, and their effect.
const HELP: &[(Role, &str, &str)] = &[
    (Role::Viewer, "enter", "open the selection: a service, then its replicas, then logs"),
    (Role::Viewer, "esc, q", "go back; q quits in the first view"),
    (Role::Viewer, "j k g G", "down, up, first, last; arrows and page keys too"),
    (Role::Viewer, "/", "filter by text"),
    (Role::Viewer, "l", "logs of all replicas, or of the selected one"),
    (Role::Viewer, "p", "logs, including those of past replicas"),
    (Role::Viewer, "d", "diagnose the service and suggest a fix"),
    (Role::Viewer, "c", "charts of the service or node; :charts for the cluster"),
    (Role::Deployer, "s", "open a shell in a replica"),
    (Role::Deployer, "y", "show the service as deployable TOML; w then saves it"),
    (Role::Deployer, "r", "restart the service, after confirmation"),
    (Role::Deployer, "ctrl-d", "remove the service, after confirmation"),
    (
        Role::Viewer,
        "N S R P E C M A",
        "sort by name, state, requests, p99, errors, CPU, memory, age; repeat to reverse",
    ),
    (Role::Viewer, "w t", "in logs: wrap long lines, show times"),
    (Role::Deployer, "x X", "in jobs: run now, stop the run; X in operations: cancel"),
    (Role::Deployer, "b B v R", "in backups: back up, back up all, drill, restore"),
    (Role::Admin, "D U", "in nodes: drain, undrain"),
    (Role::Admin, "a e t T ctrl-d", "in webhooks: add, edit, test, trigger, remove"),
    (Role::Viewer, ":services", "also :replicas :rollouts :nodes :events :findings :jobs"),
    (Role::Viewer, ":volumes", "also :backups :secrets :certs :webhooks :contexts"),
    (Role::Viewer, ":operations", "the progress of backups, restores and volume moves"),
    (Role::Viewer, ":logs NAME", "also :why :history :charts, or only the name; tab completes"),
    (Role::Viewer, ":context NAME", "connect to another cluster"),
    (Role::Deployer, ":scale 3", "also :restart :redeploy :stop :start :promote :rollback :rm"),
    (Role::Deployer, ":backup NAME", "also :drill :restore :run"),
    (Role::Admin, ":drain NODE", "also :undrain"),
    (Role::Viewer, ":q, ctrl-c", "quit"),
];

type Hint = (&'static str, &'static str);

pub fn help(model: &Model) -> Vec<Line<'static>> {
    let role = model.user.as_ref().map_or(Role::Viewer, |user| user.role);
    let allowed = HELP.iter().filter(|(lowest, _, _)| *lowest <= role);
    allowed
        .map(|(_, key, effect)| Line::from(vec![Span::styled(format!("{key:<16}  "), CYAN), Span::raw(*effect)]))
        .collect()
}

/// The keys available to this user in the current view.
pub fn keys(model: &Model) -> Vec<Hint> {
    match model.mode {
        Mode::Confirm(..) => return vec![("y", "yes"), ("n", "no")],
        Mode::Form(_) => return vec![("enter", "save"), ("tab", "next field"), ("^u", "clear"), ("esc", "cancel")],
        Mode::Connecting(_) => return vec![("^c", "quit")],
        Mode::Browse | Mode::Command(_) | Mode::Filter(_) => {}
    }

    let view = &model.current_view().view;
    let mut keys = navigation_hints(view).to_vec();
    if model.may_change() {
        keys.extend_from_slice(change_hints(view, model.is_admin()));
    }

    if model.view_stack.len() > 1 {
        keys.push(("esc", "back"));
    }

    keys.extend([("/", "filter"), (":", "go to")]);
    if matches!(view, View::Services | View::Nodes) {
        keys.push(("c", "charts"));
    }

    if model.may_change() && matches!(view, View::Services | View::Replicas(_) | View::Rollouts | View::Page(_)) {
        keys.extend([("y", "toml"), ("^d", "remove")]);
    }

    keys.push(("?", "help"));
    keys
}

fn navigation_hints(view: &View) -> &'static [Hint] {
    match view {
        View::Services | View::Rollouts | View::Events => &[("enter", "open"), ("l", "logs"), ("d", "why")],
        View::Replicas(_) => &[("enter", "logs"), ("d", "why")],
        View::Nodes => &[("enter", "replicas")],
        View::Logs(_) => &[("w", "wrap"), ("t", "times"), ("p", "previous")],
        View::Page(_) => &[("enter", "replicas"), ("l", "logs")],
        View::Secrets | View::Certificates => &[("enter", "service")],
        View::Webhooks => &[("enter", "deliveries")],
        View::Findings => &[("enter", "evidence")],
        View::Jobs => &[("enter", "runs"), ("l", "logs")],
        View::Volumes | View::Backups => &[("enter", "backups")],
        View::Contexts => &[("enter", "connect")],
        View::Charts(_) => &[("t", "hour, day, week")],
        View::Deliveries(_) | View::Snapshots(_) | View::Operations | View::Report(_) | View::Help => &[],
    }
}

fn change_hints(view: &View, is_admin: bool) -> &'static [Hint] {
    match view {
        View::Page(Page::Spec(_)) => &[("w", "write to a directory")],
        View::Jobs | View::Page(Page::Runs(_)) => &[("x", "run"), ("X", "stop")],
        View::Services | View::Replicas(_) | View::Rollouts | View::Page(_) => &[("s", "shell"), ("r", "restart")],
        View::Volumes | View::Backups | View::Snapshots(_) => {
            &[("b", "back up"), ("B", "all"), ("v", "drill"), ("R", "restore")]
        }
        View::Operations => &[("X", "cancel")],
        View::Nodes if is_admin => &[("D", "drain"), ("U", "undrain")],
        View::Webhooks if is_admin => &[("a", "add"), ("e", "edit"), ("t", "test"), ("T", "trigger"), ("^d", "remove")],
        _ => &[],
    }
}
