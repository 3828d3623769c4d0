//! Displays the progress of a rollout, as a log of changes or as a redrawn block. It only reads the cluster's reports,
//! so killing the CLI does not affect the rollout.

mod ending;

use std::collections::{BTreeMap, BTreeSet};

use orca_cluster::verdict::{Awaited, Verdict, verdicts};
use orca_model::diagnosis::phase_word;
use orca_model::human::{age, count};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::{self, Cause, Phase};
use orca_model::status::{ReplicaStatus, ServiceState, ServiceStatus};
use orca_model::time::Timestamp;
use orca_wire::message::client::Progress;

use super::text::{Align, Text, TextStyle, table};
use super::{Screen, megabytes, status};
use crate::moment;

/// For each service, the services that must be ready before it starts.
pub type ServiceDependencies = BTreeMap<ServiceName, BTreeSet<ServiceName>>;

/// The observed state of one service's rollout.
#[derive(Debug)]
struct TrackedRollout {
    awaited: Awaited,
    /// The replicas that existed before the rollout.
    old: BTreeSet<ReplicaId>,
    seen: BTreeMap<ReplicaId, TrackedReplica>,
    latest: Option<ServiceStatus>,
    verdict: Verdict,
    /// Its failure was reported when it occurred.
    told: bool,
    /// The awaited revision was seen serving as a canary.
    was_canary: bool,
}

#[derive(Debug)]
struct TrackedReplica {
    first: Timestamp,
    status: ReplicaStatus,
    /// Its number of connections when it started draining.
    moved: Option<u64>,
    gone: Option<Timestamp>,
}

/// Tracks all rollouts that one command waits for.
#[derive(Debug)]
pub struct Tracker {
    started: Timestamp,
    tracks: BTreeMap<ServiceName, TrackedRollout>,
    needs: ServiceDependencies,
}

impl Tracker {
    pub fn new(
        awaited: impl IntoIterator<Item = (ServiceName, Awaited)>,
        needs: ServiceDependencies,
        started: Timestamp,
    ) -> Tracker {
        let track = |awaited| TrackedRollout {
            awaited,
            old: BTreeSet::new(),
            seen: BTreeMap::new(),
            latest: None,
            verdict: Verdict::Going,
            told: false,
            was_canary: false,
        };
        let tracks = awaited.into_iter().map(|(name, awaited)| (name, track(awaited))).collect();
        Tracker { started, tracks, needs }
    }

    /// Applies a progress report, and returns one line for each change.
    pub fn take(&mut self, progress: &Progress) -> Vec<Text> {
        let mut news = Vec::new();
        let verdicts = verdicts(self.tracks.iter().map(|(name, track)| (name, track.awaited)), &progress.services);
        let services: BTreeMap<&ServiceName, &ServiceStatus> =
            progress.services.iter().map(|service| (&service.name, service)).collect();
        for (name, track) in self.tracks.iter_mut().filter(|(_, track)| !track.is_final()) {
            let service = services.get(name).copied();
            news.extend(track.take(name, service, progress.at));
            track.verdict = verdicts[name];
        }
        // The failure of a single service is reported in full immediately.
        if self.tracks.len() > 1 {
            for (name, track) in &mut self.tracks {
                let fails = track.verdict.is_failure();
                if fails && !track.told {
                    let text = Text::of(TextStyle::Bold, name.to_string()).and(TextStyle::Plain, ": ");
                    news.push(text.then(track.failure_line(name)));
                }
                track.told = fails;
            }
        }
        news
    }

    /// Follows the revision that continues the rollout of a service.
    pub fn redirect(&mut self, name: &ServiceName, awaited: Awaited) {
        if let Some(track) = self.tracks.get_mut(name).filter(|track| !track.is_final()) {
            track.awaited = awaited;
        }
    }

    pub fn is_over(&self) -> bool {
        self.tracks.values().all(|track| track.verdict != Verdict::Going)
    }

