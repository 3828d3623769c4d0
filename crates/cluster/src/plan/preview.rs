//! The expiry of previews: a warning, the removal of the services, then the removal of the record. Progress is derived
//! from the preview's services and is not stored.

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
    let project = || project.clone();
    match remaining_services(view, &project()) {
        Remaining::Nothing => Some(Step::ForgetPreview { project: project() }),
        Remaining::Leaving => None,
        Remaining::Services if view.now < preview.announced_from() || view.state.is_permanent_preview(&project()) => {
            None
        }
        Remaining::Services if view.now >= preview.expires_at() => Some(Step::EndPreview { project: project() }),
        Remaining::Services if !preview.announced => Some(Step::AnnouncePreview { project: project() }),
        Remaining::Services => None,
    }
}

/// The remaining services of a preview.
enum Remaining {
    Services,
    /// All of them are being removed, with their volumes.
    Leaving,
    Nothing,
}

fn remaining_services(view: View<'_>, project: &Label) -> Remaining {
    let mut services = view.state.services.iter().filter(|(name, _)| name.project == *project).peekable();
    if services.peek().is_none() {
        return Remaining::Nothing;
    }
    let is_leaving = services.all(|(_, deployed)| deployed.removal.is_some_and(|removal| removal.volumes));
    if is_leaving { Remaining::Leaving } else { Remaining::Services }
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    let previews = view
        .state
        .previews
        .iter()
        .filter(|(project, _)| matches!(remaining_services(view, project), Remaining::Services));

    let previews = previews.filter(|(_, preview)| preview.lifetime != Preview::PERMANENT);
    let deadlines = previews.flat_map(|(_, preview)| {
        let announced = (!preview.announced).then(|| preview.announced_from());
        [announced, Some(preview.expires_at())].into_iter().flatten()
    });

    deadlines.filter(|at| *at > view.now).min().map(|at| (at, "a preview expires"))
}
