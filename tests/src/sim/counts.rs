//! The work that runs have done, so that a workload which exercises nothing is noticed.

use std::fmt;
use std::ops::AddAssign;

use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::postgres::standby::AloneReason;
use orca_model::postgres::standby::step::StandbyStep;
use orca_model::volume::step::VolumeStep;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub log_entries: u64,
    pub acknowledged_commits: u64,
    pub failovers: u64,
    pub switchovers: u64,
    pub abandoned_switchovers: u64,
    pub forced_promotions: u64,
    pub state_restores: u64,
    /// The runs that ended early, because a standby was promoted before the loss of its volume was reported.
    pub erased_primaries: u64,
}

impl Counts {
    /// Counts the steps of a command that was applied.
    pub fn add_command(&mut self, command: &Command) {
        let Command::ApplyPlan { steps, .. } = command else { return };
        for step in steps {
            if let Step::Volume { step: VolumeStep::Standby(step), .. } = step {
                self.add_step(step);
            }
        }
    }

    pub fn add_step(&mut self, step: &StandbyStep) {
        self.failovers += u64::from(matches!(step, StandbyStep::FailOver { .. }));
        self.switchovers += u64::from(*step == StandbyStep::FinishSwitchover);
        self.abandoned_switchovers += u64::from(*step == StandbyStep::Detach(AloneReason::SwitchoverFailed));
        self.forced_promotions += u64::from(*step == StandbyStep::ForcePromotion);
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.log_entries += other.log_entries;
        self.acknowledged_commits += other.acknowledged_commits;
        self.failovers += other.failovers;
        self.switchovers += other.switchovers;
        self.abandoned_switchovers += other.abandoned_switchovers;
        self.forced_promotions += other.forced_promotions;
        self.state_restores += other.state_restores;
        self.erased_primaries += other.erased_primaries;
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} log entries", self.log_entries)?;
        if self.acknowledged_commits == 0 {
            return Ok(());
        }

        let counts = [
            (self.acknowledged_commits, "acknowledged commits"),
            (self.failovers, "failovers"),
            (self.switchovers, "switchovers"),
            (self.abandoned_switchovers, "abandoned switchovers"),
            (self.forced_promotions, "forced promotions"),
            (self.state_restores, "state restores"),
            (self.erased_primaries, "promotions of an erased copy"),
        ];
        counts.iter().try_for_each(|(count, noun)| write!(f, ", {count} {noun}"))
    }
}
