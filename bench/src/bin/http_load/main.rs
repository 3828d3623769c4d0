//! The clients and the replica of `bench/proxy`.
//!
//! The speed of a shared machine changes within seconds, so the benchmark alternates between proxies several times a
//! second. Common load generators would spend such a measurement on opening their connections. This one keeps them
//! open and runs one command for each line of its input. It finishes every request before it prints the command's
//! result as a line of JSON, and exits with an error if any request fails.

#![expect(clippy::print_stdout, reason = "the results are the program's output")]

mod client;
mod connection;
mod http1;
mod http2;
mod replica;
mod tls;
mod workload;

use std::error::Error;
use std::rc::Rc;
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};

use crate::client::Client;
use crate::workload::Workload;

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const USAGE: &str = "usage: http_load serve PORT
       http_load load ADDRESS:PORT [KEY=VALUE]...
commands on the input of `load`:
  run SECONDS        every client sends requests without a pause
  pace SECONDS RATE  the clients send RATE requests per second in total, and report their latencies
  hold COUNT         COUNT more connections finish one exchange each and stay open";

/// The time for the responses that are outstanding at the end of a command.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    match arguments.as_slice() {
        ["serve", port] => LocalSet::new().block_on(&runtime, replica::serve(port.parse()?)),
        ["load", address, options @ ..] => LocalSet::new().block_on(&runtime, load(Workload::parse(address, options)?)),
        _ => Err(USAGE.into()),
    }
}

async fn load(workload: Workload) -> Result<()> {
    let workload = Rc::new(workload);
    let mut clients = (0..workload.clients).map(|_| Client::new(Rc::clone(&workload))).collect::<Result<Vec<_>>>()?;

    // No task runs between commands, so this may block the runtime.
    for line in io::stdin().lines() {
        let fields = match line?.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["run", seconds] => run(&mut clients, Duration::try_from_secs_f64(seconds.parse()?)?).await?,
            ["pace", seconds, rate] => {
                pace(&mut clients, Duration::try_from_secs_f64(seconds.parse()?)?, rate.parse()?).await?
            }
            ["hold", count] => hold(&mut clients, count.parse()?).await?,
            _ => return Err(USAGE.into()),
        };
        println!("{{{fields}}}");
    }
    Ok(())
}

async fn run(clients: &mut Vec<Client>, duration: Duration) -> Result<String> {
    let deadline = Instant::now() + duration;
    let counts = run_all(clients, duration, |_, mut client| async move {
        let mut count = client.exchange(deadline).await?;
        while Instant::now() < deadline {
            count += client.exchange(deadline).await?;
        }
        Ok((client, count))
    });

    Ok(format!(r#""count": {}"#, counts.await?.iter().sum::<usize>()))
}

/// A latency starts when the request is issued, not when its connection is free, so a stall delays no measurement.
async fn pace(clients: &mut Vec<Client>, duration: Duration, rate: u32) -> Result<String> {
    let interval = Duration::from_secs(1).checked_div(rate).ok_or("the rate must be at least 1")?;
    let count = (duration.as_secs_f64() * f64::from(rate)).ceil() as u32;
    // Each queue holds at most `count` requests.
    let (senders, mut queues): (Vec<_>, Vec<_>) = clients.iter().map(|_| mpsc::unbounded_channel()).unzip();

    // The runtime's timers have a resolution of one millisecond, which would issue the requests in bursts.
    thread::spawn(move || {
        let start = Instant::now();
        (1..=count).zip(senders.iter().cycle()).try_for_each(|(number, sender)| {
            thread::sleep((start + interval * number).saturating_duration_since(Instant::now()));
            sender.send(Instant::now())
        })
    });

    let latencies = run_all(clients, duration, |_, mut client| {
        let mut queue = queues.pop().expect("every client has a queue");
        async move {
            let mut latencies = Vec::new();
            while let Some(issued) = queue.recv().await {
                client.exchange(issued).await?;
                latencies.push(issued.elapsed().as_micros());
            }
            Ok((client, latencies))
        }
    });

    let latencies = latencies.await?.concat();
    Ok(format!(r#""count": {}, "microseconds": {latencies:?}"#, latencies.len()))
}

async fn hold(clients: &mut Vec<Client>, count: usize) -> Result<String> {
    let step = clients.len();
    // No proxy is expected to open fewer than 20 connections a second.
    let duration = Duration::from_secs(count as u64 / 20);
    let counts = run_all(clients, duration, |index, mut client| async move {
        let mut opened = 0;
        for _ in (index..count).step_by(step) {
            client.exchange(Instant::now()).await?;
            client.leave_idle(usize::MAX);
            opened += 1;
        }
        Ok((client, opened))
    });

    Ok(format!(r#""count": {}"#, counts.await?.iter().sum::<usize>()))
}

/// Runs a task for each client and its index. The task returns the client with its result.
async fn run_all<T: 'static, F: Future<Output = Result<(Client, T)>> + 'static>(
    clients: &mut Vec<Client>,
    duration: Duration,
    mut task: impl FnMut(usize, Client) -> F,
) -> Result<Vec<T>> {
    let deadline = tokio::time::Instant::now() + duration + RESPONSE_TIMEOUT;
    let mut tasks = JoinSet::new();
    for (index, client) in clients.drain(..).enumerate() {
        tasks.spawn_local(task(index, client));
    }

    let mut results = Vec::new();
    while let Some(finished) =
        tokio::time::timeout_at(deadline, tasks.join_next()).await.map_err(|_| "a request timed out")?
    {
        let (client, result) = finished??;
        clients.push(client);
        results.push(result);
    }
    Ok(results)
}