    /// The block that is redrawn during the rollout.
    pub fn draw(&self, screen: &Screen) -> Vec<Text> {
        let several = self.tracks.len() > 1;
        self.tracks.iter().flat_map(|(name, track)| track.draw(screen, name, several)).collect()
    }

    /// Describes the pending work, for output without a redrawn block.
    pub fn heartbeat(&self, screen: &Screen) -> Vec<Text> {
        let spent = age(screen.now.since(self.started));
        let going = self.tracks.iter().filter(|(_, track)| track.verdict == Verdict::Going);
        let line = |(name, track): (&ServiceName, &TrackedRollout)| {
            Text::plain(format!("{name}: still waiting after {spent}: {}", track.reasons(screen)))
        };
        going.map(line).collect()
    }
}

impl TrackedRollout {
    /// Later changes of the service, made while the command waits for other services, do not alter a final verdict.
    fn is_final(&self) -> bool {
        match self.verdict {
            Verdict::Going | Verdict::Canary => false,
            Verdict::Done | Verdict::RolledBack | Verdict::Overtaken => true,
            // Without a rollout it can still recover, for example when its dependency does.
            Verdict::Degraded => self.awaited.revision().is_some(),
        }
    }

    /// Why it is not done yet.
    fn reasons(&self, screen: &Screen) -> String {
        let Some(service) = &self.latest else { return "for the first report".to_owned() };
        let reasons = status::waits(screen, &[], service);
        if reasons.is_empty() { "for the next report".to_owned() } else { reasons.join("; ") }
    }

    fn take(&mut self, name: &ServiceName, service: Option<&ServiceStatus>, at: Timestamp) -> Vec<Text> {
        let mut news = Vec::new();
        let mut say = |replica: Option<&ReplicaStatus>, ink: TextStyle, text: String| {
            let mut line = Text::of(TextStyle::Bold, name.to_string());
            if let Some(replica) = replica {
                line = line.and(TextStyle::Plain, format!(" {} on {}", replica.id, replica.node_name));
            }
            news.push(line.and(TextStyle::Plain, ": ").and(ink, text));
        };
        let first = self.latest.is_none();
        let replicas = service.map_or(&[][..], |service| &service.replicas);
        for replica in replicas {
            let is_new = self.awaited.revision() == Some(replica.revision);
            if first && !is_new {
                self.old.insert(replica.id);
            }
            let before = self.seen.get(&replica.id).map(|seen| &seen.status);
            if !self.old.contains(&replica.id) {
                new_replica_news(before, replica, |ink, text| say(Some(replica), ink, text));
            }
            if !replica.leaving
                && (before.is_some() || !self.old.contains(&replica.id))
                && let Some(exit) = &replica.last_exit
                && before.and_then(|before| before.last_exit.as_ref()).is_none_or(|known| !is_same_exit(known, exit))
            {
                let how = if exit.out_of_memory {
                    "ran out of memory and was killed".to_owned()
                } else {
                    format!("exited with code {}", exit.code)
                };
                let span = moment::took(std::time::Duration::from_millis(exit.after_ms));
                let last = exit.last_lines.last().map(|line| format!("; last log line: {line}")).unwrap_or_default();
                say(Some(replica), TextStyle::Red, format!("{how} after {span}{last}"));
            }
            if let (Some(service), Some(trouble)) = (service, &replica.trouble)
                && before.is_none_or(|before| !same_trouble(before, replica))
                && !replica.leaving
            {
                match trouble.cause {
                    // An exit is reported separately, and the first probe of every start is too early.
                    Cause::Exited | Cause::ProbeFailing { .. } => {}
                    _ => say(Some(replica), TextStyle::Red, trouble_words(service, replica, &trouble.cause)),
                }
            }
            let leaves = replica.leaving && before.is_none_or(|before| !before.leaving);
            let busy = u64::from(replica.in_flight.requests) + u64::from(replica.in_flight.upgraded);
            if leaves && !(first && before.is_none()) {
                let text = if replica.once { "running to completion".to_owned() } else { draining(busy) };
                say(Some(replica), TextStyle::Plain, text);
            }
            let seen = self.seen.entry(replica.id).or_insert_with(|| TrackedReplica {
                first: at,
                status: replica.clone(),
                moved: None,
                gone: None,
            });
            if leaves {
                seen.moved = Some(busy);
            }
            seen.status = replica.clone();
        }
        for seen in self.seen.values_mut() {
            let there = replicas.iter().any(|replica| replica.id == seen.status.id && replica.phase != Phase::Gone);
            if !there && seen.gone.is_none() {
                seen.gone = Some(at);
                say(Some(&seen.status), TextStyle::Dim, "stopped".to_owned());
            }
        }
        let back = |service: &ServiceStatus| service.rollout.as_ref().is_some_and(|rollout| rollout.back);
        if let Some(service) = service
            && back(service)
            && !self.latest.as_ref().is_some_and(back)
        {
            let because = service.rollout.as_ref().and_then(|rollout| rollout.because.clone()).unwrap_or_default();
            say(None, TextStyle::Red, format!("rolling back to {}: {because}", service.revision));
        }
        // A removed service keeps its last observed status.
        if let Some(service) = service {
            self.was_canary |= service.state == ServiceState::Canary;
            self.latest = Some(service.clone());
        }
        news
    }

