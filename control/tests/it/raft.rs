//! Black-box consensus tests: real stores, real elections, and failing disks and processes.

mod cluster;
mod kill;
mod one;
mod power;
mod support;
