//! Wasm services: components that answer requests, inside this process, without a socket in between.
//!
//! A component is compiled once, in a process of its own ([`compile`]), and kept on disk as machine code. Each request gets an instance of its own, made from a
//! pool in microseconds (of a quick module before the request comes: [`spare`]) and thrown away after; so a module cannot
//! leak from one request into the next, and one that loops, traps or eats memory spoils its own request and no other.
//! Three things hold that up:
//!
//! - **Time.** A ticker raises the engine's epoch every 2 ms. A running instance that notices lets others have a
//!   turn, and ends when its time is up. Waits end at the same deadline. Guest code runs on a runtime of its own
//!   ([`runtime`]). Only of a module that has been quick ([`pace`]) the first turn is taken by whoever calls it, which
//!   is a thread of the proxy; what is not through then moves.
//! - **Memory.** Every byte of linear memory is counted against the instance's limit, all memories together, and against
//!   what all instances of the node share ([`budget`]).
//! - **Reach.** What an instance can see is what [`guest`] hands it; whom it can call is decided in [`outbound`].
//!
//! Not here: who starts and stops replicas (the driver), and what to do with a failed call (the proxy).

mod budget;
mod cache;
mod compile;
mod config;
mod engine;
mod failure;
mod guest;
mod inspect;
mod keyed;
pub mod module_files;
mod outbound;
mod pace;
mod replica;
mod replicas;
mod spare;

use std::io;
use std::num::NonZero;

pub use cache::module_digest;
pub use compile::{ARGUMENT as COMPILER_ARGUMENT, CompileError, Compiler, work as compile_modules};
pub use engine::{Component, Engine, EngineError, LoadError};
pub use failure::CallError;
pub use inspect::{Flaw, not_a_component};
pub use keyed::Keyed;
pub use replica::{Module, Start};
pub use replicas::Replicas;

/// A runtime for modules: so many threads, one for each core that the node may use, each of which looks for news between any two turns of the instances.
pub fn runtime(threads: NonZero<usize>) -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.get())
        .thread_name("module")
        // Turns are up to a tick long. At tokio's usual 61 turns between two looks at timers and sockets, a few
        // looping instances would keep the others waiting for most of a second.
        .event_interval(1)
        .global_queue_interval(1)
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests;