    fn draw(&self, screen: &Screen, name: &ServiceName, several: bool) -> Vec<Text> {
        let mut lines = Vec::new();
        let Some(service) = &self.latest else {
            return vec![Text::of(TextStyle::Dim, format!("  {name}: waiting for the first report"))];
        };
        let indent = if several { 4 } else { 2 };
        if several {
            let (ink, symbol, word) = status::state(service.state);
            lines.push(
                Text::of(ink, format!("  {symbol} "))
                    .and(TextStyle::Bold, name.to_string())
                    .and(ink, format!("  {word}")),
            );
        }
        let mut new: Vec<&TrackedReplica> =
            self.seen.values().filter(|seen| !self.old.contains(&seen.status.id)).collect();
        let mut old: Vec<&TrackedReplica> = self
            .seen
            .values()
            .filter(|seen| self.old.contains(&seen.status.id) && (seen.status.leaving || seen.gone.is_some()))
            .collect();
        new.sort_by_key(|seen| (seen.first, seen.status.id));
        old.sort_by_key(|seen| (seen.gone.is_none(), seen.status.id));
        let rows =
            (0..new.len().max(old.len())).map(|at| row(screen, service, new.get(at).copied(), old.get(at).copied()));
        let sides = [Align::Left, Align::Left, Align::Right];
        lines.extend(table(indent, &sides, rows.collect()));
        if let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.back) {
            let because = rollout.because.clone().unwrap_or_default();
            lines.push(
                Text::of(TextStyle::Yellow, format!("{}rolling back to {}: ", " ".repeat(indent), service.revision))
                    .and(TextStyle::Plain, because),
            );
        }
        let front = " ".repeat(indent);
        if self.verdict == Verdict::Going {
            let waiting = status::waits(screen, &[], service).into_iter();
            lines.extend(waiting.map(|text| Text::of(TextStyle::Dim, format!("{front}waiting {text}"))));
        }
        if several && self.verdict.is_failure() {
            lines.push(Text::plain(front).then(self.failure_line(name)));
        }
        lines.into_iter().map(|line| line.fit(screen.width)).collect()
    }
}

