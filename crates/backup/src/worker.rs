//! The worker process, which runs one job.

use std::io::{self, BufRead as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::create::Writers;
use crate::progress::{Bars, tell};
use crate::repository::{BackupError, OpenRepository, RepositoryHandle};
use crate::state::{Input, Output};
use crate::{Job, NICE, Outcome, Task, WorkerInput, WorkerMessage};

/// Between two looks at whether this process does anything.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Of a processor: a process that uses less between two looks waits for a disk or a server that hangs.
const IDLE_MAX: Duration = Duration::from_millis(5);

/// Takes a job from standard input. Ends when nobody holds the other end any more.
pub fn work() -> ExitCode {
    leave_no_core();
    let mut line = String::new();
    if io::stdin().lock().read_line(&mut line).is_err() {
        return ExitCode::FAILURE;
    }
    let Ok(job) = serde_json::from_str::<Job>(&line) else { return ExitCode::FAILURE };
    // What the kernel does not allow is done without.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    drop(zeroize::Zeroizing::new(line));
    let (answer, answers) = mpsc::channel();
    // One that a file follows finds out when the file ends early, and has little to do after that.
    if !matches!(job.task, Task::CreateState { .. }) {
        std::thread::spawn(move || {
            // They end when whoever asked is gone.
            for line in io::stdin().lock().lines().map_while(Result::ok) {
                let Ok(said) = serde_json::from_str::<WorkerInput>(&line) else { break };
                let _ = answer.send(said);
            }
            std::process::exit(1);
        });
    }
    std::thread::spawn(tell_of_work);
    // What they say comes back as the reason.
    std::panic::set_hook(Box::new(|_| {}));
    tell(&match attempt(job, &mut RemoteWriters(answers)) {
        Ok(outcome) => WorkerMessage::Ended(outcome),
        Err(why) => WorkerMessage::Failed(why),
    });
    // Threads of the library may wait for something still.
    std::process::exit(0)
}

/// Writers are paused by whoever started this process.
struct RemoteWriters(Receiver<WorkerInput>);

impl RemoteWriters {
    fn ask(&mut self, question: &WorkerMessage) -> Result<(), String> {
        tell(question);
        match self.0.recv() {
            Ok(WorkerInput::Done) => Ok(()),
            Ok(WorkerInput::Failed(why)) => Err(why),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Writers for RemoteWriters {
    fn pause(&mut self) -> Result<(), String> {
        self.ask(&WorkerMessage::Pause)
    }

    fn resume(&mut self) -> Result<(), String> {
        self.ask(&WorkerMessage::Resume)
    }

    fn are_absent(&mut self) -> bool {
        self.ask(&WorkerMessage::CheckIdle).is_ok()
    }
}

/// The library is silent while it reads a restored volume back, which can take hours.
fn tell_of_work() {
    let used = || {
        let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        Duration::try_from(used).unwrap_or_default()
    };
    let mut before = used();
    loop {
        std::thread::sleep(LOOK_EVERY);
        let now = used();
        if now.saturating_sub(before) > IDLE_MAX {
            tell(&WorkerMessage::Working);
        }
        before = now;
    }
}

/// Does the job. The library panics where it restores what it cannot read.
pub fn attempt(job: Job, writers: &mut dyn Writers) -> Result<Outcome, String> {
    match catch_unwind(AssertUnwindSafe(|| run(job, writers))) {
        Ok(done) => done.map_err(|fault| fault.to_string()),
        Err(panic) => {
            let words = panic.downcast_ref::<String>().map(String::as_str);
            Err(panicked(words.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("an unknown panic")))
        }
    }
}

/// The library's error within the words of a panic, which has it in the form for programmers.
fn panicked(words: &str) -> String {
    let guidance = words.split_once("guidance: \"").and_then(|(_, rest)| rest.split_once("\", docs_url"));
    guidance.map_or_else(|| words.to_owned(), |(guidance, _)| crate::store::panicked(guidance))
}

fn run(job: Job, writers: &mut dyn Writers) -> Result<Outcome, BackupError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(|source| BackupError::File { path: "a thread".into(), source })?;
    run_on(job, writers, runtime.handle().clone())
}

fn run_on(job: Job, writers: &mut dyn Writers, runtime: Handle) -> Result<Outcome, BackupError> {
    let Job { access, task } = job;
    let found = RepositoryHandle::new(access, Bars, runtime)?;
    Ok(match task {
        Task::Create(asked) => Outcome::Made(yielding(found.open_or_make()?).create(&asked, writers)?),
        Task::List if !found.is_there()? => Outcome::Listed(Vec::new(), Vec::new()),
        Task::List => {
            let opened = found.open()?;
            Outcome::Listed(opened.list()?, opened.list_states()?)
        }
        Task::Restore { volume, snapshot, host, into } => {
            Outcome::Restored(yielding(found.open()?).restore(&volume, snapshot.as_deref(), &host, &into)?)
        }
        Task::Check => {
            yielding(found.open()?).check()?;
            Outcome::Done
        }
        Task::Forget { keep, host } => {
            yielding(found.open()?).forget(keep, &host)?;
            Outcome::Done
        }
        Task::CreateState { host, at, bytes } => {
            Outcome::StateMade(yielding(found.open_or_make()?).create_state(&host, at, bytes, Input { left: bytes })?)
        }
        Task::ReadState { id } => {
            yielding(found.open()?).read_state(&id, &mut Output)?;
            Outcome::Done
        }
    })
}

/// From here on, others have processors first. Not before: the key takes a second of one, and somebody may wait for it.
fn yielding(opened: OpenRepository) -> OpenRepository {
    // Of this thread, and of those that it starts. A test has no process of its own, and others wait for it.
    if cfg!(not(test)) {
        let _ = rustix::process::nice(NICE);
    }
    opened
}

/// A core of it would hold the repository's password.
fn leave_no_core() {
    let none = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
    let _ = rustix::process::setrlimit(rustix::process::Resource::Core, none);
}
