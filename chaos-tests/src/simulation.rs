//! Five nodes on an invented network, clock and disk, in one thread.
//!
//! openraft, `Fleet::apply`, the coordinator, the membership worker and the agent's plan are the real ones; time is the
//! runtime's, which jumps to the next thing that happens. One seed is one run, in a process of its own: see
//! `tests/simulation.rs`.
//!
//! What is checked after every entry and every step is in `history` and in `World::check`.

pub mod disaster;
pub mod disk;
pub mod history;
mod machine;
pub mod network;
pub mod random;
mod scenario;
mod users;

pub use history::RunSummary;
pub use scenario::run;