fn new_replica_news(before: Option<&ReplicaStatus>, now: &ReplicaStatus, mut say: impl FnMut(TextStyle, String)) {
    if let Some(pulled) = now.pulled
        && before.is_none_or(|before| before.pulled.is_none())
    {
        say(TextStyle::Plain, pulled_words(pulled));
    }
    if let Some(reason) = &now.unasked
        && before.is_none_or(|before| before.unasked.is_none())
    {
        say(TextStyle::Yellow, format!("using the node's cached image because the pull failed: {reason}"));
    }
    let phase = before.map(|before| before.phase);
    if phase == Some(now.phase) {
        return;
    }
    match now.phase {
        Phase::Ready if now.once => say(TextStyle::Plain, "running".to_owned()),
        Phase::Ready => say(TextStyle::Green, ready_words(now)),
        Phase::Unknown => say(TextStyle::Yellow, "its node is unreachable".to_owned()),
        Phase::Unready => say(TextStyle::Red, "no longer ready".to_owned()),
        Phase::Pulling | Phase::Starting => {
            let word = phase_word(now.phase);
            let failed = before.filter(|before| before.phase == Phase::BackOff);
            match failed.and_then(|before| before.trouble.as_ref()) {
                Some(trouble) => say(TextStyle::Plain, format!("{word} again: {}", status::cause(&trouble.cause))),
                None => say(TextStyle::Plain, word.to_owned()),
            }
        }
        Phase::Pending
        | Phase::Creating
        | Phase::Prepared
        | Phase::BackOff
        | Phase::Ended
        | Phase::Stopping
        | Phase::Gone => {}
    }
}

fn same_trouble(before: &ReplicaStatus, now: &ReplicaStatus) -> bool {
    let kind = |replica: &ReplicaStatus| replica.trouble.as_ref().map(|trouble| std::mem::discriminant(&trouble.cause));
    kind(before) == kind(now)
}

/// The time of an exit is converted with the leader's clock, so it shifts when that clock drifts or the leader changes.
fn is_same_exit(known: &replica::Exit, exit: &replica::Exit) -> bool {
    const SHIFT_MAX_MS: u64 = 100;
    known.at.0.abs_diff(exit.at.0) <= SHIFT_MAX_MS && *exit == replica::Exit { at: exit.at, ..known.clone() }
}

fn pulled_words(pulled: replica::Pulled) -> String {
    format!("pulled {} in {}", megabytes(pulled.bytes), moment::took(std::time::Duration::from_millis(pulled.millis)))
}

fn draining(busy: u64) -> String {
    if busy == 0 { "draining".to_owned() } else { format!("draining, {} left", count(busy, "connection")) }
}

fn ready_words(replica: &ReplicaStatus) -> String {
    match replica.ready_after_ms {
        Some(millis) => format!("ready after {}", moment::took(std::time::Duration::from_millis(millis))),
        None => "ready".to_owned(),
    }
}

/// The row of a new replica and the one that it replaces.
fn row(
    screen: &Screen,
    service: &ServiceStatus,
    new: Option<&TrackedReplica>,
    old: Option<&TrackedReplica>,
) -> Vec<Text> {
    let node = new.or(old).map(|seen| seen.status.node_name.clone()).unwrap_or_default();
    let mut parts: Vec<(TextStyle, String)> = Vec::new();
    if let Some(seen) = new {
        let replica = &seen.status;
        parts.extend(replica.pulled.map(|pulled| (TextStyle::Plain, pulled_words(pulled))));
        let trouble = replica.trouble.as_ref().map(|trouble| trouble_words(service, replica, &trouble.cause));
        parts.push(match (replica.phase, seen.gone, trouble) {
            (_, Some(_), _) => (TextStyle::Dim, "stopped".to_owned()),
            (Phase::Ready, None, _) => (TextStyle::Green, ready_words(replica)),
            (phase, None, Some(trouble)) => (TextStyle::Red, format!("{}: {trouble}", phase_word(phase))),
            (Phase::Pulling, None, None) => (TextStyle::Cyan, status::pulling(screen, replica)),
            (phase, None, None) => {
                (TextStyle::Cyan, format!("{} {}", phase_word(phase), moment::took(screen.now.since(replica.since))))
            }
        });
    }
    if let Some(seen) = old {
        let moved = seen.moved.unwrap_or(0);
        let busy = u64::from(seen.status.in_flight.requests) + u64::from(seen.status.in_flight.upgraded);
        match seen.gone {
            Some(_) if moved > 0 => parts.push((TextStyle::Plain, format!("{} drained", count(moved, "connection")))),
            Some(_) => {}
            None => parts.push((TextStyle::Plain, draining(busy) + " ...")),
        }
        if seen.gone.is_some() {
            parts.push((TextStyle::Dim, if new.is_some() { "old stopped" } else { "stopped" }.to_owned()));
        }
    }
    let mut text = Text::new();
    for (at, (ink, part)) in parts.into_iter().enumerate() {
        if at > 0 {
            text = text.and(TextStyle::Dim, " | ");
        }
        text = text.and(ink, part);
    }
    let first = new.or(old).map(|seen| seen.first);
    let ended = old.and_then(|seen| seen.gone);
    let spent = match (first, ended) {
        (Some(first), Some(ended)) => moment::took(ended.since(first)),
        _ => String::new(),
    };
    vec![Text::plain(node), text, Text::of(TextStyle::Dim, spent)]
}

