//! A model of the control plane in the `failover` workload. Reports, assignments and proposals are delayed, and a cut
//! link holds them until it heals. The leader needs one other server to commit, and is replaced when it has none.

use std::rc::Rc;
use std::time::Duration;

use orca_cluster::inventory::{DEAD_AFTER, SUSPECT_AFTER};
use orca_cluster::postgres::standby::{Facts, Member, NodeStatus, decide};
use orca_model::id::Label;
use orca_model::postgres::standby::Mode;
use orca_model::postgres::standby::report::PostgresReport;
use orca_model::postgres::standby::step::StandbyStep;
use orca_model::time::Timestamp;

use super::Simulation;
use super::node::{Assignment, CopyLabel};
use super::state::{Change, Placement};
use crate::sim::postgres::rule::Rule;
use crate::sim::postgres::supervisor::SYSTEM_ID;
use crate::sim::postgres::{HOST_COUNT, node_of};

/// How long a leader lacks a quorum before another server may be elected.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Control {
    leader: usize,
    /// When the leader last had a quorum.
    confirmed_at: Timestamp,
    proposal: Option<Proposal>,
    pub(super) sessions: [Session; HOST_COUNT],
}

/// The messages between the leader and a node.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// The newest assignment, which may not have been sent yet.
    pub(super) assignment: Rc<Assignment>,
    /// The messages in transit, with their arrival times.
    sent_assignment: Option<(Rc<Assignment>, Timestamp)>,
    sent_report: Option<(Report, Timestamp)>,
    /// The last report that this leader has received.
    report: Option<Report>,
    contact_at: Timestamp,
}

#[derive(Debug)]
struct Report {
    is_shutting_down: bool,
    label: CopyLabel,
    postgres: Option<(u64, PostgresReport)>,
}

#[derive(Debug)]
struct Proposal {
    change: Change,
    /// The length of the log from which it was planned. It is refused if the log has grown.
    parent: u64,
    commits_at: Timestamp,
}

impl Control {
    pub(super) fn new(leader: usize, now: Timestamp) -> Control {
        let sessions = std::array::from_fn(|_| Session { contact_at: now, ..Session::default() });
        Control { leader, confirmed_at: now, proposal: None, sessions }
    }

    /// Discards the assignments in transit.
    pub(super) fn end_sessions(&mut self) {
        for session in &mut self.sessions {
            session.sent_assignment = None;
        }
    }
}

impl Simulation {
    pub(super) fn advance_control(&mut self) {
        for host in 0..self.worker_count {
            self.transfer_assignment(host);
            self.transfer_report(host);
        }

        if !self.has_quorum(self.control.leader) {
            if self.now.since(self.control.confirmed_at) >= ELECTION_TIMEOUT {
                self.replace_leader();
            }
            return;
        }

        self.control.confirmed_at = self.now;
        if self.control.proposal.is_none()
            && let Some(change) = self.plan()
        {
            let commits_at = self.arrival_time();
            self.control.proposal = Some(Proposal { change, parent: self.counts.log_entries, commits_at });
        }

        let now = self.now;
        let proposal = self.control.proposal.take_if(|proposal| proposal.commits_at <= now);
        if let Some(proposal) = proposal.filter(|proposal| proposal.parent == self.counts.log_entries) {
            self.commit(&proposal.change);
        }
    }

    /// Elects a random server if it has a quorum. It has no reports, and may or may not have the last proposal.
    pub(super) fn replace_leader(&mut self) {
        for session in &mut self.control.sessions {
            session.report = None;
            session.sent_report = None;
        }

        let candidate = self.random.below(HOST_COUNT as u64) as usize;
        if !self.has_quorum(candidate) {
            return;
        }

        self.record(format!("{} is the leader", node_of(candidate)));
        self.control.leader = candidate;
        if self.random.one_in(2) {
            self.control.proposal = None;
        }
        // Nodes send heartbeats to every server.
        for host in 0..HOST_COUNT {
            if self.reaches(host, candidate) {
                self.control.sessions[host].contact_at = self.now;
            }
        }
    }

    /// Whether a user's command can be committed.
    pub(super) fn has_leader(&self) -> bool {
        self.has_quorum(self.control.leader)
    }

    /// Whether the leader has a report of this epoch in which the primary accepts clients.
    pub(super) fn is_primary_serving(&self) -> bool {
        let primary = self.member(Some(self.state.primary));
        let epoch = self.state.record.standby.epoch;
        primary.node == NodeStatus::Up
            && primary.report.is_some_and(|report| report.epoch == epoch && report.accepts_clients())
    }

    fn has_quorum(&self, leader: usize) -> bool {
        let first = (leader + 1) % HOST_COUNT;
        let second = (leader + 2) % HOST_COUNT;
        self.reaches(leader, first) && self.reaches(first, leader)
            || self.reaches(leader, second) && self.reaches(second, leader)
    }

    /// Whether Orca's messages pass from one host to another.
    fn reaches(&self, from: usize, to: usize) -> bool {
        let sender = &self.conditions[from];
        !sender.is_orca_down && !self.conditions[to].is_orca_down && !sender.is_cut_from[to]
    }

    fn arrival_time(&mut self) -> Timestamp {
        match self.random.below(32) {
            0 => Timestamp(self.now.0 + self.random.below(2_400)),
            1..8 => Timestamp(self.now.0 + 1),
            _ => self.now,
        }
    }

