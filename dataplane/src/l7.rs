//! The HTTP proxy: one [`worker`] for each core, and in it
//!
//! ```text
//!   accept ──▶ serve (framing below, hyper within) ──turn──▶ forward ──▶ upstream (upload, response, pool) ──▶ replica
//!                ▲                                            │  ▲             │
//!                │                           route, balance ──┘  └── upgrade, exchange, page
//!                └── splice: large bodies, past our memory ◀───────────────────┘
//! ```
//!
//! `route`, `balance`, `framing` and `response` decide and do nothing else. What a service's file says about its requests
//! is in `rules`, and each kind of it in a file of its own: `redirect`, `limit`, `login`, `fields`, `rewrite`, `sticky`,
//! `compress`.

pub mod accept;
pub mod access_log;
pub mod aside;
pub mod balance;
pub mod body;
pub mod certificate;
pub mod compress;
pub mod connection;
pub mod count;
pub mod exchange;
pub mod fields;
pub mod forward;
pub mod framing;
pub mod gate;
pub mod grpc;
pub mod https;
pub mod limit;
pub mod listen;
pub mod login;
pub mod pacing;
pub mod page;
pub mod pool;
pub mod pulse;
pub mod redirect;
pub mod response;
pub mod rewrite;
pub mod route;
pub mod rules;
pub mod serve;
pub mod socket;
pub mod splice;
pub mod sticky;
pub mod table;
pub mod target;
pub mod ticket;
pub mod tls;
pub mod turn;
pub mod upgrade;
pub mod upload;
pub mod upstream;
pub mod uri;
pub mod wasm;
pub mod websocket;
pub mod worker;