/// The service's diagnosis where it is about this replica, else the bare cause.
fn trouble_words(service: &ServiceStatus, replica: &ReplicaStatus, cause: &Cause) -> String {
    if let Some(why) = service.why.as_ref().filter(|why| why.replica == Some(replica.id)) {
        return why.cause.clone();
    }
    match (cause, &replica.last_exit) {
        (Cause::Exited, Some(exit)) => format!("it exited with code {}", exit.code),
        (cause, _) => status::cause(cause),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::id::{Generation, Revision};
    use orca_model::report::replica::{Pulled, Pulling};
    use orca_model::report::waiting::Waiting;
    use orca_model::status::RolloutStatus;

    use super::super::failed;
    use super::super::sample::{self, at, name, rollout, screen, show};
    use super::*;
    use crate::exit::{Exit, Failure};

    pub fn tracker(awaited: Awaited) -> Tracker {
        Tracker::new([(name("shop/api"), awaited)], ServiceDependencies::new(), at(4))
    }

    #[test]
    fn an_update_is_told_line_by_line_and_drawn_as_a_block() {
        let mut tracker = tracker(Awaited::Revision(Revision(5)));
        let mut story = String::new();
        for progress in sample::update() {
            story.push_str(&show(&tracker.take(&progress)));
            story.push_str("----\n");
            story.push_str(&show(&tracker.draw(&Screen { now: progress.at, ..screen() })));
            story.push_str("====\n");
        }
        story.push_str(&show(&tracker.summary(&screen())));
        expect![[r#"
            ----
            ====
            shop/api r1 on n1: draining, 214 connections left
            shop/api r3 on n1: pulled 12.4 MB in 1.1s
            shop/api r3 on n1: ready after 0.8s
            ----
              n1  pulled 12.4 MB in 1.1s | ready after 0.8s | draining, 214 connections left ...
            ====
            shop/api r2 on n1: draining, 31 connections left
            shop/api r4 on n1: ready after 0.7s
            shop/api r1 on n1: stopped
            ----
              n1  pulled 12.4 MB in 1.1s | ready after 0.8s | 214 connections drained | old stopped  2.0s
              n1  ready after 0.7s | draining, 31 connections left ...
            ====
            shop/api r2 on n1: stopped
            ----
              n1  pulled 12.4 MB in 1.1s | ready after 0.8s | 214 connections drained | old stopped  2.0s
              n1  ready after 0.7s | 31 connections drained | old stopped                            1.0s
            ====
            Done in 11.6s.  Requests during deploy: 48,211.  5xx: 0 (before: 0).  p99 41 ms (before: 40 ms).  Cut connections: 0.
            Receipt: orca history shop/api.  Undo: orca rollback shop/api
        "#]].assert_eq(&story);
        assert!(tracker.is_over() && tracker.failure().is_none());
    }

    #[test]
    fn a_pull_shows_how_far_it_is_and_takes_no_time_from_the_start() {
        let mut tracker =
            Tracker::new([(name("shop/worker"), Awaited::Revision(Revision(2)))], ServiceDependencies::new(), at(200));
        let mut service = sample::worker();
        service.why = None;
        service.rollout = Some(RolloutStatus { started: at(200), ..rollout(2, 1) });
        service.waiting = vec![Waiting::ForReady { replica: ReplicaId(9), since: at(190), trouble: None }];
        let mut story = String::new();
        let pulling = Pulling { bytes: 12_400_000, total: Some(80_100_000) };
        let pulled = Pulled { bytes: 80_100_000, millis: 180_000 };
        for (phase, pulling, pulled) in [
            (Phase::Pulling, None, None),
            (Phase::Pulling, Some(pulling), None),
            (Phase::Pulling, Some(Pulling { total: None, ..pulling }), None),
            (Phase::Starting, None, Some(pulled)),
        ] {
            let replica = sample::replica(9, 2, phase);
            service.replicas = vec![ReplicaStatus { since: at(9), placed: at(190), pulling, pulled, ..replica }];
            let services = vec![service.clone()];
            let news = tracker.take(&Progress {
                generation: Generation(1),
                at: at(0),
                services,
                events: Vec::new(),
                gone: None,
            });
            story.push_str(&show(&news));
            story.push_str(&show(&tracker.draw(&screen())));
            story.push_str(&show(&tracker.heartbeat(&screen())));
        }
        expect![[r#"
            shop/worker r9 on n1: pulling
              n1  pulling, 9s
              waiting for the image of r9: pulling, 9s
            shop/worker: still waiting after 3m 20s: for the image of r9: pulling, 9s
              n1  pulling 12.4 of 80.1 MB, 9s
              waiting for the image of r9: pulling 12.4 of 80.1 MB, 9s
            shop/worker: still waiting after 3m 20s: for the image of r9: pulling 12.4 of 80.1 MB, 9s
              n1  pulling, 12.4 MB so far, 9s
              waiting for the image of r9: pulling, 12.4 MB so far, 9s
            shop/worker: still waiting after 3m 20s: for the image of r9: pulling, 12.4 MB so far, 9s
            shop/worker r9 on n1: pulled 80.1 MB in 3m
            shop/worker r9 on n1: starting
              n1  pulled 80.1 MB in 3m | starting 9.0s
              waiting for r9 to become ready, 10s so far; times out after 2m
            shop/worker: still waiting after 3m 20s: for r9 to become ready, 10s so far; times out after 2m
        "#]]
        .assert_eq(&story);
    }

    #[test]
    fn a_crash_is_reported_the_moment_it_happens() {
        let mut tracker =
            Tracker::new([(name("shop/worker"), Awaited::Revision(Revision(2)))], ServiceDependencies::new(), at(41));
        let mut service = sample::worker();
        service.rollout = Some(RolloutStatus { started: at(41), ..rollout(2, 1) });
        service.waiting = vec![Waiting::ForReady { replica: ReplicaId(9), since: at(12), trouble: None }];
        let crash =
            Progress { generation: Generation(1), at: at(0), services: vec![service], events: Vec::new(), gone: None };
        let mut story = show(&tracker.take(&crash));
        story.push_str(&show(&tracker.draw(&screen())));
        story.push_str(&show(&tracker.heartbeat(&screen())));
        expect![[r#"
            shop/worker r9 on n1: exited with code 1 after 0.3s; last log line: no DATABASE_URL
              n1  backing off: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
              waiting for r9 to become ready, 41s so far; times out after 2m
            shop/worker: still waiting after 41s: for r9 to become ready, 41s so far; times out after 2m
        "#]]
        .assert_eq(&story);
        assert!(!tracker.is_over());

        let mut shifted = crash.clone();
        shifted.services[0].replicas[0].last_exit.as_mut().unwrap().at.0 += 1;
        assert_eq!(show(&tracker.take(&shifted)), "");

        let stopped = tracker.explain(Failure::new(Exit::TimedOut, "not settled after 41s"), &screen());
        expect![[r#"
            error: not settled after 41s
              why   shop/worker is waiting for r9 to become ready, 41s so far; times out after 2m
                    shop/worker: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
              logs  no DATABASE_URL
              fix   read its last lines for the reason; more with `orca logs shop/worker`
        "#]]
        .assert_eq(&show(&failed(&stopped)));
    }
}
