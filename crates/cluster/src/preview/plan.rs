//! Expires preview environments in three steps: it announces the expiry, removes the services, and then deletes the
//! record. Progress is derived from the preview's services and is not stored.

use orca_model::command::step::Step;
use orca_model::id::Label;
use orca_model::time::Timestamp;

use crate::preview::Preview;
use crate::view::View;

/// The next steps for previews.
pub fn next(view: View<'_>) -> Vec<Step> {
    view.state.previews.iter().filter_map(|(project, preview)| step(view, project, preview)).collect()
}

fn step(view: View<'_>, project: &Label, preview: &Preview) -> Option<Step> {
    match remaining_services(view, project) {
        RemainingServices::Empty => Some(Step::ForgetPreview { project: project.clone() }),
        RemainingServices::Terminating => None,
        RemainingServices::Active
            if view.now < preview.expiry_notice_at() || view.state.is_permanent_preview(project) =>
        {
            None
        }
        RemainingServices::Active if view.now >= preview.expires_at() => {
            Some(Step::EndPreview { project: project.clone() })
        }
        RemainingServices::Active if !preview.announced => Some(Step::AnnouncePreview { project: project.clone() }),
        RemainingServices::Active => None,
    }
}

/// The remaining services of a preview.
enum RemainingServices {
    Active,
    /// All of them are being removed, with their volumes.
    Terminating,
    Empty,
}

fn remaining_services(view: View<'_>, project: &Label) -> RemainingServices {
    let mut services = view.state.services.iter().filter(|(name, _)| name.project == *project).peekable();
    if services.peek().is_none() {
        return RemainingServices::Empty;
    }
    let is_terminating = services.all(|(_, deployed)| deployed.removal.is_some_and(|removal| removal.volumes));
    if is_terminating { RemainingServices::Terminating } else { RemainingServices::Active }
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    let previews = view
        .state
        .previews
        .iter()
        .filter(|(project, _)| matches!(remaining_services(view, project), RemainingServices::Active));

    let previews = previews.filter(|(_, preview)| preview.lifetime != Preview::PERMANENT);
    let deadlines = previews.flat_map(|(_, preview)| {
        let announce_at = (!preview.announced).then(|| preview.expiry_notice_at());
        [announce_at, Some(preview.expires_at())].into_iter().flatten()
    });

    deadlines.filter(|at| *at > view.now).min().map(|at| (at, "a preview expires"))
}
