//! Deterministic simulation of a five-node cluster in one thread, with a simulated network, clock and disk.
//!
//! It runs the production code of openraft, the state machine (`Fleet::apply`), the rollout coordinator, Raft
//! membership changes, and each node's planning of its proxy configuration. Time is tokio's paused clock, which jumps
//! to the next timer. A seed determines a run, and each run has its own process: see `tests/simulation.rs`.
//!
//! The invariants that are checked after every log entry and every step are in `history` and in `Simulation::check`.

pub mod bans;
pub mod disaster;
pub mod disk;
pub mod history;
pub mod limits;
mod machine;
pub mod network;
pub mod random;
pub mod scale;
mod scenario;
mod users;

pub use history::{RarePath, RunSummary};
pub use scenario::run;
