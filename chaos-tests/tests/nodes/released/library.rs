//! Compiles programs that were written against released versions of `flotilla-cli`. Nothing runs them, so they add no
//! code to this executable. The tests of `flotilla-proxy` do the same with the programs for that crate.

#![allow(warnings, reason = "the programs are never edited or called, and may use deprecated names")]

#[rustfmt::skip]
#[path = "../../../testdata/released/library/own_program.rs"]
mod own_program;
#[rustfmt::skip]
#[path = "../../../testdata/released/library/own_program_0_3.rs"]
mod own_program_0_3;