    fn transfer_assignment(&mut self, host: usize) {
        let session = &self.control.sessions[host];
        if session.assignment.version == self.nodes[host].version() || !self.reaches(self.control.leader, host) {
            return;
        }

        let (assignment, arrives_at) = match self.control.sessions[host].sent_assignment.take() {
            Some(sent) => sent,
            None => (Rc::clone(&self.control.sessions[host].assignment), self.arrival_time()),
        };
        if arrives_at > self.now || !self.deliver_assignment(host, &assignment) {
            self.control.sessions[host].sent_assignment = Some((assignment, arrives_at));
        }
    }

    fn transfer_report(&mut self, host: usize) {
        if self.control.sessions[host].sent_report.is_none() && !self.conditions[host].is_orca_down {
            let node = &self.nodes[host];
            let report = Report {
                is_shutting_down: self.conditions[host].is_shutting_down,
                label: node.label,
                postgres: node.report().map(|(replica, report)| (replica, report.clone())),
            };
            self.control.sessions[host].sent_report = Some((report, self.arrival_time()));
        }

        let now = self.now;
        let is_delivered = self.reaches(host, self.control.leader);
        let session = &mut self.control.sessions[host];
        if let Some((report, _)) = session.sent_report.take_if(|(_, arrives_at)| is_delivered && *arrives_at <= now) {
            session.report = Some(report);
            session.contact_at = now;
        }
    }

    fn plan(&mut self) -> Option<Change> {
        if !self.state.record.standby.awaited_copies.is_empty() {
            return self.select_awaited_copy();
        }
        if self.removed_rule == Some(Rule::Epochs) {
            let reports = self.control.sessions.iter_mut().filter_map(|session| session.report.as_mut());
            for (_, report) in reports.filter_map(|report| report.postgres.as_mut()) {
                report.epoch = self.state.record.standby.epoch;
            }
        }

        let facts = Facts {
            now: self.now,
            is_running: self.is_service_running,
            primary: self.member(Some(self.state.primary)),
            standby: self.member(self.state.standby),
        };
        match self.unprotected_failover(&facts).or_else(|| decide(&self.state.record, &facts)) {
            Some(step) => Some(Change::Step(step)),
            None => self.plan_placements(&facts),
        }
    }

    fn member(&self, placement: Option<Placement>) -> Member<'_> {
        let Some(placement) = placement else {
            return Member { node: NodeStatus::Dead, is_placed: false, report: None };
        };

        let report = match &self.control.sessions[placement.host].report {
            Some(Report { postgres: Some((replica, report)), .. }) if placement.replica == Some(*replica) => {
                Some(report)
            }
            Some(_) | None => None,
        };
        Member { node: self.node_status(placement.host), is_placed: placement.replica.is_some(), report }
    }

    fn node_status(&self, host: usize) -> NodeStatus {
        let session = &self.control.sessions[host];
        let time_since_contact = self.now.since(session.contact_at);
        match &session.report {
            _ if time_since_contact >= DEAD_AFTER => NodeStatus::Dead,
            _ if time_since_contact >= SUSPECT_AFTER => NodeStatus::Unreachable,
            Some(report) if report.is_shutting_down => NodeStatus::ShuttingDown,
            Some(_) | None => NodeStatus::Up,
        }
    }

    /// Without rule 1, the failover that the planner would decide if the record were protected.
    fn unprotected_failover(&self, facts: &Facts<'_>) -> Option<StandbyStep> {
        if self.removed_rule != Some(Rule::ProtectedOnly) {
            return None;
        }

        let mut record = self.state.record.clone();
        record.standby.mode = Mode::Protected;
        decide(&record, facts).filter(|step| matches!(step, StandbyStep::FailOver { .. }))
    }

    /// The steps of the rollout. It starts a switchover with fewer checks than the real one.
    fn plan_placements(&self, facts: &Facts<'_>) -> Option<Change> {
        let Facts { is_running, primary, standby, .. } = facts;
        if !is_running {
            let stop_primary = primary.is_placed.then_some(Change::StopPrimary);
            return if standby.is_placed { Some(Change::StopStandby) } else { stop_primary };
        }

        let mode = self.state.record.standby.mode;
        if !primary.is_placed && mode != Mode::Switching {
            Some(Change::PlacePrimary)
        } else if self.state.standby.is_none() {
            self.create_standby()
        } else if !standby.is_placed && mode != Mode::Switching {
            Some(Change::PlaceStandby)
        } else if mode == Mode::Protected && primary.node == NodeStatus::ShuttingDown {
            Some(Change::Step(StandbyStep::BeginSwitchover { reason: "a shutdown".to_owned() }))
        } else {
            None
        }
    }

    fn create_standby(&self) -> Option<Change> {
        if !self.is_primary_serving() {
            return None;
        }

        let first = self.counts.log_entries as usize;
        let mut hosts = (first..first + self.worker_count).map(|index| index % self.worker_count);
        let host = hosts.find(|host| *host != self.state.primary.host && self.node_status(*host) == NodeStatus::Up)?;
        let service = Label::new("db").expect("it is a valid label");
        Some(Change::Step(StandbyStep::Create { service, node: node_of(host), system_id: SYSTEM_ID }))
    }

    /// The newest label, once the nodes of both copies have reported.
    fn select_awaited_copy(&self) -> Option<Change> {
        let awaited = &self.state.record.standby.awaited_copies;
        let mut newest = CopyLabel { generation: self.state.record.generation, current: self.state.primary.server };
        for server in self.database.servers.iter().filter(|server| awaited.contains(&server.location)) {
            newest = newest.max(self.control.sessions[server.host].report.as_ref()?.label);
        }

        Some(Change::Select(newest))
    }
}
